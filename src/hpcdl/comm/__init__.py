"""Communicators and their ranks: nodes, shared memory, the check, agreed errors and the progress thread."""

from hpcdl.moved import old_names

__getattr__ = old_names(__name__)
