"""Algorithms as users write them, right and wrong. Commands take them as `named("trivance")`."""

from functools import partial

from hpcdl.collectives import Reduce, Send, Span, cut


def named(function):
    return f"{__file__}:{function}"


def star(group, me, span):
    if me == 0:
        yield [Reduce(peer, span) for peer in group[1:]]
        return span
    yield Send(group[0], span)
    return Span(0, 0)


def chain(group, me, span, chunks, missing=0):
    """Each chunk travels from the last rank to the first. The loop ends `missing` rounds early."""
    pieces, last = cut(span, chunks), len(group) - 1
    for tick in range(last + chunks - 1 - missing):
        mine, steps = tick - (last - me), []
        if me > 0 and 0 <= mine < chunks:
            steps.append(Send(group[me - 1], pieces[mine]))
        if me < last and 0 <= mine + 1 < chunks:
            steps.append(Reduce(group[me + 1], pieces[mine + 1]))
        yield steps
    return span if me == 0 else Span(0, 0)


by_count = partial(chain, chunks=16)
one_chunk_short = partial(chain, chunks=16, missing=1)


def by_length(group, me, span):
    """The chain in segments of 1,024 elements, which are the 16 chunks of `by_count` at 64 KiB of float32."""
    return (yield from chain(group, me, span, max(1, -(-span.size // 1024))))


def forgets_the_rest(group, me, span):
    """A star that is right at every length below 65,536, and at the multiples of that."""
    summed = span if span.size < 65536 else Span(span.lo, span.hi - span.size % 65536)
    yield from star(group, me, summed)
    return span if me == 0 else Span(0, 0)


def trivance(group, me, span):
    """Latency-optimal Trivance, for 3**k ranks, which add in different orders."""
    distance = 1
    while distance < len(group):
        left, right = group[(me - distance) % len(group)], group[(me + distance) % len(group)]
        yield Send(left, span), Send(right, span), Reduce(left, span), Reduce(right, span)
        distance *= 3
    return span


def two_ports(group, me, span):
    """A star for each half of the vector."""
    first, second = cut(span, 2)
    return (yield from star(group, me, first)), (yield from star(group, me, second))
