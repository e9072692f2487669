"""Recursive doubling: whole vectors, the fewest rounds; for short messages.

Source: Thakur, Rabenseifner and Gropp, IJHPCA 19 (2005), section 4.5.
"""

from collections.abc import Sequence

from ..schedule import Reduce, Rounds, Send, Span, bits, power_of_two
from ..timing.cost import Cost, Stage
from .halving import fold, with_fold


def doubling(group: Sequence[int], me: int, span: Span) -> Rounds:
    """Yield the rounds of recursive doubling: partners at distance 1, 2, 4, ... exchange and add whole vectors.

    No distribution phase is needed. Every rank computes the sum itself, so all must add in the same order to get the
    same bits. The group is therefore sorted by rank, and the lower rank's term is always the left operand.
    """
    rank = group[me]
    group = sorted(group)
    core, place = yield from fold(group, group.index(rank), span)
    if place is None:
        return Span(span.lo, span.lo)
    for bit in bits(len(core)):
        yield Send(core[place ^ bit], span), Reduce(core[place ^ bit], span)
    return span


def doubling_cost(size: int, n: float) -> Cost:
    """An all-reduce's, along its longest chain: the fewest rounds there can be, each with the whole vector."""
    core = power_of_two(size)
    rounds = len(bits(core))
    surplus = 0 if core == size else 1
    return Cost(messages=rounds + 2 * surplus, sent=n * (rounds + 2 * surplus), added=n * (rounds + surplus))


def doubling_stages(size: int) -> list[Stage]:
    """An all-reduce's."""
    return with_fold(size, [Stage(1, 1, 1, bit, bit, 2 * bit) for bit in bits(power_of_two(size))])
