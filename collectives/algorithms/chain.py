"""Chain: segments follow each other from rank to rank. Its mirror is the broadcast for long vectors on few nodes."""

from collections.abc import Sequence

from ..schedule import Reduce, Rounds, Send, Span, cut
from ..timing.cost import Cost, Stage


def chain(group: Sequence[int], me: int, span: Span) -> Rounds:
    """Add a segment from the next place while the one before goes on to the previous place; place 0 ends with all."""
    segments = cut(span, len(group))
    for number in range(len(segments) + 1):
        sends = [Send(group[me - 1], segments[number - 1])] if me and number else []
        receives = [Reduce(group[me + 1], segments[number])] if me + 1 < len(group) and number < len(segments) else []
        if sends or receives:
            yield (*sends, *receives)
    return Span(span.lo, span.lo) if me else span


def chain_cost(size: int, n: float) -> Cost:
    """An all-reduce's, in lockstep: each way, the last segment arrives after 2 (size - 1) rounds.

    Between nodes the executor cuts the segments further, which takes the data's part down towards n each way.
    """
    rounds = 2 * (size - 1)
    return Cost(messages=2 * rounds, sent=2 * rounds * n / size, added=rounds * n / size)


def chain_stages(size: int) -> list[Stage]:
    """An all-reduce's: only neighbours talk."""
    rounds = 4 * (size - 1)
    return [Stage(rounds, rounds, rounds / size, 1, 1)] if rounds else []
