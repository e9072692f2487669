"""The proof of what runs: all ranks' scripts and routines, played on symbols in one process. Start at prove.py."""

from hpcdl.moved import old_names

__getattr__ = old_names(__name__)
