"""Circulant: the least data in the fewest rounds that allow it, for any number of ranks.

Source: Träff, "Optimal, non-pipelined reduce-scatter and allreduce algorithms", arXiv 2410.14234.
"""

from collections.abc import Sequence

from ..schedule import Reduce, Rounds, Send, Span, bits, block
from ..timing.cost import Cost, Stage


def circulant(group: Sequence[int], me: int, span: Span) -> Rounds:
    """Each round the second half of the blocks that I hold goes to the rank whose own is the first of that half.

    At first I hold all, in order from my own on and round the end of the vector; in the end my own alone, complete.
    """
    size = block_count = len(group)
    while block_count > 1:
        skip = (block_count + 1) // 2
        right, left = (me + skip) % size, (me - skip) % size
        sends = [Send(group[right], part) for part in _joined(span, size, right, block_count - skip)]
        yield (*sends, *(Reduce(group[left], part) for part in _joined(span, size, me, block_count - skip)))
        block_count = skip
    return block(span, size, me)


def _joined(span: Span, size: int, first: int, count: int) -> list[Span]:
    """So many blocks from the first on as one span, or as two where they go round the end."""
    end = first + count
    runs = range(first, min(end, size)), range(max(0, end - size))
    return [Span(block(span, size, run[0]).lo, block(span, size, run[-1]).hi) for run in runs if run]


def circulant_cost(size: int, n: float) -> Cost:
    """An all-reduce's: both lower bounds of data at once, in twice the fewest rounds.

    Each round somebody's blocks go round the end, as two messages; but not where a single one is sent, of two or three.
    """
    share = n * (size - 1) / size
    rounds = len(bits(size))
    in_two = len(bits(-(-size // 3)))
    return Cost(messages=2 * (rounds + in_two), sent=2 * share, added=share)


def circulant_stages(size: int) -> list[Stage]:
    """An all-reduce's: the longest messages travel farthest."""
    stages, block_count = [], size
    while block_count > 1:
        skip = (block_count + 1) // 2
        stages.append(
            Stage(2, 4 if block_count - skip > 1 else 2, 2 * (block_count - skip) / size, skip, min(skip, size - skip))
        )
        block_count = skip
    return stages
