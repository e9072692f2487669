"""Where the elements of each collective lie in a rank's arrays."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise, repeat

from hpcdl.arrays.host import HALVES, ITEMSIZES
from hpcdl.collectives import Nodes, Span
from hpcdl.collectives.catalogue import SCANS
from hpcdl.collectives.radix import RADIX, RadixSchedule
from hpcdl.runtime.compile.radix import Placement, Prefix
from hpcdl.runtime.compile.script import FIRST_EXTRA_BUFFER, NOT_WIDENED, OUT, Piece, Region, Vectors, X
from hpcdl.runtime.compile.signature import Signature
from hpcdl.tuning import short

_ROOTED = ("gather", "scatter", "gatherv", "scatterv")
_WHOLE_X = {itemsize: Region(X, 0, itemsize) for itemsize in ITEMSIZES.values()}


def regions_of(call: Signature, n: int, rank: int, size: int) -> tuple[Region, Region]:
    """Return the regions of this rank's input and output, for a vector of n elements. In place they are the same.

    An all-gather's input and a reduce-scatter's output hold only this rank's share, so their origin is shifted.
    """
    itemsize = ITEMSIZES[call.dtype]
    source = _WHOLE_X[itemsize]
    if call.out is None:
        return source, source
    if call.collective == "allgather":
        source = Region(X, -call.share(n, rank, size).lo * itemsize, itemsize)
    origin = -call.share(n, rank, size).lo * itemsize if call.collective == "reduce_scatter" else 0
    return source, Region(OUT, origin, itemsize)


def vectors_of(call: Signature, n: int, rank: int, size: int) -> Vectors:
    """Return the regions of this rank's input and output, and the span of sums that the output has room for."""
    # In an exclusive scan rank r computes the sum over ranks 0 to r for rank r+1, and receives its own result from r-1.
    keeps_result = call.collective != "exscan" and (call.collective != "reduce" or rank == call.root)
    target_span = Span(0, n if keeps_result else 0)
    if call.collective == "reduce_scatter" and call.out is not None:
        target_span = call.share(n, rank, size)
    return Vectors(n, *regions_of(call, n, rank, size), target_span)


def scan_term_count(call: Signature, rank: int) -> int:
    """Return how many ranks, from the first, contribute to this rank's result of a scan."""
    return rank + (call.collective == "scan")


def divisor_of(call: Signature, rank: int, size: int) -> int:
    """Return what this rank divides its finished sums by: the number of their terms for a mean, and else 1.

    In a scan, rank r finishes the sum over the ranks 0 to r; in an exclusive scan it passes that on to the next rank.
    """
    if call.op != "mean":
        return 1
    return rank + 1 if call.collective in SCANS else size


def pieces_by_peer(call: Signature, n: int, rank: int, size: int) -> tuple[dict[int, Piece], dict[int, Piece]]:
    """Return, by peer, the pieces that this rank sends and those it receives in a gather, scatter or all-to-all."""
    if call.collective in _ROOTED and rank != call.root:
        length = n if call.counts is None else call.counts[rank]
        if call.collective.startswith("gather"):
            return {call.root: ((X, 0, NOT_WIDENED), length)}, {}
        return {}, {call.root: ((OUT, 0, NOT_WIDENED), length)}
    sent, received, _ = pieces_of(call, n, rank, size)
    if call.collective in _ROOTED:  # in one direction the root has only its own piece
        gathers = call.collective.startswith("gather")
        if gathers:
            return {rank: sent[rank]}, dict(enumerate(received))
        return dict(enumerate(sent)), {rank: received[rank]}
    return dict(enumerate(sent)), dict(enumerate(received))


