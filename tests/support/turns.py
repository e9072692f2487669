"""Ordering the ranks of a test without a clock."""

from contextlib import contextmanager


@contextmanager
def rank_0_first(comm):
    """The other ranks enter the block when rank 0 has left it, so a collective that it starts there is pending."""
    if comm.rank:
        comm.Barrier()
    try:
        yield
    finally:
        if comm.rank == 0:
            comm.Barrier()
