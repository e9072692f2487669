"""The compiler: from the signature of a call to what one rank executes. Start at compiler.py. Nothing here uses MPI."""

from hpcdl.moved import old_names

__getattr__ = old_names(__name__)
