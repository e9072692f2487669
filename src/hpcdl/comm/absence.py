"""Raise an error instead of communicating with a rank that is known to have ended.

This matters only without an MPI launcher, as under torchrun, where the other ranks go on. MPI may crash or hang in a
send to such a rank, and waits for ever in a receive from it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from mpi4py import MPI

from hpcdl.diagnostics.counts import ChannelCounts
from hpcdl.diagnostics.exits import Exits
from hpcdl.errors import RankEndedError, in_step


class Ends(NamedTuple):
    """The watchdog's record of the ranks that have ended, and the counts of COMM_WORLD, by which it names them."""

    exits: Exits
    world: ChannelCounts


known_ends: list[Ends] = []
"""It has one entry once a rank has ended and the job goes on. Until then a call needs to test nothing else."""


def absences(comm: MPI.Comm, ranks: Iterable[int]) -> list[str]:
    """Say of each of these ranks how it has ended, or give an empty string. `known_ends` must not be empty."""
    group = comm.Get_group()
    world = MPI.COMM_WORLD.Get_group()
    world_ranks = group.Translate_ranks(list(ranks), world)
    group.Free()
    world.Free()
    ends = known_ends[0]
    return [ends.exits.absent(ends.world, [rank]) for rank in world_ranks]


def require_ranks(comm: MPI.Comm, ranks: Iterable[int], call: str) -> None:
    """Raise RankEndedError if any of these ranks is known to have ended."""
    if known_ends and (absent := next(filter(None, absences(comm, ranks)), "")):
        raise in_step(RankEndedError(f"{absent}, so {call} cannot complete"))


def require_members(counts: ChannelCounts, number: int, run: int, call: str) -> None:
    """Raise RankEndedError if a member has died, or has ended without its part of this operation, or plan's run."""
    if not known_ends:
        return
    exits = known_ends[0].exits
    finals = [exits.final_counts(counts, rank) for rank in range(len(counts.peers))]
    needed = [rank for rank, final in enumerate(finals) if final is None or final.misses(number, run)]
    if absent := exits.absent(counts, needed):
        raise in_step(RankEndedError(f"{absent}, so {call} cannot complete"))
