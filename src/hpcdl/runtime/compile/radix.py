"""Compile a `RadixSchedule`: its rounds inside a node become routines, and a round's spans for a peer one message.

A node's first rank, its leader, talks to the other nodes. Rank r's slot is the buffer `~r`.
Nothing is copied before it has to be. A rank keeps a list of where its elements are, as terms that are yet to be added.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from hpcdl.arrays.vector import widens
from hpcdl.collectives import Round, Send, Span, overlap
from hpcdl.collectives.radix import REDUCING, RadixSchedule, merged
from hpcdl.comm.check import MARGIN_BYTES, Cargo, Leg
from hpcdl.kernel.instructions import BARRIER, INWARD, OUTWARD, PREFETCH, SCRATCH, Instruction, Move
from hpcdl.kernel.lines import Irecv, Isend, NodeRoutine
from hpcdl.runtime.compile.messages import MESSAGE_BYTES, post_bytes
from hpcdl.runtime.compile.script import Region, Script, kernel_op
from hpcdl.tuning.short import sends_raw


class Terms(NamedTuple):
    """Elements of the schedule's vector: the sum of what lies in these regions, in this order."""

    span: Span
    terms: tuple[Region, ...]


class Prefix(NamedTuple):
    """The result of a scan, after an all-gather: the sum of the first ranks' vectors, in their order."""

    ranks: int
    n: int
    target: Region


class Placement(NamedTuple):
    """Where the elements that a rank begins with lie in its arrays, and those that it ends with. There may be gaps."""

    input_spans: Sequence[tuple[Span, Region]]
    output_spans: Sequence[tuple[Span, Region]]
    prefix: Prefix | None = None


def write(script: Script, cargo: Cargo) -> None:
    """Append a `radix` collective as separate messages, for a call whose cargo does not travel in the check."""
    if cargo.inward:
        script.in_node(cargo.inward, INWARD)
    for packing, sent, received in cargo.legs:
        script.lines += packing
        script.wait(post_bytes(script, sent, received))
    if cargo.outward:
        script.in_node(cargo.outward, OUTWARD)
    script.lines += cargo.unpacking


