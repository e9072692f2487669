"""Routes for data that cannot be added on the way, such as compressed gradients, along an all-reduce's own messages.

An all-reduce brings every rank's share of every element to every rank. So a parcel that follows one element, and is
forwarded instead of added, reaches everybody. Hops that bring a rank nothing new, or lead to no taker, are left out.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from .catalogue import Algorithm
from .compose import RankSchedule, program
from .schedule import ScheduleError, Send, Span


class Parcel(NamedTuple):
    """What one rank has for another. A parcel for all ranks has its source as its target."""

    source: int
    target: int


class Hop(NamedTuple):
    """One end of a message."""

    sends: bool
    peer: int
    parcels: list[Parcel]


@dataclass
class _Message:
    sender: int
    receiver: int
    sources: dict[int, int]
    """For each element, the ranks whose parcels it carries, as a bit mask."""


def route(algorithm: Algorithm, size: int, rank: int, *, to_all: bool) -> list[list[Hop]]:
    """Return a rank's rounds of an all-gather if each parcel goes `to_all`, else of an all-to-all.

    Raise ScheduleError if the algorithm is not a correct all-reduce of `size` elements.
    """
    rounds, targets = _routes(algorithm, size, to_all)
    result = []
    for messages in rounds[rank]:
        hops = []
        for each in messages:
            sends = each.sender == rank
            parcels = [
                Parcel(source, targets[element]) for element, mask in each.sources.items() for source in _ranks(mask)
            ]
            if parcels:
                hops.append(Hop(sends, each.receiver if sends else each.sender, sorted(parcels)))
        if hops:
            result.append(hops)
    return result


@lru_cache(maxsize=4)
def _routes(algorithm: Algorithm, size: int, to_all: bool) -> tuple[list[list[list[_Message]]], list[int]]:
    """Return the messages of each rank's rounds, and the target whose parcels follow each element."""
    programs = [program("allreduce", algorithm, range(size), rank, Span(0, size)) for rank in range(size)]
    targets = _targets(programs)
    all_ranks = (1 << size) - 1
    sources = []
    for rank in range(size):
        sources.append([1 << rank if not to_all or target == rank else 0 for target in targets])
    required_sources = [
        [1 << target if to_all else all_ranks * (target == rank) for target in targets] for rank in range(size)
    ]
    rounds, arrivals = _flood(programs, sources)
    if any(
        need & ~has for rank in range(size) for need, has in zip(required_sources[rank], sources[rank], strict=True)
    ):
        raise ScheduleError(f"{algorithm.name} is not an all-reduce of {size} elements on {size} ranks")
    for message in reversed(arrivals):
        for element in message.sources:
            message.sources[element] &= required_sources[message.receiver][element]
            required_sources[message.sender][element] |= message.sources[element]
    return rounds, targets


def _targets(programs: Sequence[RankSchedule]) -> list[int]:
    """Give each rank an element, if possible one that is reduced on it: its parcels then travel only one half."""
    target_by_element: dict[int, int] = {}
    spare_ranks = deque[int]()
    for rank, rank_schedule in enumerate(programs):
        if (
            element := next(
                (element for element in range(*rank_schedule.finished) if element not in target_by_element), None
            )
        ) is None:
            spare_ranks.append(rank)
        else:
            target_by_element[element] = rank
    return [
        target_by_element[element] if element in target_by_element else spare_ranks.popleft()
        for element in range(len(programs))
    ]


def _flood(
    programs: Sequence[RankSchedule], sources: list[list[int]]
) -> tuple[list[list[list[_Message]]], list[_Message]]:
    """Play the programs, each message with all that its receiver lacks. Return the rounds, and the order of arrival."""
    under_way = defaultdict[tuple[int, int], deque[_Message]](deque)
    rounds: list[list[list[_Message]]] = [[] for _ in programs]
    arrivals: list[_Message] = []

    def run_rank(rank: int) -> Iterator[bool]:
        """Yield whether it has come further, whenever it must wait."""
        local_sources, moved = sources[rank], False
        for steps in (*programs[rank].reducing, *programs[rank].handing):
            rounds[rank].append(messages := [])
            for peer, span in (step for step in steps if isinstance(step, Send) and step.span.size):
                messages.append(
                    _Message(
                        rank,
                        peer,
                        {element: local_sources[element] for element in range(*span) if local_sources[element]},
                    )
                )
                under_way[rank, peer].append(messages[-1])
                moved = True
            for peer, _ in (step for step in steps if not isinstance(step, Send) and step.span.size):
                while not under_way[peer, rank]:
                    yield moved
                    moved = False
                message = under_way[peer, rank].popleft()
                moved = True
                for element in message.sources:
                    message.sources[element] &= ~local_sources[element]
                    local_sources[element] |= message.sources[element]
                messages.append(message)
                arrivals.append(message)
        yield moved

    players = [run_rank(rank) for rank in range(len(programs))]
    while sum(next(player, False) for player in players):
        pass
    return rounds, arrivals


def _ranks(mask: int) -> Iterator[int]:
    while mask:
        yield (mask & -mask).bit_length() - 1
        mask &= mask - 1
