"""What an all-reduce takes on nodes joined by a network: its cost on two links, inside a node and between nodes.

The closed forms take the ranks as packed, one node's after another's, and each node as joined to the others by one
link, full duplex, that its ranks share:

- Where a chain of messages cannot be told to stay inside nodes for a while, all its messages pay the network's alpha:
  a round is as slow as its slowest message.
- Data between nodes count as often as there is a crowd: the ranks of one node that use its link at the same time.
- Adding is a rank's own work, whichever way the data came: gamma is `inside`'s.
"""

from __future__ import annotations

from functools import lru_cache
from math import ceil

from ..algorithm_spec import Pattern
from ..algorithms.by_node import numbered
from ..catalogue import FLAT, HIERARCHICAL, find, resolve
from ..compose import counts, schedule
from ..schedule import Function
from .cost import Cost, Link
from .racks import weighted
from .topology import Topology

NOTHING = Cost(0, 0, 0)


def predicted(
    name: str | Function,
    nbytes: float,
    sizes: tuple[int, ...],
    inside: Link,
    between: Link,
    topology: Topology | None = None,
    *,
    itemsize: int = 4,
) -> float:
    """Return the predicted seconds of an all-reduce of `nbytes` on nodes of these sizes: (4,), (2, 2), (3, 1).

    With a topology, `between` describes the link between two neighbouring nodes, the prediction accounts for longer
    routes and shared cables, and `name` may be your own function. That is generated for `nbytes`, in elements of
    `itemsize` bytes.
    """
    if topology is None:
        intra_node, inter_node = parts(name, sizes)
    elif callable(name):
        intra_node, inter_node = _counted_parts(name, sizes, topology, ceil(nbytes / itemsize))
    else:
        intra_node, inter_node = _routed_parts(name, sizes, topology)
    a_byte = (
        intra_node.sent * inside.beta
        + inter_node.sent * between.beta
        + (intra_node.added + inter_node.added) * inside.gamma
    )
    return intra_node.messages * inside.alpha + inter_node.messages * between.alpha + nbytes * a_byte


@lru_cache(maxsize=4096)
def parts(name: str, sizes: tuple[int, ...]) -> tuple[Cost, Cost]:
    """Return an all-reduce's costs for n = 1, inside nodes and between them; the latter includes link contention."""
    outer, flat = resolve(name)
    size = sum(sizes)
    count = len(sizes)
    largest = max(sizes)
    entry = find(name, size, nodes=numbered(sizes))  # refuses what cannot be served
    cost = FLAT[flat].cost
    if outer:
        intra_node, inter_node = HIERARCHICAL[outer][1](sizes, 1, cost)
        # Each owner of a lane is on the network, or only the master.
        return intra_node, _crowded(inter_node, min(sizes) if entry.all_lanes else 1)
    if count == 1:
        return cost(size, 1), NOTHING
    return _flat_parts(flat, size, count, largest, aligned=largest == min(sizes) and not largest & (largest - 1))


@lru_cache(maxsize=4096)
def _counted_parts(function: Function, sizes: tuple[int, ...], topology: Topology, n: int) -> tuple[Cost, Cost]:
    """Return the costs of a user's function for each element, counted from its schedule of `n` elements."""
    intra_node, inter_node = weighted(function, sizes, topology, n)
    allreduce = schedule(function, sum(sizes), n)
    added = max(counts(allreduce, rank).added for rank in allreduce.group)
    return intra_node._replace(added=added / max(1, n)), inter_node


@lru_cache(maxsize=4096)
def _routed_parts(name: str, sizes: tuple[int, ...], topology: Topology) -> tuple[Cost, Cost]:
    intra_node, inter_node = weighted(name, sizes, topology)
    intra_unrouted, inter_unrouted = parts(name, sizes)
    intra_node = (
        intra_unrouted if resolve(name)[0] else Cost(intra_node.messages, intra_node.sent, intra_unrouted.added)
    )
    return intra_node, Cost(inter_node.messages, inter_node.sent, inter_unrouted.added)


def _flat_parts(flat: str, size: int, count: int, largest: int, aligned: bool) -> tuple[Cost, Cost]:
    """A flat algorithm's on several nodes; they are aligned if all have the same 2**k ranks."""
    cost, pattern = FLAT[flat].cost, FLAT[flat].pattern
    if pattern in (Pattern.RING, Pattern.CHAIN):
        # At any time a node's last rank sends out and its first one receives, and all wait for them.
        return NOTHING, cost(size, 1)
    if pattern is Pattern.ALL:
        # Of a rank's size - 1 messages in each half size - largest leave the node, and so do its neighbours'.
        return NOTHING, _crowded(cost(size, 1), largest * (size - largest) / (size - 1))
    # In a tree only multiples of the distance are at work, so no two messages pass a node's edge at once.
    crowd = 1 if pattern is Pattern.TREE else largest
    in_pairs = pattern is Pattern.PAIRS and not count & (count - 1)
    if aligned and (in_pairs or pattern in (Pattern.TREE, Pattern.BLOCKS)):
        # Partners 1, 2, 4, ... apart: first those on the node, which leave each rank its part of the data if they
        # halve; then those in the same place of other nodes, all ranks at once.
        rest = 1 if pattern is Pattern.TREE or FLAT[flat].whole else 1 / largest
        return cost(largest, 1), _crowded(cost(count, rest), crowd)
    # Partners may be anywhere. A message that leaves has one end on this side and one on that: there are no more at a
    # time than the smaller side has ranks.
    return NOTHING, _crowded(cost(size, 1), min(crowd, size - largest))


def _crowded(cost: Cost, crowd: float) -> Cost:
    return Cost(cost.messages, cost.sent * crowd, cost.added)
