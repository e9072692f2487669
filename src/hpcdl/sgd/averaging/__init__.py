"""Ranks that train on their own and average their parameters periodically: local SGD, EASGD and gossip."""

from hpcdl.moved import old_names

__getattr__ = old_names(__name__)
