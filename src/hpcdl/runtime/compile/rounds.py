"""Compile a schedule for GPUs: each round posts all its messages at once, and adds where the terms have arrived.

It gives the bits of `messages.write`. There windows and many stripes bound the scratch, each of which would empty a
GPU's pipeline; here scratch is reused as soon as a partial sum has been sent on.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from hpcdl.collectives import Algorithm, Copy, RankSchedule, Reduce, Round, Send, Span, overlap
from hpcdl.kernel.instructions import SCRATCH, Operand
from hpcdl.kernel.lines import Irecv, Isend, Post
from hpcdl.runtime.compile import groups
from hpcdl.runtime.compile.reduction import CutRound, ReductionWriter, Stripe
from hpcdl.runtime.compile.script import Piece, Region, Script, Vectors
from hpcdl.tuning.short import PIECES

STRIPE_BYTES, MAX_STRIPES = 256 << 20, 8
"""A longer vector is reduced in stripes, one after the other, so that scratch and launches are both bounded."""

SHORTEST_STRIPE_BYTES = 1 << 20
"""Below this, a stripe's launches cost more than its scratch."""

STREAMED_MESSAGES = 2
"""Over MPI, a stripe of `stream` has this many messages from each peer: one is copied while the other travels."""

ALIGNMENT = 256
"""Of scratch, in bytes. NCCL and the libraries' kernels use their widest loads on aligned addresses only."""


