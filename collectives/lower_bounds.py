"""The least that the busiest node must send in a collective, by any schedule."""

from __future__ import annotations

from collections.abc import Sequence


def least_sent(collective: str, shares: Sequence[float]) -> float:
    """Return a lower bound on the elements that some node sends to other nodes.

    `shares` has the elements that each node's ranks own, and adds up to the length of the vector. Only reduce-scatters
    and all-gathers depend on how it is divided.

    >>> least_sent("reduce_scatter", [6, 6, 3]), least_sent("allgather", [6, 6, 3]), least_sent("allreduce", [6, 6, 3])
    (12, 10.0, 20.0)
    """
    n = sum(shares)
    nodes = len(shares)
    if nodes == 1:
        return 0
    # Every element crosses between nodes at least nodes - 1 times, and some node sends at least the average.
    average = n * (nodes - 1) / nodes
    bounds = {
        "allreduce": 2 * average,  # once to be added up, and once to be distributed
        "reduce_scatter": n - min(shares),  # a node's terms of all other nodes' blocks must leave it
        "allgather": max(average, *shares),  # a node's own blocks must leave it
        "allgatherv": max(average, *shares),
        "broadcast": n,  # the vector must leave the root's node
        "reduce": n,  # the terms must leave each node but the root's
    }
    if collective not in bounds:
        raise ValueError(f"no lower bound is known for {collective!r}, only for {', '.join(bounds)}")
    return bounds[collective]
