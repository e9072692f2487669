"""How a call runs: the one road from what somebody asks for to the wire."""
