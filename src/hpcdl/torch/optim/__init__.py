"""Optimisers, learning-rate schedules and loss scaling."""

from hpcdl.moved import old_names

__getattr__ = old_names(__name__)
