"""What a call must leave in each rank's result, worked out from the collective's definition and not by the compiler."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

from hpcdl.arrays.vector import widens
from hpcdl.collectives import Algorithm, Schedule, Span, overlap
from hpcdl.collectives.algorithm_spec import Writer
from hpcdl.collectives.catalogue import SCANS
from hpcdl.collectives.order import reordered
from hpcdl.collectives.radix import RADIX, RadixSchedule
from hpcdl.collectives.verifier import piece_edges, play_programs
from hpcdl.runtime.compile.compiler import Code
from hpcdl.runtime.compile.signature import Signature
from hpcdl.runtime.proof.symbols import Algebra, Expression, members


class Promised(NamedTuple):
    """The elements `span` of a rank's result are the value of the inputs' elements from `first` on."""

    span: Span
    value: Expression
    first: int


def promises(codes: Sequence[Code], algebra: Algebra) -> list[list[Promised] | None]:
    """Return the symbolic values that each rank's result must hold, range by range; None where there is no result."""
    calls = [code.call for code in codes]
    if calls[0].op is None:
        return [_expected_copies(calls, rank, algebra) for rank in range(len(calls))]
    sums = _expected_sums(codes[0], algebra)
    size = len(calls)
    by_rank = list[list[Promised] | None]()
    for rank, call in enumerate(calls):
        if (call.collective == "reduce" and rank != call.root) or (call.collective, rank) == ("exscan", 0):
            by_rank.append(None)
            continue
        output_span = call.share(codes[0].n, rank, size) if call.collective == "reduce_scatter" else Span(0, codes[0].n)
        start = 0 if call.out is None else output_span.lo
        promised = []
        for span, total in sums[rank]:
            if (part := overlap(span, output_span)).size:
                value = algebra.divide(total, total.ranks.bit_count()) if call.op == "mean" else total
                value = algebra.round(value) if widens(call.dtype, call.op) else value
                promised.append(Promised(Span(part.lo - start, part.hi - start), value, part.lo))
        by_rank.append(promised)
    return by_rank


def _expected_copies(calls: Sequence[Signature], rank: int, algebra: Algebra) -> list[Promised] | None:
    """Return the expected contents of a rank's result in a collective that only moves data; None if it gets none."""
    call = calls[rank]
    size = len(calls)
    # The result is made of pieces, each given as its source rank, its first element there, and its length.
    if call.collective == "broadcast":
        pieces = [(call.root, 0, call.shape[0])]
    elif call.collective == "allgather":
        shares = call.shares((call.out or call.shape)[0], size)
        pieces = [(peer, 0 if call.out else share.lo, share.size) for peer, share in enumerate(shares)]
    elif call.collective in ("gather", "gatherv", "allgatherv"):
        if call.out is None:
            return None
        pieces = [(peer, 0, peer_call.shape[0]) for peer, peer_call in enumerate(calls)]
    elif call.collective in ("scatter", "scatterv"):
        lengths = [(peer_call.out or peer_call.shape)[0] for peer_call in calls]
        pieces = [(call.root, sum(lengths[:rank]), lengths[rank])]
    else:
        sent = [
            peer_call.counts.sent if peer_call.counts else [peer_call.shape[0] // size] * size for peer_call in calls
        ]
        pieces = [(peer, sum(lengths[:rank]), lengths[rank]) for peer, lengths in enumerate(sent)]
    edges = pairwise(accumulate((length for _, _, length in pieces), initial=0))
    return [
        Promised(Span(*span), algebra.input(peer), first)
        for span, (peer, first, length) in zip(edges, pieces, strict=True)
        if length
    ]


def _expected_sums(code: Code, algebra: Algebra) -> list[list[tuple[Span, Expression]]]:
    """Return the symbolic sums that each rank of a reduction must end up with, for each range of the vector.

    The order of the additions matters, as it decides the rounding. It is that of the algorithm's messages, except that
    sums in shared memory and the scans of the `radix` algorithm add in rank order.
    """
    call, position, size = code.call, code.position, code.position.size
    if code.routine is not None or (code.algorithm.writer is Writer.RADIX and call.collective in SCANS):
        counts = {"scan": range(1, size + 1), "exscan": range(size)}.get(call.collective, [size] * size)
        return [[(Span(0, code.n), algebra.in_order(range(count)))] if count else [] for count in counts]
    if isinstance(code.algorithm, Algorithm):
        algorithm = reordered(code.algorithm, position.switch_order, call.collective)
        schedule = Schedule(call.collective, algorithm, range(size), code.n, call.root, position.nodes, call.edges)
    else:
        nodes = position.nodes if code.in_memory else None
        schedule = RadixSchedule(call.collective, RADIX, range(size), code.n, call.root, nodes, call.edges)
    in_memory = {sum(1 << rank for rank in node) for node in position.nodes if code.in_memory}

    def add(left: Expression, right: Expression) -> Expression:
        """Return the symbolic sum, regrouped in rank order if its terms are those of one shared-memory node."""
        total = algebra.add(left, right)
        return algebra.in_order(members(total.ranks)) if total.ranks in in_memory else total

    # One value for each piece between the ends of messages is enough, however long the vector is.
    programs = {rank: schedule.program(rank) for rank in range(size)}
    edges = piece_edges(schedule, programs, Span(0, code.n))
    spans = [Span(lo, hi) for lo, hi in pairwise(edges)]
    inputs = {rank: [algebra.input(rank)] * len(spans) for rank in range(size)}
    played = play_programs(schedule, programs, edges, inputs, add)
    return [[*zip(spans, played[rank], strict=True)] for rank in range(size)]