def write(
    script: Script,
    schedule: RankSchedule,
    algorithm: Algorithm,
    vectors: Vectors,
    rank: int,
    size: int,
    divisor: int,
    node: Collection[int],
    message_bytes: int | None = None,
    imbalance: int = 1,
    *,
    slot_stripes: int = 0,
) -> None:
    """Append a rank's schedule for a GPU: the rounds that reduce, then those that distribute the result.

    `node` holds the ranks of its node. MPI's messages are cut at `message_bytes`. Without it they are whole, and
    aligned as far as possible. A rank may receive `imbalance` times its even part, so there are as many stripes.
    For CUDA IPC there are at least `slot_stripes`, and each is distributed as soon as it is reduced.
    """
    finished, final = schedule.finished, vectors.target
    longest = message_bytes or max(1, 4 * script.itemsize * vectors.n)
    alignment = 1 if message_bytes else groups.MESSAGE_ALIGNMENT
    output_span = overlap(finished, vectors.target_span)
    writer = None
    if script.op is not None:
        if output_span.size < finished.size:
            first = finished.lo - finished.lo % alignment
            final = script.reserve(finished.hi - first, first=first)
        # These peers exchange only their own terms, which need not be widened to travel.
        input_only_peers: Collection[int] = node if algorithm.all_lanes else ()
        if algorithm.raw or size == 2:
            input_only_peers = range(size)
        input_only_peers = () if algorithm.own else input_only_peers
        writer = WholeRoundWriter(script, vectors, final, rank, divisor, input_only_peers, algorithm.ordered, alignment)
    stripes = min(MAX_STRIPES, -(-vectors.n * script.itemsize // STRIPE_BYTES))
    if message_bytes and algorithm.ordered:
        stripes = -(-vectors.n * script.itemsize // (size * STREAMED_MESSAGES * message_bytes))
    stripes = max(
        stripes, min(imbalance, MAX_STRIPES, vectors.n * script.itemsize // SHORTEST_STRIPE_BYTES), slot_stripes
    )
    block = -(-vectors.n // (size * max(1, stripes)))
    for number in range(stripes):
        if writer is not None:
            stripe = Stripe(number, stripes, block, max(1, longest // writer.itemsize))
            writer.write_stripe(schedule.reducing, finished, stripe)
            writer.release_all()
        if slot_stripes:
            stripe = Stripe(number, stripes, block, max(1, longest // script.itemsize))
            _write_handing(script, schedule.handing, final, vectors.target, stripe, alignment)
    if writer is not None:
        script.move(vectors.target.operand(output_span.lo), (final.operand(output_span.lo),), output_span.size)
    if not slot_stripes:
        whole = Stripe(0, 1, block, max(1, longest // script.itemsize))
        _write_handing(script, schedule.handing, final, vectors.target, whole, alignment)


def _write_handing(
    script: Script, handing: Iterable[Round], final: Region, target: Region, stripe: Stripe, alignment: int
) -> None:
    """Append the rounds that distribute a stripe of the result. This rank sends from `final`."""
    for steps in handing:
        script.begin_round()
        receives = [(Irecv, target, step) for step in steps if not isinstance(step, Send)]
        sends = [(Isend, final, step) for step in steps if isinstance(step, Send)]
        posted = [
            message
            for kind, region, step in (*receives, *sends)
            for piece in stripe.cut(step.span)
            for message in _post_aligned(script, kind, region, piece, step.peer, alignment)
        ]
        script.wait(posted)


def _post_aligned(
    script: Script, kind: type[Post], region: Region, piece: Span, peer: int, alignment: int
) -> list[int]:
    """Start the messages of a piece, and return their numbers.

    The few elements before the first aligned one travel separately. Both ranks cut there, as it depends only on the
    piece's place in the vector.
    """
    head = -piece.lo * region.itemsize % alignment // region.itemsize
    cut = piece.lo + (head if piece.size * region.itemsize >= groups.LEAST_ALIGNED_BYTES else 0)
    parts = Span(piece.lo, cut), Span(cut, piece.hi)
    return [script.post(kind, region.operand(part.lo), part.size, peer) for part in parts if part.size]


def write_pairwise(
    script: Script, sent: Mapping[int, Piece], received: Mapping[int, Piece], rank: int, size: int
) -> None:
    """Append the exchange of a piece with each of these ranks, as one round of whole messages."""
    if rank in sent:
        script.move(received[rank][0], (sent[rank][0],), sent[rank][1])
    script.begin_round()
    posted = []
    for kind, pieces in ((Irecv, received), (Isend, sent)):
        for peer, (place, length) in sorted(pieces.items(), key=lambda item: (item[0] - rank) % size):
            if length and peer != rank:
                posted.append(script.post(kind, place, length, peer))
    script.wait(posted)


class _Term(NamedTuple):
    """A piece that a peer sends."""

    peer: int
    messages: list[int]
    region: Region


class WholeRoundWriter(ReductionWriter[Region]):
    """Writes each reducing round with all its messages at once. The `input_only_peers` send no partial sums."""

    def __init__(
        self,
        script: Script,
        vectors: Vectors,
        final: Region,
        rank: int,
        divisor: int,
        input_only_peers: Collection[int],
        ordered: bool,
        alignment: int,
    ) -> None:
        """With `ordered`, terms are added in rank order."""
        super().__init__(script, vectors.source, final, rank, divisor)
        self._source, self._input_only_peers, self._ordered = vectors.source, input_only_peers, ordered
        self.itemsize = 4 if self._adds_in_float32 else script.itemsize
        self._alignment = alignment
        self._result_as_scratch = (
            vectors.target if vectors.target_span.size == vectors.n and not self._adds_in_float32 else None
        )
        """Where partial sums can stay without any scratch."""
        self._allocated: dict[Region, Span] = {}
        self._free: list[Span] = []
        """Bytes of the scratch."""

    def release_all(self) -> None:
        """Mark all scratch as free, for reuse by the next part of the vector."""
        self._release([*self._allocated])

    def _operand(self, storage: Region, element: int) -> Operand:
        return storage.operand(element)

    def _write_round(self, steps: CutRound) -> None:
        """Post all receives and sends, add the terms of each piece when they are there, and free unused scratch."""
        script = self._script
        script.begin_round()
        arriving = [
            (step, pieces, [self._receive(step.peer, piece) for piece in pieces])
            for step, pieces in steps
            if not isinstance(step, Send)
        ]
        leaving = [(step.peer, piece) for step, pieces in steps if isinstance(step, Send) for piece in pieces]
        sends = [message for peer, piece in leaving for message in self._send(peer, piece)]
        being_sent = {interval for _, piece in leaving for interval in self._interval_indices(piece)}
        if any(
            not being_sent.isdisjoint(self._interval_indices(piece)) for _, pieces, _ in arriving for piece in pieces
        ):
            script.wait(sends)
            sends = []
        for (kind, _), run in groupby(arriving, lambda arrival: (type(arrival[0]), arrival[0].span)):
            same_span = [*run]
            for piece, *terms in zip(same_span[0][1], *(terms for _, _, terms in same_span), strict=True):
                script.wait([message for term in terms for message in term.messages])
                if kind is Reduce:
                    self._add(piece, terms)
                else:
                    assert kind is Copy
                    self._record_use(piece, terms[-1].region, len(terms))
        script.wait(sends)
        live_regions = set(self._storage)
        self._release([region for region in self._allocated if region not in live_regions])

    def _receive(self, peer: int, piece: Span) -> _Term:
        """Append the receive of a peer's piece into scratch; as float32 if it is a partial sum of 16-bit floats."""
        region = self._allocate(piece, wide=self._adds_in_float32 and peer not in self._input_only_peers)
        return _Term(peer, _post_aligned(self._script, Irecv, region, piece, peer, self._alignment), region)

    def _send(self, peer: int, piece: Span) -> list[int]:
        """Append the send of a piece, and return the message numbers.

        It is first copied if it is scattered over several regions, or must be converted to float32 to travel.
        """
        runs = self._uniform_runs(piece)
        wide = self._adds_in_float32 and peer not in self._input_only_peers
        place = runs[0][1]
        if place is None or place.wide != wide or any(region != place for _, region, _ in runs):
            place = self._result_as_scratch or self._allocate(piece, wide=wide)
            for run, region, _ in runs:
                assert region is not None and region.wide <= wide
                self._script.move(place.operand(run.lo), (region.operand(run.lo),), run.size)
        self._record_use(piece, place, 1)
        return _post_aligned(self._script, Isend, place, piece, peer, self._alignment)

    def _add(self, piece: Span, terms: Sequence[_Term]) -> None:
        """Append the additions of the peers' data for a piece to this rank's.

        A finished sum is divided and goes to the result; in rank order that is one move of all terms. Otherwise each
        move has two operands, and a partial sum stays in the result array or in scratch, as float32 for 16-bit floats.
        """
        script, ordered = self._script, self._ordered
        for run, local, is_final in self._uniform_runs(piece, len(terms)):
            assert local is not None
            ranked_terms = [(self._rank, local), *((term.peer, term.region) for term in terms)]
            if ordered:
                ranked_terms.sort(key=lambda pair: pair[0])
            if ordered and is_final and len(ranked_terms) <= PIECES:
                operands = tuple(region.operand(run.lo) for _, region in ranked_terms)
                script.move(self._final.operand(run.lo), operands, run.size, self._divisor)
                self._record_use(run, None, len(terms))
                continue
            (_, total), *other_terms = ranked_terms
            allocated = []
            for number, (peer, term) in enumerate(other_terms, 1):
                is_last = number == len(other_terms)
                first, second = (term, total) if peer < self._rank and not ordered else (total, term)
                # A partial sum overwrites one of its terms, if that is scratch of its type.
                usable = (
                    scratch
                    for scratch in (total, term)
                    if scratch in self._allocated and scratch.wide == self._adds_in_float32
                )
                if is_last and (is_final or self._result_as_scratch):
                    total = self._final if is_final else self._result_as_scratch or total
                elif (total := next(usable, self._source)) is self._source:
                    allocated.append(total := self._allocate(run, wide=self._adds_in_float32))
                divisor = self._divisor if is_last and is_final else 1
                script.move(total.operand(run.lo), (first.operand(run.lo), second.operand(run.lo)), run.size, divisor)
            if is_final:
                self._release(allocated)
            self._record_use(run, None if is_final else total, len(terms))

    def _allocate(self, piece: Span, *, wide: bool) -> Region:
        """Return scratch for a piece, as float32 if `wide`: the shortest free range that fits, or a new one."""
        script = self._script
        itemsize = 4 if wide else self._script.itemsize
        offset = piece.lo * itemsize % self._alignment  # an element is aligned here if it is in the vector
        fitting = [span for span in self._free if span.size >= offset + piece.size * itemsize]
        if fitting:
            self._free.remove(span := min(fitting, key=lambda free: free.size))
        else:  # with room for one more element, by which the blocks of a vector differ
            lo = -(-script.scratch_bytes // ALIGNMENT) * ALIGNMENT
            span = Span(lo, lo + (piece.size + 1) * itemsize + self._alignment - 1)
            script.scratch_bytes = span.hi
        region = _ScratchRegion(SCRATCH, span.lo + offset - piece.lo * itemsize, itemsize, wide)
        self._allocated[region] = span
        return region

    def _release(self, regions: Iterable[Region]) -> None:
        """Make the scratch of these regions available again."""
        self._free += [self._allocated.pop(region) for region in regions]


class _ScratchRegion(Region):
    """A region of scratch. Two with the same origin hold different elements, so they are compared by identity."""

    __hash__ = object.__hash__

    def __eq__(self, other: object) -> bool:
        return self is other

    def __ne__(self, other: object) -> bool:
        return self is not other