class CargoBuilder:
    """Builds one rank's `Cargo`. A peer's message arrives at its offset in `inboxes`, or else in new scratch."""

    def __init__(
        self,
        script: Script,
        schedule: RadixSchedule,
        rank: int,
        placement: Placement,
        inboxes: Mapping[int, int] | None,
    ) -> None:
        assert schedule.nodes is not None
        self._script, self._schedule, self._rank, self._inboxes = script, schedule, rank, inboxes
        self._node = next(node for node in schedule.nodes if rank in node)
        self._is_reduction = schedule.collective in REDUCING
        self._output_spans = placement.output_spans
        self._prefix = placement.prefix
        self._sends_float32 = (
            self._is_reduction and widens(script.dtype, script.op) and not sends_raw(tuple(map(len, schedule.nodes)))
        )
        self._divisor = schedule.size if self._is_reduction and script.op == "mean" else 1
        self._contents = [Terms(span, (region,)) for span, region in placement.input_spans if span.size]
        self._message_offsets: set[int] = set()
        """The places in the scratch that have room for a header before them."""

    def cargo(self) -> Cargo:
        """Compile the three phases: collect at the node's leader, exchange between the nodes, and distribute."""
        inward = self._inward_routine() if len(self._node) > 1 else None
        legs = [self._compile_leg(steps) for steps in self._schedule.inter_node(self._rank)]
        if len(self._node) > 1:
            return Cargo(inward, legs, self._outward_routine())
        return Cargo(None, legs, None, self._result_moves(self._divisor))

    def write_unpacked(self) -> None:
        """Append a schedule of one round between single ranks, whose messages go from array to array.

        Only terms pass through the scratch, and they are added in the order of `cargo`.
        """
        (steps,), script = self._schedule.inter_node(self._rank), self._script
        sent, arrivals = [], {}
        for step in steps:
            peer, span = step
            if isinstance(step, Send):
                (entry,) = self._contents_within(span)
                sent.append((peer, (entry.terms[0].operand(span.lo), span.size)))
            elif self._is_reduction:
                arrivals[peer] = [(span, script.reserve(span.size, first=span.lo))]
            else:
                arrivals[peer] = [
                    (span, region) for output_span, region in self._output_spans if overlap(output_span, span).size
                ]
        received = [(peer, (region.operand(span.lo), span.size)) for peer, ((span, region),) in arrivals.items()]
        script.begin_round()
        script.post_all(Isend, sent, MESSAGE_BYTES)  # first, so that the rest is done while they travel
        script.post_all(Irecv, received, MESSAGE_BYTES)
        self._record_arrivals(arrivals)
        moves = self._result_moves(self._divisor)
        if not self._is_reduction:  # the rank's own piece is copied meanwhile
            script.lines += moves
        script.wait(range(script.messages))
        if self._is_reduction:
            script.lines += moves

    def _inward_routine(self) -> NodeRoutine:
        """Return the routine by which a node's ranks pass their data through their slots into the leader's scratch."""
        steps = self._schedule.inward(self._rank)
        if self._rank != self._node[0]:
            places = self._pack_layout([step.span for step in steps], ~self._node.index(self._rank), 0, wide=False)
            return self._routine([*self._moves_into(places), BARRIER])
        slots = {
            peer: self._pack_layout(spans, ~self._node.index(peer), 0, wide=False)
            for peer, spans in _spans_by_peer(steps).items()
        }
        # The slots can be read only until the next barrier.
        local_contents = self._contents
        if not self._is_reduction:
            self._contents = []
        self._record_arrivals(slots)
        moves = self._sum_into_scratch(merged(entry.span for entry in self._contents))
        if not self._is_reduction:
            self._contents = sorted(self._contents + local_contents)
        return self._routine([BARRIER, *moves])

    def _compile_leg(self, steps: Round) -> Leg:
        """Compile one round between nodes: return the copies that pack its messages, and each peer's scratch ranges.

        All data for one peer forms one message, and peers that get the same data share one send buffer.
        """
        moves: list[Move] = []
        # A device adds term by term into the target, which must then not be a later term.
        needs_separate_target = self._is_reduction and self._inboxes is None and self._schedule.size > 2
        if needs_separate_target or any(len(entry.terms) > 1 for entry in self._contents):
            moves += self._sum_into_scratch([entry.span for entry in self._contents])
        messages: dict[tuple[Span, ...], Span] = {}
        sent = {}
        received = {}
        arrivals = {}
        for peer, spans in _spans_by_peer(step for step in steps if isinstance(step, Send)).items():
            if (key := tuple(spans)) not in messages:
                if (lo := self._sendable_offset(spans)) is None:
                    lo = self._reserve_message(spans)
                    moves += self._moves_into(self._pack_layout(spans, SCRATCH, lo, wide=self._sends_float32))
                messages[key] = Span(lo, lo + self._message_bytes(spans))
            sent[peer] = messages[key]
        for peer, spans in _spans_by_peer(step for step in steps if not isinstance(step, Send)).items():
            lo = self._reserve_message(spans) if self._inboxes is None else self._inboxes[peer]
            received[peer] = Span(lo, lo + self._message_bytes(spans))
            arrivals[peer] = self._pack_layout(spans, SCRATCH, lo, wide=self._sends_float32)
        self._record_arrivals(arrivals)
        return Leg(moves, sent, received)

    def _outward_routine(self) -> NodeRoutine:
        """Return the routine by which the leader's result reaches the arrays of its node's ranks, through its slot."""
        places = self._pack_layout(self._schedule.output_spans(self._node[1:]), ~0, 0, wide=False)
        is_leader, divisor = self._rank == self._node[0], self._divisor
        publishing = self._moves_into(places, divisor) if is_leader else []
        if not is_leader or [span for span, _ in places] == [span for span, _ in self._output_spans]:
            self._contents = [Terms(span, (region,)) for span, region in places]
            divisor = 1
        return self._routine([*publishing, BARRIER, *self._result_moves(divisor)])

    def _result_moves(self, divisor: int) -> list[Move]:
        """Return the moves that write the caller's output, divided by `divisor`; for a scan, the sum of its prefix."""
        if self._prefix is None:
            return self._moves_into(self._output_spans, divisor)
        term_count, n, target = self._prefix
        if not term_count * n:
            return []
        # A device adds term by term into the target, which must then not be a later term.
        moves = (
            self._sum_into_scratch([Span(0, term_count * n)]) if self._inboxes is None and len(self._node) == 1 else []
        )
        spans = (Span(lo, lo + n) for lo in range(0, term_count * n, n))
        terms = tuple(entry.terms[0].operand(span.lo) for span in spans for entry in self._contents_within(span))
        return [*moves, Move(target.operand(0), terms, n, term_count if self._script.op == "mean" else 1)]

    def _record_arrivals(self, arrivals: Mapping[int, list[tuple[Span, Region]]]) -> None:
        """Record where the peers' data has arrived: as new spans or, in a reduction, as terms yet to be added."""
        if not self._is_reduction:
            self._contents = sorted(
                self._contents + [Terms(span, (region,)) for arrived in arrivals.values() for span, region in arrived]
            )
            return
        terms: dict[Span, dict[int, Region]] = defaultdict(dict)
        for peer, places in arrivals.items():
            for span, region in places:
                terms[span][peer] = region
        for span, regions in terms.items():
            (entry,) = self._contents_within(span)
            (regions[self._rank],) = entry.terms
        self._contents = [
            Terms(span, tuple(by_rank[rank] for rank in sorted(by_rank))) for span, by_rank in terms.items()
        ]

    def _sum_into_scratch(self, spans: Sequence[Span]) -> list[Move]:
        """Return moves that pack the spans into new scratch, adding pending terms. The rank then holds only those."""
        places = self._pack_layout(spans, SCRATCH, self._reserve_message(spans), wide=self._sends_float32)
        moves = self._moves_into(places)
        self._contents = [Terms(span, (region,)) for span, region in places]
        return moves

    def _sendable_offset(self, spans: Sequence[Span]) -> int | None:
        """Return the scratch offset at which these spans already lie as one message, or None if they must be copied."""
        entries = [*self._contents_within(spans[0])] if len(spans) == 1 else []
        if len(entries) != 1 or entries[0].span != spans[0]:
            return None
        buffer, lo, _ = entries[0].terms[0].operand(spans[0].lo)
        return lo if buffer == SCRATCH and lo in self._message_offsets else None

    def _moves_into(self, places: Iterable[tuple[Span, Region]], divisor: int = 1) -> list[Move]:
        """Return the moves that write this rank's data for each span to its region, adding up pending terms."""
        moves = [
            Move(
                region.operand(piece.lo), tuple(term.operand(piece.lo) for term in terms), piece.size, divisor, PREFETCH
            )
            for span, region in places
            for piece, terms in self._contents_within(span)
        ]
        return [move for move in moves if move.sources != (move.target,) or divisor != 1]

    def _contents_within(self, span: Span) -> Iterator[Terms]:
        """Yield the parts of a span for which this rank has data, each with the regions whose sum is its value."""
        for index in range(bisect_right(self._contents, span.lo, key=lambda entry: entry.span.hi), len(self._contents)):
            if not (piece := overlap(self._contents[index].span, span)).size:
                return
            yield Terms(piece, self._contents[index].terms)

    def _pack_layout(self, spans: Iterable[Span], buffer: int, lo: int, *, wide: bool) -> list[tuple[Span, Region]]:
        """Lay the spans out one after the other from byte `lo` of a buffer, and return each with its region."""
        itemsize = 4 if wide else self._script.itemsize
        places = []
        for span in spans:
            places.append((span, Region(buffer, lo - span.lo * itemsize, itemsize, wide)))
            lo += span.size * itemsize
        return places

    def _message_bytes(self, spans: Iterable[Span]) -> int:
        """Return the bytes of a message with these spans. Partial sums of 16-bit floats may travel as float32."""
        return sum(span.size for span in spans) * (4 if self._sends_float32 else self._script.itemsize)

    def _reserve_message(self, spans: Sequence[Span]) -> int:
        """Take scratch for a message with these spans and its header, and return the first byte of its data."""
        self._script.scratch_bytes += MARGIN_BYTES
        lo = self._script.reserve(sum(span.size for span in spans), wide=self._sends_float32).origin
        self._message_offsets.add(lo)
        return lo

    def _routine(self, instructions: Sequence[Instruction]) -> NodeRoutine:
        """Wrap instructions as a routine that runs them once, without cutting the data into chunks."""
        longest = max((instruction.length for instruction in instructions if type(instruction) is Move), default=1)
        return NodeRoutine(instructions, self._script.dtype, kernel_op(self._script.op), longest, 1)


def _spans_by_peer(steps: Iterable[tuple[int, Span]]) -> dict[int, list[Span]]:
    spans = defaultdict(list)
    for peer, span in steps:
        spans[peer].append(span)
    return spans
