"""Bine: halving with partners that are a third nearer. Ranks beyond 2**k are folded in first, as in `folded`.

Sources: De Sensi et al., "Swing", arXiv 2401.09356, for the partners; "Bine trees", arXiv 2508.17311, for the halves.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

from ..schedule import Reduce, Rounds, Send, Span, bits, cut, power_of_two
from ..timing.cost import Stage
from .halving import fold, halving_owners, unfolded, with_fold


def bine(group: Sequence[int], me: int, span: Span) -> Rounds:
    """Partners are 1, -1, 3, -5, 11, ... places away: forwards for even places, backwards for odd ones."""
    core, place = yield from fold(group, me, span)
    if place is None:
        return Span(span.lo, span.lo)
    size = len(core)
    halves = _halves(place, size)
    for bit in bits(size):
        peer = core[(place - _distance(bit) if place % 2 else place + _distance(bit)) % size]
        low, high = cut(span, 2)
        span, peer_half = (high, low) if halves & bit else (low, high)
        yield Send(peer, peer_half), Reduce(peer, span)
    return span


def _distance(bit: int) -> int:
    """The sum of (-2)**i up to the round in which `halving` has this distance."""
    return (1 + (2 * bit if bit.bit_length() % 2 else -2 * bit)) // 3


def _halves(place: int, size: int) -> int:
    """Return the place that keeps the same halves in `halving`: the Gray code of this one's digits in base -2."""
    odd_bits = 0xAAAAAAAA & (size - 1)
    digits = ((place if place % 2 else -place) + odd_bits) % size ^ odd_bits
    return digits ^ (digits >> 1)


@lru_cache(maxsize=16)
def _places(size: int) -> dict[int, int]:
    return {_halves(place, size): place for place in range(size)}


def bine_owners(group: Sequence[int], span: Span, part: Span) -> list[tuple[int, Span]]:
    """The `Owners` after `bine`."""
    places = _places(power_of_two(len(group)))
    return [(unfolded(places[halves], len(group)), piece) for halves, piece in halving_owners(group, span, part)]


def bine_stages(size: int) -> list[Stage]:
    """An all-reduce's."""
    distances = {bit: abs(_distance(bit)) for bit in bits(power_of_two(size))}
    return with_fold(
        size, [Stage(2, 2, 1 / bit, distance, distance, 2 * (bit == 1)) for bit, distance in distances.items()]
    )
