"""Direct: each piece straight to its owner, in one round.

What is sent to be added is a rank's own untouched numbers, never a partial sum: 16-bit
floats can travel as they are and still be added in float32.
"""

from collections.abc import Sequence

from ..schedule import Reduce, Rounds, Send, Span, cut
from ..timing.cost import Cost


def direct(group: Sequence[int], me: int, span: Span, owners: int | None = None) -> Rounds:
    """Yield a single round in which every rank sends each piece of its vector directly to that piece's owner.

    Each rank starts with its next neighbour, so that no rank receives all the first messages. If `owners` is given,
    only that many leading ranks own a piece.
    """
    owners = owners or len(group)
    pieces = cut(span, owners)
    peers = [(me + distance) % len(group) for distance in range(1, len(group))]
    sends = [Send(group[peer], pieces[peer]) for peer in peers if peer < owners]
    if me >= owners:
        yield tuple(sends)
        return Span(span.lo, span.lo)
    if peers:
        yield (*sends, *(Reduce(group[peer], pieces[me]) for peer in reversed(peers)))
    return pieces[me]


def direct_cost(size: int, n: float, owners: int | None = None) -> Cost:
    """An all-reduce's: a ring's messages and data, but in two rounds; all ranks talk to all at once.

    An owner is the busiest: it sends the other owners their pieces, and its own, added up, to everybody.
    """
    owners = owners or size
    sends, piece = owners - 1 + size - 1, n / owners
    return Cost(messages=sends, sent=sends * piece, added=(size - 1) * piece)
