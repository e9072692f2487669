"""Reducing rounds with little scratch: segments arrive in a window of a few slots, and each is added on arrival.

Partial sums of 16-bit floats are kept, and travel, in float32. To bound their scratch, the rounds run for one stripe of
the vector after the other. Each element still takes the same route, so the bits do not depend on the stripes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from hpcdl.collectives import Algorithm, Copy, RankSchedule, Reduce, Send, Span
from hpcdl.kernel.instructions import Operand
from hpcdl.kernel.lines import Irecv, Isend
from hpcdl.runtime.compile.reduction import CutRound, ReductionWriter, Stripe
from hpcdl.runtime.compile.script import Region, Script, Vectors

WINDOW = 2
"""The segments in flight from each peer: while one is added, and is still in the cache, the next arrives. A window of 4
gains nothing."""

SOURCE, PARTIAL = range(2)
"""Where the newest value of some elements is: still in the caller's input, or among the partial sums."""


class WindowedWriter(ReductionWriter[int]):
    """Writes the reducing rounds for MPI's messages, in segments of `segment_bytes` but at most `longest_bytes`."""

    def __init__(
        self,
        script: Script,
        algorithm: Algorithm,
        vectors: Vectors,
        final: Region,
        rank: int,
        size: int,
        divisor: int,
        segment_bytes: int,
        longest_bytes: int,
    ) -> None:
        """Choose the segment length, the window, the stripes, and where partial sums are kept."""
        super().__init__(script, SOURCE, final, rank, divisor)
        self._source = vectors.source
        self._n = vectors.n
        self._is_user_defined = algorithm.own
        is_two_ranks = size == 2 and not algorithm.own  # one addition, so there are no partial sums
        # Partial sums of 16-bit floats travel as float32. A `raw` algorithm sends none, unless its inputs are already
        # sums over a node.
        self._sends_float32 = self._adds_in_float32 and (vectors.summed or not (algorithm.raw or is_two_ranks))
        sent_itemsize = 4 if self._sends_float32 else script.itemsize
        self._segment = max(1, min(segment_bytes, longest_bytes) // sent_itemsize)
        # The receives in flight per peer: more of them if the limit has shortened the segments.
        self._window = WINDOW * min(16, max(1, segment_bytes // longest_bytes))
        self._block = max(1, vectors.n)
        self._stripes = 1
        self._partial_sums: Region | None = None
        # Keep partial sums in the input if it is an intermediate sum, or in the output if that has their type and holds
        # the whole vector. Otherwise they go to scratch.
        if vectors.summed:
            self._partial_sums = vectors.source
        elif not self._adds_in_float32 and vectors.target_span.size == vectors.n:
            self._partial_sums = vectors.target
        elif self._adds_in_float32 and not is_two_ranks:
            # Bound the float32 scratch to about one block per rank, a block being what one peer has in flight.
            block = WINDOW * max(1, segment_bytes // 4)
            if vectors.n > size * block:
                self._block = block
                self._stripes = -(-vectors.n // (size * block))
        self._receive_slots: dict[Operand, None] = {}
        """Slots of scratch, for one segment each."""

    def write(self, schedule: RankSchedule) -> None:
        """Append the reducing rounds of the schedule, once for each stripe."""
        received_lengths = [step.span.size for steps in schedule.reducing for step in steps if isinstance(step, Reduce)]
        self._slot_length = min(self._segment, max(received_lengths, default=0))  # elements per receive buffer
        for number in range(self._stripes):
            stripe = Stripe(number, self._stripes, self._block, self._segment)
            self.write_stripe(schedule.reducing, schedule.finished, stripe)

    def _write_round(self, steps: CutRound) -> None:
        """Append one round: a window of receives from each peer, all sends, then the waits and additions.

        Each addition frees a slot for the next receive. Those that would overwrite data being sent are deferred.
        """
        script = self._script
        sends = [(step.peer, piece) for step, pieces in steps if isinstance(step, Send) for piece in pieces]
        being_sent = {interval for _, piece in sends for interval in self._interval_indices(piece)}
        # The additions after a deferred one are deferred too, to keep their order.
        receives = []
        is_deferred = False
        for step, pieces in steps:
            if not isinstance(step, Send):
                is_deferred = is_deferred or any(
                    not being_sent.isdisjoint(self._interval_indices(piece)) for piece in pieces
                )
                receives += [(step, piece, is_deferred) for piece in pieces]
        # Holding receives back blocks the sender meanwhile. That cannot deadlock the built-in algorithms, but could a
        # user's with several peers, so all its receives are posted at once (`unwindowed`). So are those from a peer
        # with a deferred addition, whose slot is not freed, or with a `Copy`, as MPI matches receives in posting order.
        peers = {step.peer for step, _, _ in receives}
        unwindowed = {step.peer for step, _, is_deferred in receives if is_deferred or isinstance(step, Copy)}
        unwindowed = peers if self._is_user_defined and len(peers) > 1 else unwindowed
        posted: dict[int, deque[tuple[int, Operand]]] = {peer: deque() for peer in peers}
        unposted: dict[int, deque[Span]] = {peer: deque() for peer in peers}
        other_messages = []
        slots = self._free_slots()

        def receive(peer: int, piece: Span, slot: Operand) -> None:
            """Append the Irecv of a peer's segment into a slot, and queue it for its addition."""
            if script.lookahead:  # rounds overlap: move the slot to the end, so that the next round reuses it last
                self._receive_slots[slot] = self._receive_slots.pop(slot)
            posted[peer].append((script.post(Irecv, slot, piece.size, peer), slot))

        script.begin_round()
        for step, piece, _ in receives:
            if isinstance(step, Copy):
                other_messages.append(script.post(Irecv, self._operand(PARTIAL, piece.lo), piece.size, step.peer))
                self._record_use(piece, PARTIAL)
            elif step.peer in unwindowed or len(posted[step.peer]) < self._window:
                receive(step.peer, piece, next(slots))
            else:
                unposted[step.peer].append(piece)
        other_messages += [
            script.post(Isend, self._contiguous_source(piece), piece.size, peer) for peer, piece in sends
        ]
        deferred = []
        # Windowed segments are added first: only they can keep a peer waiting.
        for step, piece, is_deferred in receives:
            if isinstance(step, Reduce):
                message, slot = posted[step.peer].popleft()
                script.wait((message,))
                if is_deferred:
                    deferred.append((step.peer, piece, slot))
                    continue
                self._add(step.peer, piece, slot)
                if unposted[step.peer]:
                    receive(step.peer, unposted[step.peer].popleft(), slot)
        script.wait(other_messages)
        for peer, piece, slot in deferred:
            self._add(peer, piece, slot)

    def _contiguous_source(self, piece: Span) -> Operand:
        """Return the operand from which a piece can be sent as one message.

        That is the input if the whole piece is unchanged and needs no widening. Otherwise append copies that complete
        the piece among the partial sums.
        """
        runs = self._uniform_runs(piece)
        sends_source = self._source.wide == self._sends_float32 and all(storage == SOURCE for _, storage, _ in runs)
        destination = SOURCE if sends_source else PARTIAL
        for (lo, hi), storage, _ in runs:
            if storage != destination:
                self._script.move(self._operand(destination, lo), (self._operand(storage, lo),), hi - lo)
        self._record_use(piece, destination)
        return self._operand(destination, piece.lo)

    def _add(self, peer: int, piece: Span, slot: Operand) -> None:
        """Append the addition of a peer's message, in `slot`, to a piece of the vector.

        The lower rank's term comes first, so that both ranks get the same bits. An element's last sum is divided and
        goes to the result.
        """
        buffer, offset, wide = slot
        for run, storage, is_last in self._uniform_runs(piece, uses=1):
            local = self._operand(storage, run.lo)
            destination = None if is_last else PARTIAL
            received = buffer, offset + (run.lo - piece.lo) * (4 if wide else self._script.itemsize), wide
            terms = (received, local) if peer < self._rank else (local, received)
            self._script.move(self._operand(destination, run.lo), terms, run.size, self._divisor if is_last else 1)
            self._record_use(run, destination)

    def _operand(self, storage: int | None, element: int) -> Operand:
        """Return where an element lies: in the SOURCE, in the result (None), or among the PARTIAL sums.

        Scratch for one stripe of partial sums is reserved at first use.
        """
        if storage != PARTIAL:
            return (self._source if storage == SOURCE else self._final).operand(element)
        period = self._block * self._stripes
        if self._partial_sums is None:
            self._partial_sums = self._script.reserve(-(-self._n // period) * self._block, wide=self._adds_in_float32)
        # A stripe's blocks are `period` elements apart in the vector, and adjacent in the scratch.
        return self._partial_sums.operand(element // period * self._block + element % self._block)

    def _free_slots(self) -> Iterator[Operand]:
        """Yield slots without end: first those of earlier rounds, which have added all they received, then new ones."""
        yield from [*self._receive_slots]
        while True:
            slot = self._script.reserve(self._slot_length, wide=self._sends_float32).operand(0)
            self._receive_slots[slot] = None
            yield slot
