"""`Trainer` and its subclasses: the class interface, a facade over `Run`."""
