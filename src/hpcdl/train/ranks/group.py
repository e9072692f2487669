"""The ranks that load batches and evaluate together."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol, TypeVar

from hpcdl.comm.waits import watched

if TYPE_CHECKING:
    from mpi4py import MPI

Value = TypeVar("Value")


class Group(Protocol):
    """Ranks, numbered from 0, that can exchange small Python objects."""

    @property
    def rank(self) -> int:
        """This rank's number."""

    @property
    def size(self) -> int:
        """The number of ranks."""

    def gather(self, value: Value) -> list[Value]:
        """Return every rank's value, in rank order, on all ranks; a collective call."""


class CommGroup:
    """The ranks of a communicator."""

    def __init__(self, comm: MPI.Comm) -> None:
        self.comm, self.rank, self.size = comm, comm.rank, comm.size

    def gather(self, value: Value) -> list[Value]:
        """Return every rank's value, in rank order, on all ranks; a collective call."""
        return watched(self.comm).allgather(value)


class SingleRankGroup:
    """A group of one rank, which needs no MPI."""

    rank, size = 0, 1

    def gather(self, value: Value) -> list[Value]:
        """Return the value in a list."""
        return [value]
