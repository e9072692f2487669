"""The hpcdl command."""

from hpcdl.compat.imports import old_names

__getattr__ = old_names(__name__)
