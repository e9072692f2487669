"""Stream: every rank's own terms go straight to an owner, who adds them in the order of the ranks.

The sum does not depend on who computes it, so the owners' shares can change from call to call without changing a bit.
No partial sum travels, so 16-bit floats travel in 16 bits and are rounded once. The executor cuts each share into
segments, and sends one segment's sum while later terms still arrive.
"""

from collections.abc import Sequence
from itertools import accumulate, pairwise

from ..schedule import Reduce, Rounds, Send, Span, cut
from ..timing.cost import Cost


def stream(group: Sequence[int], me: int, span: Span, shares: Sequence[int] | None = None) -> Rounds:
    """Send every owner my terms of its part, the next neighbour first, and add up everybody's terms of my own."""
    parts = cut(span, len(group)) if shares is None else weighted(span, shares)
    peers = [(me + distance) % len(group) for distance in range(1, len(group))]
    sends = [Send(group[peer], parts[peer]) for peer in peers if parts[peer].size]
    receives = [Reduce(group[peer], parts[me]) for peer in reversed(peers) if parts[me].size]
    if sends or receives:
        yield (*sends, *receives)
    return parts[me]


def weighted(span: Span, shares: Sequence[int]) -> list[Span]:
    """Cut a span in proportion to the shares."""
    total = sum(shares)
    edges = [span.lo + span.size * cumulative // total for cumulative in accumulate(shares, initial=0)]
    return [Span(lo, hi) for lo, hi in pairwise(edges)]


def stream_cost(size: int, n: float, shares: Sequence[int] | None = None) -> Cost:
    """An all-reduce's, on the rank with the largest share: it sends all other terms once, and its sum to everybody."""
    owners, part = (size, n / size) if shares is None else (sum(map(bool, shares)), n * max(shares) / sum(shares))
    return Cost(messages=owners - 1 + size - 1, sent=n - part + (size - 1) * part, added=(size - 1) * part)
