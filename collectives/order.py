"""An algorithm on the ranks in another order, so that its neighbours are neighbours in the network."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import lru_cache

from .catalogue import FLAT, SCANS, Algorithm, resolve
from .schedule import Rounds, Span


@lru_cache(maxsize=16)
def starting_at(order: tuple[int, ...], root: int) -> tuple[int, ...]:
    """Return the order rotated so that it begins with the root."""
    first = order.index(root)
    return order[first:] + order[:first]


def reordered(algorithm: Algorithm, order: tuple[int, ...] | None, collective: str = "allreduce") -> Algorithm:
    """Return the algorithm with its places given to the ranks 0, 1, ... in this order, from a group's first rank on.

    Results still end on the ranks that want them. A scan, a user's function and an algorithm in which all ranks send
    to all others are returned as they are.
    """
    if order is None or collective in SCANS or algorithm.own or FLAT[resolve(algorithm.name)[1]].stages is None:
        return algorithm

    def gather(group: Sequence[int], me: int, span: Span) -> Rounds:
        ranks = starting_at(order, group[0])
        return algorithm.gather(ranks, ranks.index(group[me]), span)

    def owners(group: Sequence[int], span: Span, part: Span) -> Iterator[tuple[int, Span]]:
        assert algorithm.owners is not None
        ranks = starting_at(order, group[0])
        places = {rank: place for place, rank in enumerate(group)}
        return ((places[ranks[place]], piece) for place, piece in algorithm.owners(ranks, span, part))

    return replace(algorithm, gather=gather, owners=owners if algorithm.owners else None, in_order=False)
