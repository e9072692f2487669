"""The ranks that take part in an exact sum."""

from __future__ import annotations

import pickle
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
import torch
from torch import Tensor

import hpcdl
from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.errors import FaultyRankError, HpcdlError

if TYPE_CHECKING:
    from mpi4py import MPI


class Among(Protocol):
    """The ranks that take part in an exact sum, which may change when one fails."""

    rank: int

    @property
    def members(self) -> Sequence[int]:
        """The ranks that currently take part; the same list on all of them."""

    def reduce(self, x: Tensor, op: str) -> bool:
        """All-reduce in place. Return False on all ranks if one failed during the call."""

    def part(self, error: HpcdlError | None) -> None:
        """Raise any rank's error on all ranks, or exclude the ranks that pass one (a collective call)."""


class AllRanks:
    """All ranks of a communicator."""

    def __init__(self, comm: MPI.Intracomm, algorithm: Any = "auto") -> None:
        self._algorithm = algorithm
        self.rank = comm.rank
        self.members = range(comm.size)
        self._comm = comm

    def reduce(self, x: Tensor, op: str) -> bool:
        """All-reduce in place."""
        hpcdl.allreduce(x, self._comm, op=op, algorithm=self._algorithm)
        return True

    def part(self, error: HpcdlError | None) -> None:
        """Raise any rank's error on all ranks."""
        with raise_on_all_ranks(self._comm, FaultyRankError):
            if error:
                raise error


def try_gather(group: Among, value: Any) -> list[Any] | None:
    """All-gather a picklable value, using only all-reduces. Return None on all members if one of them failed."""
    pickled = np.frombuffer(pickle.dumps(value), np.uint8)
    position = group.members.index(group.rank)
    lengths = np.zeros(len(group.members), np.int64)
    lengths[position] = len(pickled)
    if not group.reduce(torch.from_numpy(lengths), "sum"):
        return None
    ends = lengths.cumsum()
    all_bytes = np.zeros(ends[-1], np.uint8)
    all_bytes[ends[position] - len(pickled) : ends[position]] = pickled
    if not group.reduce(torch.from_numpy(all_bytes), "max"):
        return None
    return [pickle.loads(of_rank.tobytes()) for of_rank in np.split(all_bytes, ends[:-1])]


def host_vector(values: Sequence[float]) -> Tensor:
    """Return a float32 tensor on the host, whatever torch's default device is."""
    return torch.from_numpy(np.array(values, np.float32))
