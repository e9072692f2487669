"""Binomial tree: whole vectors up to one rank; its mirror is the broadcast. For short reduces and broadcasts.

Source: Thakur, Rabenseifner and Gropp, IJHPCA 19 (2005), sections 4.2 and 4.4.
"""

from collections.abc import Sequence

from ..schedule import Reduce, Rounds, Send, Span, bits
from ..timing.cost import Cost, Stage


def tree(group: Sequence[int], me: int, span: Span) -> Rounds:
    """Yield the rounds of a binomial-tree reduction to index 0: in round k, indices with bit k set send their sums."""
    for bit in bits(len(group)):
        if me & bit:
            yield (Send(group[me ^ bit], span),)
            return Span(span.lo, span.lo)
        if me | bit < len(group):
            yield (Reduce(group[me | bit], span),)
    return span


def tree_owners(group: Sequence[int], span: Span, part: Span) -> list[tuple[int, Span]]:
    """The `Owners` after `tree`."""
    return [(0, part)] if part.size else []


def tree_cost(size: int, n: float) -> Cost:
    """An all-reduce's: up the tree and down again, each time the whole vector lg p times in a row."""
    rounds = len(bits(size))
    return Cost(messages=2 * rounds, sent=2 * n * rounds, added=n * rounds)


def tree_stages(size: int) -> list[Stage]:
    """An all-reduce's."""
    return [Stage(2, 2, 2, bit, 1, 2 * bit) for bit in bits(size)]
