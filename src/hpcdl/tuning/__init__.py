"""Chooses the algorithm for `algorithm="auto"`, by the cost model and by measured tuning tables."""
