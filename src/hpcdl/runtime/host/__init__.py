"""Run compiled calls on host memory, by the kernel."""

from hpcdl.moved import old_names

__getattr__ = old_names(__name__)
