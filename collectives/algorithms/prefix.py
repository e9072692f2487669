"""Prefix reductions: every member ends with the sum over itself and the members before it."""

from collections.abc import Sequence
from math import ceil

from ..schedule import Reduce, Rounds, Send, Span, bits, cut
from ..timing.cost import Cost

SEGMENT = 1 << 18
"""The most elements that a chain forwards at a time: 1 MiB of float32, the segment of all other long reductions."""


def prefix_doubling(group: Sequence[int], me: int, span: Span) -> Rounds:
    """Hillis and Steele's scan: in round k everybody adds what the member 2**k places before it has so far."""
    for distance in bits(len(group)):
        sends = [Send(group[me + distance], span)] if me + distance < len(group) else []
        receives = [Reduce(group[me - distance], span)] if me >= distance else []
        if sends or receives:
            yield (*sends, *receives)
    return span


def prefix_doubling_cost(size: int, n: float) -> Cost:
    """A whole vector in each round."""
    rounds = len(bits(size))
    return Cost(messages=rounds, sent=rounds * n, added=rounds * n)


def prefix_chain(group: Sequence[int], me: int, span: Span) -> Rounds:
    """Each member adds its left neighbour's result to its own, and forwards one segment while the next comes in."""
    segments = cut(span, max(1, min(len(group), span.size), ceil(span.size / SEGMENT)))
    for number in range(len(segments) + 1):
        sends = [Send(group[me + 1], segments[number - 1])] if number and me + 1 < len(group) else []
        receives = [Reduce(group[me - 1], segments[number])] if me and number < len(segments) else []
        if sends or receives:
            yield (*sends, *receives)
    return span


def prefix_chain_cost(size: int, n: float) -> Cost:
    """With as many segments as members, the last segment reaches the last member after 2 (size - 1) rounds."""
    rounds = 2 * (size - 1)
    return Cost(messages=rounds, sent=rounds * n / size, added=rounds * n / size)
