"""Collectives whose pieces differ in length between the ranks, such as alltoallv and gatherv."""

from hpcdl.moved import old_names

__getattr__ = old_names(__name__)
