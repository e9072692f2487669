"""Binary blocks all-reduce: halving/doubling for any number of ranks, without leaving any of them idle.

The ranks are split into blocks whose sizes are powers of two: 600 = 512 + 64 + 16 + 8.
Source: Thakur, Rabenseifner and Gropp, IJHPCA 19 (2005), section 4.5; used by Goyal et al., arXiv 1706.02677.

This file says who sends what to whom. `hpcdl/runtime/reference.py` turns that into Isend and Irecv, in 30 lines.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from ..schedule import Reduce, Rounds, Send, Span, power_of_two
from ..timing.cost import Cost, Stage
from .halving import halved, halving, halving_cost, halving_stages


def blocks_of(size: int) -> list[range]:
    """Split `size` indices into ranges of 2**k, largest first: 12 gives range(0, 8) and range(8, 12)."""
    blocks, start = [], 0
    while start < size:
        length = power_of_two(size - start)
        blocks.append(range(start, start + length))
        start += length
    return blocks


def binary_blocks(group: Sequence[int], me: int, span: Span) -> Rounds:
    """Yield this rank's rounds of a binary-blocks reduce-scatter, and return the span that it has fully reduced.

    Each block of ranks runs `halving`. Then, starting with the smallest, each block scatters its partial sums to the
    next larger one, so that the largest block ends with the result and the others with empty spans.

    Member m of a block of b ranks sends to members m, m + b, m + 2 b, ... of the larger block. These hold exactly the
    pieces of its span, because their indices have the same low bits and so their first halvings were the same.
    """
    blocks = blocks_of(len(group))
    block_index = next(number for number, block in enumerate(blocks) if me in block)
    block = blocks[block_index]
    larger = blocks[block_index - 1 : block_index]
    smaller = blocks[block_index + 1 : block_index + 2]
    member = me - block.start
    span = yield from halving(group[block.start : block.stop], member, span)
    for small in smaller:
        yield (Reduce(group[small.start + member % len(small)], span),)
    for large in larger:
        partners = range(member, len(large), len(block))
        ratio = len(partners)
        yield tuple(
            Send(group[large.start + partner], halved(span, branch, ratio)) for branch, partner in enumerate(partners)
        )
        span = Span(span.lo, span.lo)
    return span


def binary_blocks_cost(size: int, n: float) -> Cost:
    """Return the critical-path cost of an all-reduce of `n` bytes: from the smallest block to the largest and back.

    A smaller block sends its pieces one at a time. With three or more blocks the result is an upper bound, because a
    rank that receives its piece early continues without waiting for the others.
    """
    lengths = [len(block) for block in reversed(blocks_of(size))]
    messages, sent, added = halving_cost(lengths[0], n)
    for small, large in pairwise(lengths):
        block_cost = halving_cost(large, n)
        messages = max(messages, block_cost.messages) + 2 * large // small
        sent = max(sent, block_cost.sent) + 2 * n / small
        added = n
    return Cost(messages, sent, added)


def binary_blocks_stages(size: int) -> list[Stage]:
    """Return the traffic pattern for the network model: the largest block's halving, and the sends between blocks."""
    lengths = [len(block) for block in blocks_of(size)]
    dealing = [Stage(2, 2 * large // small, 2 / small, large, small) for large, small in pairwise(lengths)]
    return [*halving_stages(lengths[0]), *dealing]
