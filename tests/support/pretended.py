"""Ranks of one machine that behave as if on several nodes."""

from collections.abc import Iterator
from contextlib import contextmanager

from mpi4py import MPI

from hpcdl import settings


@contextmanager
def on_nodes(comm: MPI.Intracomm, nodes: str) -> Iterator[MPI.Intracomm]:
    """A duplicate whose ranks, and all communicators made meanwhile, seem to be on such nodes."""
    before, settings.NODES = settings.NODES, nodes
    try:
        duplicate = comm.Dup()
        yield duplicate
        duplicate.Free()  # only if all is well: it is a collective call
    finally:
        settings.NODES = before
