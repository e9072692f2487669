"""The proof of a user's function before each use: at the length, the root and the blocks that are asked for."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache
from hashlib import sha256

from .catalogue import Algorithm
from .compose import RankSchedule, Schedule
from .schedule import Nodes, OrderError
from .verifier import verify_programs

ALWAYS_PROVED = 64
"""On up to this many ranks, every schedule is proved."""
MOST_PROVED, MOST_STEPS = 1024, 200_000
"""Beyond that, one of up to so many ranks and steps is. Each rank plays them all, which then takes a few seconds."""


def proved(
    algorithm: Algorithm,
    size: int,
    collective: str = "allreduce",
    nodes: Nodes | None = None,
    *,
    n: int | None = None,
    root: int = 0,
    edges: Sequence[int] | None = None,
    same_bits: bool = True,
) -> str:
    """Verify a user-defined algorithm for a call of `n` elements, and return a digest for comparing it across ranks.

    `n` defaults to 2 * size + 1. Without `same_bits`, the ranks may add in different orders. A schedule of over 64
    ranks is verified only if it has at most 1,024 ranks and 100,000 messages. The digest is "" for the built-in
    algorithms, which the tests verify. Raises ScheduleError if the algorithm is incorrect.
    """
    length = 2 * size + 1 if n is None else n
    return proved_schedule(Schedule(collective, algorithm, range(size), length, root, nodes, edges), same_bits)


def proved_schedule(schedule: Schedule, same_bits: bool = False) -> str:
    """Do what `proved` does, for a schedule."""
    if not schedule.algorithm.own:
        return ""
    group = schedule.group if isinstance(schedule.group, range) else tuple(schedule.group)
    edges = None if schedule.edges is None else tuple(schedule.edges)
    hashable = Schedule(schedule.collective, schedule.algorithm, group, schedule.n, schedule.root, None, edges)
    digest, disorder = _proof(hashable, _digest(map(hashable.program, sampled_ranks(group))))
    if same_bits and disorder:
        raise OrderError(f"{disorder}. It serves integers, min and max, but no sum, mean or product of floats")
    return digest


def sampled_ranks(group: Sequence[int]) -> Sequence[int]:
    """Return about eight ranks that stand for a large group, or all of a small one."""
    return group[:: max(1, len(group) // 8)]


@lru_cache(maxsize=1024)
def _proof(schedule: Schedule, sample_digest: str) -> tuple[str, str]:
    """Return the schedule's digest, and where its ranks add in different orders, or "".

    The sample is part of the cache's key, as a function may read a variable that has changed since its last proof.
    """
    if schedule.size > MOST_PROVED:
        return sample_digest, ""
    programs = {}
    step_count = 0
    for rank in schedule.group:
        programs[rank] = program = schedule.program(rank)
        step_count += sum(map(len, (*program.reducing, *program.handing)))
        if schedule.size > ALWAYS_PROVED and step_count > MOST_STEPS:
            return sample_digest, ""
    digest = _digest(programs.values())
    try:
        verify_programs(schedule, programs)
    except OrderError as error:
        return digest, str(error)
    return digest, ""


def _digest(programs: Iterable[RankSchedule]) -> str:
    return sha256(repr([*programs]).encode()).hexdigest()[:16]
