"""Scripts that carry compressed data by the messages of an all-reduce schedule, without widening it on the way."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any

from hpcdl import collectives
from hpcdl.collectives import Algorithm, Copy, Send, Span, catalogue
from hpcdl.collectives.relay import Parcel, route
from hpcdl.kernel.instructions import Operand
from hpcdl.runtime.compile.messages import post_round
from hpcdl.runtime.compile.script import NOT_WIDENED, OUT, Piece, Region, Script, X
from hpcdl.runtime.compile.signature import AUTO, Signature

UNSCHEDULED = (AUTO, *catalogue.UNSCHEDULED)
"""The algorithms that have no schedule, and so cannot relay."""


@dataclass(frozen=True)
class Relayed:
    """An `algorithm=` under which data travels as it is, along that all-reduce schedule.

    An in-place all-gather of equal shares and an all-to-all forward their pieces. An in-place all-reduce or
    reduce-scatter of 16-bit floats adds in float32, and rounds each partial sum to 16 bits before it travels on.
    """

    algorithm: str | Callable[..., Any]


def relayed(algorithm: str | Callable[..., Any]) -> Any:
    """Wrap an algorithm as `Relayed`. Names without a schedule, such as "auto" and "native", are returned unchanged."""
    return algorithm if algorithm in UNSCHEDULED else Relayed(algorithm)


def write(script: Script, call: Signature, algorithm: Algorithm, n: int, rank: int, size: int) -> None:
    """Append a rank's part in a collective of n compressed elements, along the messages of an all-reduce schedule."""
    if call.collective in ("allreduce", "reduce_scatter"):
        assert call.op == "sum" and call.out is None
        _write_reduction(script, call.collective, algorithm, n, rank, size)
    else:
        assert n % size == 0 and (call.collective, call.out is None) in (("allgather", True), ("alltoall", False))
        _write_forwarding(script, algorithm, n // size, rank, size, to_all=call.collective == "allgather")


def _write_reduction(script: Script, collective: str, algorithm: Algorithm, n: int, rank: int, size: int) -> None:
    """Append a reduction in place whose partial sums stay in 16 bits: each round's terms are added and rounded once."""
    reducing, _, distributing = collectives.program(collective, algorithm, range(size), rank, Span(0, n))
    x = Region(X, 0, script.itemsize)
    arriving = [[step for step in steps if not isinstance(step, Send)] for steps in reducing]
    inbox = script.reserve(max((sum(step.span.size for step in steps) for steps in arriving), default=0))

    def pieces_of_x(steps: Sequence[collectives.Step], kind: type) -> list[tuple[int, Piece]]:
        """Return the peer and the piece of x for each step of this kind."""
        return [(step.peer, (x.operand(step.span.lo), step.span.size)) for step in steps if isinstance(step, kind)]

    for steps, receives in zip(reducing, arriving, strict=True):
        received, inbox_length = [], 0
        for step in receives:
            received.append((step.peer, (inbox.operand(inbox_length), step.span.size)))
            inbox_length += step.span.size
        script.wait(post_round(script, pieces_of_x(steps, Send), received))
        # The terms of one span are added in one move, and so rounded once.
        arrivals = zip(receives, (place for _, (place, _) in received), strict=True)
        for (kind, span), group in groupby(arrivals, lambda arrival: (type(arrival[0]), arrival[0].span)):
            local = x.operand(span.lo)
            remote = [place for _, place in group]
            script.move(local, (remote[-1],) if kind is Copy else (local, *remote), span.size)
    for steps in distributing:
        script.wait(post_round(script, pieces_of_x(steps, Send), pieces_of_x(steps, Copy)))


def _write_forwarding(script: Script, algorithm: Algorithm, length: int, rank: int, size: int, *, to_all: bool) -> None:
    """Append an all-gather (`to_all`) or all-to-all whose pieces are forwarded along an all-reduce's messages.

    A parcel is one rank's piece of `length` elements. Those of one message are copied to scratch unless adjacent.
    """
    nbytes = length * script.itemsize
    source_region = Region(X, 0, nbytes)
    result = Region(X if to_all else OUT, 0, nbytes)
    current = {Parcel(rank, target): source_region.operand(target) for target in ([rank] if to_all else range(size))}
    final = {Parcel(source, source if to_all else rank): result.operand(source) for source in range(size)}

    def consecutive(first: Operand, count: int) -> list[Operand]:
        """Return the places of `count` parcels that lie one after the other from `first` on."""
        return [(first[0], first[1] + number * nbytes, NOT_WIDENED) for number in range(count)]

    for hops in route(algorithm, size, rank, to_all=to_all):
        sent = list[tuple[int, Piece]]()
        received = list[tuple[int, Piece]]()
        for sends, peer, parcels in hops:
            places = [*map((current if sends else final).get, parcels)]
            if (first := places[0]) is None or places != consecutive(first, len(parcels)):
                first = script.reserve(len(parcels) * length).operand(0)
            for parcel, place in zip(parcels, consecutive(first, len(parcels)), strict=True):
                if sends:
                    script.move(place, (current[parcel],), length)
                else:
                    current[parcel] = place
            (sent if sends else received).append((peer, (first, len(parcels) * length)))
        script.wait(post_round(script, sent, received))
    for parcel, place in final.items():
        script.move(place, (current[parcel],), length)
