"""Federated averaging: how the samples are partitioned among clients, and the rounds in which they train."""

from hpcdl.moved import old_names

__getattr__ = old_names(__name__)
