"""Refuse to work in a process that a launcher has started with others, and that MPI takes for the only one.

A program that passes COMM_SELF means to work alone. MPI cannot tell a duplicate of that from one of a world of one, so
an attribute, which duplicates inherit, marks what derives from it.
"""

from __future__ import annotations

from functools import cache

from mpi4py import MPI

from hpcdl.comm.launch import TORCHRUN, classify, is_interactive_step, singleton_error
from hpcdl.errors import HpcdlError


def require_peers(comm: MPI.Comm) -> None:
    """Raise HpcdlError if the launcher's other processes are missing from a communicator that should have them."""
    if comm == MPI.COMM_SELF:
        allow_alone(comm)
    elif (problem := _problem()) and not comm.Get_attr(_keyval()):
        raise HpcdlError(problem)


def allow_alone(comm: MPI.Comm) -> None:
    """Have `require_peers` accept this communicator and its duplicates."""
    if _problem():
        comm.Set_attr(_keyval(), True)


def self_if_unconnected(comm: MPI.Comm | None) -> MPI.Comm | None:
    """Return COMM_SELF for the default in a worker of torchrun that uses gloo, for a call that is right alone too."""
    return MPI.COMM_SELF if comm is None and _problem() and classify().by == TORCHRUN else comm


def _problem() -> str | None:
    # A program that puts COMM_SELF in the place of COMM_WORLD means to work alone.
    if MPI.COMM_WORLD.size > 1 or MPI.COMM_WORLD == MPI.COMM_SELF or is_interactive_step():
        return None
    return singleton_error(1, vendor=MPI.get_vendor()[0])


@cache
def _keyval() -> int:
    return MPI.Comm.Create_keyval(copy_fn=lambda comm, keyval, value: value)
