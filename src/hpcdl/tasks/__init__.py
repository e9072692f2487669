"""The built-in tasks, which `hpcdl train` knows by name, and the readers of their data."""

from hpcdl.moved import old_names

__getattr__ = old_names(__name__)
