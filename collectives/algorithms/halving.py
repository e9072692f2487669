"""Recursive vector halving, distance doubling: logarithmically few rounds, the least data on the wire.

Source: Rabenseifner, "Optimization of collective reduction operations" (ICCS 2004); Thakur, Rabenseifner and
Gropp, "Optimization of collective communication operations in MPICH" (IJHPCA 19, 2005), sections 4.4 and 4.5.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence

from ..schedule import Reduce, Round, Rounds, Send, Span, bits, cut, power_of_two
from ..timing.cost import Cost, Stage


def halving(group: Sequence[int], me: int, span: Span) -> Rounds:
    """Partners 1, 2, 4, ... apart halve what both hold, each keeping one half (2**k ranks).

    The first partners are the nearest and exchange the most: with ranks packed on nodes that half of the
    data stays inside. Place r ends with the block whose number is r with its bits reversed.
    """
    if len(group) & (len(group) - 1):
        raise ValueError(f"halving needs 2**k ranks, not {len(group)}; circulant takes any number")
    for bit in bits(len(group)):
        low, high = cut(span, 2)
        span, theirs = (high, low) if me & bit else (low, high)
        yield Send(group[me ^ bit], theirs), Reduce(group[me ^ bit], span)
    return span


def halved(span: Span, place: int, size: int) -> Span:
    """The span that a place holds after `halving` among size ranks."""
    for bit in bits(size):
        span = cut(span, 2)[1 if place & bit else 0]
    return span


def halving_owners(group: Sequence[int], span: Span, part: Span) -> list[tuple[int, Span]]:
    """The `Owners` after `halving` among the first 2**k places. Halves outside the part are not followed."""
    first, last = part
    held = [(0, span.lo, span.hi)] if first < last else []
    for bit in bits(power_of_two(len(group))):
        halves = []
        for place, lo, hi in held:
            middle = (lo + hi + 1) // 2
            if first < middle:
                halves.append((place, lo, middle))
            if middle < hi and middle < last:
                halves.append((place | bit, middle, hi))
        held = halves
    return [(place, Span(max(lo, first), min(hi, last))) for place, lo, hi in held]


def fold(group: Sequence[int], me: int, span: Span) -> Generator[Round, None, tuple[Sequence[int], int | None]]:
    """Bring a group down to 2**k ranks: each surplus rank hands its vector to its neighbour, and waits.

    Of the first 2 r ranks (r of them surplus) the even ones are folded into the odd ones. Returns the core
    and my place in it, which is None for a rank that waits.
    """
    surplus = len(group) - power_of_two(len(group))
    core = [*group[1 : 2 * surplus : 2], *group[2 * surplus :]]
    if me >= 2 * surplus:
        return core, me - surplus
    neighbour = group[me ^ 1]
    if me % 2 == 0:
        yield (Send(neighbour, span),)
        return core, None
    yield (Reduce(neighbour, span),)
    return core, me // 2


def folded(group: Sequence[int], me: int, span: Span) -> Rounds:
    """Fold the surplus ranks into their neighbours, then halve among the 2**k that are left."""
    core, place = yield from fold(group, me, span)
    if place is None:
        return Span(span.lo, span.lo)
    return (yield from halving(core, place, span))


def folded_owners(group: Sequence[int], span: Span, part: Span) -> list[tuple[int, Span]]:
    """The `Owners` after `folded`."""
    return [(unfolded(place, len(group)), piece) for place, piece in halving_owners(group, span, part)]


def unfolded(place: int, size: int) -> int:
    """Return the place in a group of `size` that has this place in the core after `fold`."""
    return place + min(place + 1, size - power_of_two(size))


def halving_cost(size: int, n: float) -> Cost:
    """An all-reduce's on 2**k ranks: both lower bounds of data at once, in twice the fewest rounds."""
    share = n * (size - 1) / size
    return Cost(messages=2 * len(bits(size)), sent=2 * share, added=share)


def folded_cost(size: int, n: float) -> Cost:
    """An all-reduce's, along its longest chain: surplus ranks have whole vectors travel there and back besides."""
    core = power_of_two(size)
    surplus = 0 if core == size else 1
    messages, sent, added = halving_cost(core, n)
    return Cost(messages + 2 * surplus, sent + 2 * surplus * n, added + surplus * n)


def halving_stages(size: int) -> list[Stage]:
    """An all-reduce's on 2**k ranks."""
    return [Stage(2, 2, 1 / bit, bit, bit, 2 * bit) for bit in bits(size)]


def with_fold(size: int, stages: list[Stage]) -> list[Stage]:
    """Return the stages of the core after `fold`, whose ranks are further apart than their places in it."""
    if (core := power_of_two(size)) == size:
        return stages
    spread = [stage._replace(distance=stage.distance * size // core, block=0) for stage in stages]
    return [Stage(2, 2, 2, 1, 1, 2), *spread]


def folded_stages(size: int) -> list[Stage]:
    """An all-reduce's."""
    return with_fold(size, halving_stages(power_of_two(size)))
