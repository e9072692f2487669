"""The hpcdl command."""

from hpcdl.moved import old_names

__getattr__ = old_names(__name__)
