"""An algorithm on the ranks in another order, so that its neighbours are neighbours in the network."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import lru_cache

from .algorithms.by_node import places_by_node
from .catalogue import FLAT, SCANS, Algorithm, resolve
from .schedule import Rounds, Span


@lru_cache(maxsize=16)
def starting_at(order: tuple[int, ...], root: int) -> tuple[int, ...]:
    """Return the order rotated so that it begins with the root."""
    first = order.index(root)
    return order[first:] + order[:first]


def reordered(algorithm: Algorithm, order: tuple[int, ...] | None, collective: str = "allreduce") -> Algorithm:
    """Return the algorithm with its ranks arranged in `order`, so that its neighbours are close in the network.

    `order` is a permutation of the ranks, and is rotated to begin at the group's first rank. This changes which rank
    reduces which block, but not the collective's result: the caller routes the blocks by the new `owners`. Scans,
    users' functions and algorithms in which every rank sends to every other are returned unchanged.
    """
    # `own` marks a user's function. The last test looks up the built-in algorithm (for a hierarchical one, that used
    # between the nodes): if it declares no traffic pattern (`stages`), it is all-to-all, and the order cannot help.
    if order is None or collective in SCANS or algorithm.own or FLAT[resolve(algorithm.name)[1]].stages is None:
        return algorithm

    def reduce_scatter(group: Sequence[int], me: int, span: Span) -> Rounds:
        """Return the reduce-scatter rounds of the rank at index `me` of the group, at its position in the new order."""
        ranks = starting_at(order, group[0])
        return algorithm.reduce_scatter(ranks, ranks.index(group[me]), span)

    def owners(group: Sequence[int], span: Span, part: Span) -> Iterator[tuple[int, Span]]:
        """Return who ends with each piece of `part`, as (index in the original group, piece) pairs."""
        assert algorithm.owners is not None
        ranks = starting_at(order, group[0])
        places = {rank: place for place, rank in enumerate(group)}
        return ((places[ranks[place]], piece) for place, piece in algorithm.owners(ranks, span, part))

    nodes = algorithm.nodes
    if nodes is not None:
        nodes = tuple(tuple(order[place] for place in places) for places in places_by_node(order, nodes))
    # Block r no longer ends on rank r.
    return replace(
        algorithm, gather=reduce_scatter, owners=owners if algorithm.owners else None, in_order=False, nodes=nodes
    )
