"""Communicators and their ranks: nodes, shared memory, the check, agreed errors and the progress thread."""

from hpcdl.compat.imports import old_names

__getattr__ = old_names(__name__)