def pieces_of(call: Signature, n: int, rank: int, size: int) -> tuple[list[Piece], list[Piece], int]:
    """Return the pieces that this rank sends to each rank, those it receives, and the longest between any two ranks."""
    itemsize = ITEMSIZES[call.dtype]

    def consecutive(buffer: int, lengths: Sequence[int]) -> list[Piece]:
        """Return pieces of these lengths that lie one after the other from the start of a buffer."""
        starts = accumulate(map(itemsize.__mul__, lengths), initial=0)
        return [*zip(zip(repeat(buffer), starts, repeat(NOT_WIDENED)), lengths, strict=False)]

    if call.collective == "allgatherv":
        lengths = [span.size for span in call.shares(n, size)]
        return [((X, 0, NOT_WIDENED), lengths[rank])] * size, consecutive(OUT, lengths), max(lengths)
    if call.collective == "alltoallv":
        sent, received, longest, listed = call.counts
        if listed:
            pieces = [
                ((FIRST_EXTRA_BUFFER + number, 0, NOT_WIDENED), length) for number, length in enumerate(sent + received)
            ]
            return pieces[:size], pieces[size:], longest
    elif call.collective == "alltoall":
        longest = n // size
        sent = received = [longest] * size
    else:
        lengths = call.counts or [n] * size
        longest = max(lengths)
        with_root = [lengths[rank] * (peer == call.root) for peer in range(size)]
        as_root = lengths if rank == call.root else [0] * size
        sent, received = (with_root, as_root) if call.collective.startswith("gather") else (as_root, with_root)
    return consecutive(X, sent), consecutive(OUT, received), longest


def _as_global_vector(call: Signature, n: int, size: int) -> tuple[str, int, int]:
    """Express a call as a collective on one global vector that spans all ranks' data.

    Return that collective's name, the vector's length, and the length of the largest part of one rank. Unequal pieces
    of an all-to-all are padded to the longest, as only their sender and receiver know their lengths.
    """
    if call.collective in ("alltoall", "alltoallv"):
        row = n if call.collective == "alltoall" else size * call.counts.longest
        return "alltoall", size * row, row
    if edges := call.edges:
        return call.collective.removesuffix("v"), n, max([hi - lo for lo, hi in pairwise(edges)])
    if call.collective in ("gather", "scatter"):
        return call.collective, size * n, n
    return call.collective, n, -(-n // size)


def is_short(call: Signature, n: int, node_sizes: tuple[int, ...]) -> bool:
    """Return whether the call's data fits into the messages of the check."""
    (collective, length, part_length) = _as_global_vector(call, n, sum(node_sizes))
    itemsize = ITEMSIZES[call.dtype]
    return short.is_short(
        collective, node_sizes, length * itemsize, part_length * itemsize, halves=call.dtype in HALVES
    )


def as_radix(call: Signature, n: int, rank: int, nodes: Nodes) -> tuple[RadixSchedule, Placement]:
    """Return the call's `radix` schedule, and where the spans of its global vector lie in this rank's arrays.

    An all-to-all has a row of that vector for each rank, and a scan becomes an all-gather and a local sum.
    """
    size = sum(map(len, nodes))
    itemsize = ITEMSIZES[call.dtype]
    collective, length, part_length = _as_global_vector(call, n, size)
    if collective in SCANS:
        collective, length = "allgather", size * n
    schedule = RadixSchedule(collective, RADIX, range(size), length, call.root, nodes, call.edges)

    def place(piece: Piece, lo: int) -> tuple[Span, Region]:
        """Return the span that a piece has in the vector, from element `lo` on, and the region that holds it."""
        (buffer, offset, _), length = piece
        return Span(lo, lo + length), Region(buffer, offset - lo * itemsize, itemsize)

    if collective == "alltoall":
        sent, received, longest = pieces_of(call, n, rank, size)
        inputs = [place(piece, rank * part_length + peer * longest) for peer, piece in enumerate(sent)]
        outputs = [place(piece, peer * part_length + rank * longest) for peer, piece in enumerate(received)]
        if call.collective == "alltoall":  # its pieces are adjacent
            inputs = [place(((X, 0, NOT_WIDENED), n), rank * n)]
        return schedule, Placement(inputs, outputs)
    if call.collective in SCANS:
        prefix = Prefix(scan_term_count(call, rank), n, regions_of(call, n, rank, size)[1])
        return schedule, Placement([place(((X, 0, NOT_WIDENED), n), rank * n)], [], prefix)
    given_spans = schedule.input_spans([rank])
    wanted_spans = schedule.output_spans([rank])
    if call.collective in (*_ROOTED, "allgatherv"):
        inputs = [place(((X, 0, NOT_WIDENED), span.size), span.lo) for span in given_spans]
        return schedule, Placement(
            inputs, [place(((OUT, 0, NOT_WIDENED), span.size), span.lo) for span in wanted_spans]
        )
    source, target = regions_of(call, n, rank, size)
    return schedule, Placement([(span, source) for span in given_spans], [(span, target) for span in wanted_spans])
