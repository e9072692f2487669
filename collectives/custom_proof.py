"""The proof of a user's function before each use: at the length, the root and the blocks that are asked for.

Each rank plays the whole of a small schedule. A large one would not fit into its memory, so the ranks share the proof.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from hashlib import sha256
from typing import NamedTuple

from .catalogue import Algorithm
from .compose import RankSchedule, Schedule
from .schedule import Nodes, OrderError, Reduce, Send, Span
from .shared_proof import verify_share
from .verifier import block_edges, piece_edges, verify_programs

FEW_RANKS = 64
"""On up to this many ranks, every schedule counts as small."""
MOST_RANKS, MOST_STEPS = 1024, 200_000
"""Beyond that, one of up to so many ranks and steps does. Playing it takes a few seconds."""

_RIGHT_PATTERNS: set[str] = set()
"""The patterns that have passed a proof. A call of another length that has one of them need not be played."""


class _Verdict(NamedTuple):
    digest: str
    disorder: str
    """Where the ranks add in different orders, or ""."""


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
    rank: int | None = None,
) -> str:
    """Verify a user-defined algorithm for a call of `n` elements, and return a digest for comparing it across ranks.

    `n` defaults to 2 * size + 1. Without `same_bits`, the ranks may add in different orders. With `rank`, only that
    rank's share of a large schedule is verified: all of it is correct if no rank raises. The digest is "" for the
    built-in algorithms, which the tests verify. Raises ScheduleError if the algorithm is incorrect.
    """
    if not algorithm.own:
        return ""
    length = 2 * size + 1 if n is None else n
    schedule = _hashable(Schedule(collective, algorithm, range(size), length, root, nodes, edges))
    sample_digest = _sample_digest(schedule)
    verdict = _whole_proof(schedule, sample_digest, only_if_small=rank is not None)
    if verdict is None:
        assert rank is not None
        verdict = _shared_proof(schedule, sample_digest, rank)
    if same_bits and verdict.disorder:
        raise OrderError(f"{verdict.disorder}. It serves integers, but cannot reduce floats")
    return verdict.digest


def prove_if_small(schedule: Schedule) -> None:
    """Raise ScheduleError if a user's small schedule is incorrect. For pictures and times, which use no data."""
    if schedule.algorithm.own:
        hashable = _hashable(schedule)
        _whole_proof(hashable, _sample_digest(hashable), only_if_small=True)


def sampled_ranks(group: Sequence[int]) -> Sequence[int]:
    """Return about eight ranks that stand for a large group, or all of a small one."""
    return group[:: max(1, len(group) // 8)]


def _hashable(schedule: Schedule) -> Schedule:
    group = schedule.group if isinstance(schedule.group, range) else tuple(schedule.group)
    edges = None if schedule.edges is None else tuple(schedule.edges)
    return replace(schedule, group=group, nodes=None, edges=edges)


def _sample_digest(schedule: Schedule) -> str:
    """Return the digest of a few ranks. It is in each cache's key, as a function may read a variable that changes."""
    programs = {rank: schedule.program(rank) for rank in sampled_ranks(schedule.group)}
    return _digests(schedule, programs)[0]


@lru_cache(maxsize=1024)
def _whole_proof(schedule: Schedule, sample_digest: str, *, only_if_small: bool) -> _Verdict | None:
    """Verify all of a schedule. With `only_if_small`, return None for a large one instead."""
    may_give_up = only_if_small and schedule.size > FEW_RANKS
    if may_give_up and schedule.size > MOST_RANKS:
        return None
    programs = {}
    step_count = 0
    for rank in schedule.group:
        programs[rank] = program = schedule.program(rank)
        step_count += sum(map(len, (*program.reducing, *program.handing)))
        if may_give_up and step_count > MOST_STEPS:
            return None
    digest, pattern = _digests(schedule, programs)
    if pattern not in _RIGHT_PATTERNS:
        try:
            verify_programs(schedule, programs)
        except OrderError as error:
            return _Verdict(digest, str(error))
        _RIGHT_PATTERNS.add(pattern)
    return _Verdict(digest, "")


@lru_cache(maxsize=1024)
def _shared_proof(schedule: Schedule, sample_digest: str, rank: int) -> _Verdict:
    try:
        verify_share(schedule, rank)
    except OrderError as error:
        return _Verdict(sample_digest, str(error))
    return _Verdict(sample_digest, "")


def _digests(schedule: Schedule, programs: Mapping[int, RankSchedule]) -> tuple[str, str]:
    """Return the digest of the programs, and that of their pattern, which is all that a proof depends on.

    The pattern has the order of the spans' ends in place of their values. A ring has one for all but short lengths.
    """
    edges = piece_edges(schedule, programs, Span(0, schedule.n))
    place_of = {edge: place for place, edge in enumerate(edges)}.get
    pattern = sha256()
    for rank, (reducing, finished, handing) in programs.items():
        words: list[object] = [rank, len(reducing), *map(place_of, finished)]
        for steps in (*reducing, *handing):
            words.append(len(steps))
            for step in steps:
                peer, (lo, hi) = step
                words += isinstance(step, Send), isinstance(step, Reduce), peer, place_of(lo), place_of(hi)
        pattern.update(repr(words).encode())
    call = schedule.collective, schedule.root, [*map(place_of, block_edges(schedule))], len(edges)
    pattern.update(repr(call).encode())
    return sha256(pattern.digest() + repr(edges).encode()).hexdigest()[:16], pattern.hexdigest()
