"""In two steps: inside each node, then between the nodes.

`by_node` is Horovod's hierarchical all-reduce with all ranks of a node at work on the network: each owns a lane of
the vector. `by_master` is the older form, one rank a node at work: Jia et al., "Highly scalable deep learning
training system with mixed-precision: training ImageNet in four minutes", arXiv 1807.11205.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import lru_cache, partial
from itertools import accumulate, pairwise

from ..schedule import Nodes, Owners, ReduceScatter, Rounds, Span, block, block_owners
from ..timing.cost import Cost, CostOf
from .direct import direct, direct_cost
from .ring import ring
from .tree import tree, tree_cost


def packed(sizes: Sequence[int], group: Sequence[int]) -> Nodes:
    """Return nodes of these sizes, filled with the group's ranks in order."""
    return tuple(tuple(group[lo:hi]) for lo, hi in pairwise(accumulate(sizes, initial=0)))


@lru_cache(maxsize=16)
def numbered(sizes: tuple[int, ...]) -> Nodes:
    """Nodes of these sizes, filled with the ranks 0, 1, ..."""
    return packed(sizes, range(sum(sizes)))


def by_node(
    group: Sequence[int], me: int, span: Span, nodes: Sequence[Sequence[int]], between: ReduceScatter
) -> Rounds:
    """Yield the rounds of a hierarchical reduction: first within each node, then between nodes by `between`.

    The vector is split into one lane per rank of the smallest node. Within a node, each rank sends every lane to its
    owner. The owners of the same lane on all nodes then reduce it with `between`.
    """
    lanes = min(map(len, nodes))
    return (yield from _in_two_steps(group, me, span, nodes, lanes, partial(direct, owners=lanes), between))


def by_master(
    group: Sequence[int], me: int, span: Span, nodes: Sequence[Sequence[int]], between: ReduceScatter = ring
) -> Rounds:
    """Yield the rounds of a tree reduction to each node's first rank, and then of `between` among those ranks."""
    return (yield from _in_two_steps(group, me, span, nodes, 1, tree, between))


def _in_two_steps(
    group: Sequence[int],
    me: int,
    span: Span,
    nodes: Sequence[Sequence[int]],
    lanes: int,
    intra_node: ReduceScatter,
    inter_node: ReduceScatter,
) -> Rounds:
    """Reduce within the nodes, then between them.

    `intra_node` leaves parts of the span with the first `lanes` members of each node, the same part with each k-th.
    """
    ordered = places_by_node(tuple(group), tuple(map(tuple, nodes)))
    number = next(number for number, places in enumerate(ordered) if me in places)
    member = ordered[number].index(me)
    lane = yield from intra_node([group[other] for other in ordered[number]], member, span)
    if member >= lanes:
        return lane
    return (yield from inter_node([group[places[member]] for places in ordered], number, lane))


@lru_cache(maxsize=16)
def places_by_node(group: tuple[int, ...], nodes: Nodes) -> list[list[int]]:
    """The places of each node's ranks in the group, ascending, and the nodes in the order of their first places."""
    place = dict(zip(group, range(len(group)), strict=True))
    return sorted([sorted(map(place.__getitem__, node)) for node in nodes])


def lane_owners(
    group: Sequence[int], span: Span, part: Span, nodes: Nodes, lanes: int, inter_node_owners: Owners
) -> Iterator[tuple[int, Span]]:
    """The `Owners` after `by_node`, or with one lane after `by_master`."""
    ordered = places_by_node(tuple(group), nodes)
    for lane, lane_part in block_owners(range(lanes), span, part):
        for number, piece in inter_node_owners(range(len(nodes)), block(span, lanes, lane), lane_part):
            yield ordered[number][lane], piece


def by_node_cost(sizes: Sequence[int], n: float, inter_node_cost: CostOf) -> tuple[Cost, Cost]:
    """An all-reduce's, inside the largest node and between the nodes, where each rank moves its lane alone."""
    lanes = min(sizes)
    return direct_cost(max(sizes), n, lanes), inter_node_cost(len(sizes), n / lanes)


def by_master_cost(sizes: Sequence[int], n: float, inter_node_cost: CostOf) -> tuple[Cost, Cost]:
    """An all-reduce's, inside the largest node and between the masters."""
    return tree_cost(max(sizes), n), inter_node_cost(len(sizes), n)
