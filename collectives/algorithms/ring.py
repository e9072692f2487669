"""Ring all-reduce: bandwidth-optimal for any number of ranks, but the number of rounds grows linearly.

Source: Patarasuk and Yuan, "Bandwidth optimal all-reduce algorithms for clusters of workstations",
J. Parallel Distrib. Comput. 69 (2009).

This file says who sends what to whom. `hpcdl/runtime/reference.py` turns that into Isend and Irecv, in 30 lines.
"""

from collections.abc import Sequence

from ..schedule import Reduce, Rounds, Send, Span, cut
from ..timing.cost import Cost, Stage


def ring(group: Sequence[int], me: int, span: Span) -> Rounds:
    """Yield this rank's rounds of a ring reduce-scatter, and return the block that it has fully reduced.

    `group` lists the ranks, `me` is this rank's index in it, and `span` is the range of elements to reduce. In each
    round a rank sends one block to its right neighbour and adds one from its left neighbour. Block b starts at index b
    + 1 and arrives at index b with every rank's contribution. The all-gather that completes the all-reduce is `mirror`
    of these rounds.
    """
    size = len(group)
    right, left = group[(me + 1) % size], group[(me - 1) % size]
    blocks = cut(span, size)
    for step in range(size - 1):
        yield Send(right, blocks[(me - step - 1) % size]), Reduce(left, blocks[(me - step - 2) % size])
    return blocks[me]


def ring_cost(size: int, n: float) -> Cost:
    """Return the cost of a ring all-reduce of `n` bytes on `size` ranks: minimal data, in 2 (size - 1) messages."""
    share = n * (size - 1) / size
    return Cost(messages=2 * (size - 1), sent=2 * share, added=share)


def ring_stages(size: int) -> list[Stage]:
    """Return a ring all-reduce's traffic pattern for the network model. The message closing the ring goes farthest."""
    rounds = 2 * (size - 1)
    return [Stage(rounds, rounds, rounds / size, size - 1, 1)] if rounds else []
