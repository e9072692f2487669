"""Write the round of `stream`, segment by segment, with the sums following the terms at a fixed distance.

In step k a rank exchanges the terms of every owner's k-th segment and adds up its own; then it exchanges the sums of
step k - window. Once pipelined, a window of terms is in flight while each sum leaves as soon as it is complete. No
sender gets more than two windows ahead of an owner, and the scratch holds one window.
"""

from __future__ import annotations

from collections.abc import Sequence

from hpcdl.arrays.vector import widens
from hpcdl.collectives import Round, Send, Span
from hpcdl.collectives.schedule import block
from hpcdl.kernel.instructions import SCRATCH, Operand
from hpcdl.kernel.lines import Irecv, Isend, Post
from hpcdl.runtime.compile.pacing import Pacing
from hpcdl.runtime.compile.script import Region, Script, whole_lines
from hpcdl.tuning.segments import LONG_SEGMENT_BYTES
from hpcdl.tuning.short import PIECES

SEGMENTS, SHORTEST_BYTES, EAGER_BYTES = 16, 32 << 10, 60 << 10
"""A rank's equal share is cut into this many segments, if they are within these lengths. From 64 KiB on, Open MPI over
TCP needs a rendezvous, and a call takes up to 1.7 times as long."""
MOST_SEGMENTS, MOST_EAGER, LONGEST_BYTES = 128, 1024, 256 << 10
"""If a share has more such segments than the first number, and the vector than the second, they are made longer."""
MOST_EAGER_OF_PAIR = 8 * MOST_EAGER
"""Between two nodes both directions share one connection. With long segments Open MPI often sends in only one at a
time, if the ranks compute meanwhile. Short ones take a third longer where the processor is the limit."""
WINDOW = 2
"""The steps by which the sums follow the terms. TCP shares a link unevenly between connections, and the more they have
queued, the longer some links idle at the end: with 16, a call on equal links takes a tenth longer."""
FAST_WINDOW = 4
"""The steps by which messages start early where TCP is as fast as the core, and the rank waits for the call. With 4 MiB
queued in the sockets, such a call takes up to a fifth longer."""
POLLED_BYTES = 4 << 20
"""A persistent plan, a reduce-scatter, or any call of two ranks starts by sending this much, to need few polls."""
FABRIC_SEGMENT_BYTES, FABRIC_WINDOW_BYTES = 512 << 10, 16 << 20
"""With RDMA, segments have from LONGEST_BYTES to the first length, and every call keeps the second in flight: at
25 GB/s a segment of 60 KiB would arrive sooner than it is posted, and 4 MiB would last 0.17 ms."""
WAITING_BYTES = 24 << 20
"""While a node is late, the owners exchange this much of the vector before it enters the call."""


def _segment_and_window_bytes(rank_count: int, nbytes: int, pacing: Pacing) -> tuple[int, int]:
    """Return the segment length for `nbytes` among this many ranks, and how many bytes to keep in flight at least."""
    share = max(SHORTEST_BYTES, -(-nbytes // (rank_count * SEGMENTS)))
    if pacing.long_segments:
        return LONG_SEGMENT_BYTES, 0
    if pacing.on_fabric:
        least = FABRIC_SEGMENT_BYTES if rank_count == 2 else LONGEST_BYTES
        return min(FABRIC_SEGMENT_BYTES, max(least, share)), FABRIC_WINDOW_BYTES
    # Between two ranks one connection has the link to itself, and nobody waits for a third rank's terms.
    eager, max_eager_segments = (
        (EAGER_BYTES, MOST_EAGER_OF_PAIR) if rank_count == 2 else (min(EAGER_BYTES, share), MOST_EAGER)
    )
    segment = eager if nbytes <= max(rank_count * MOST_SEGMENTS, max_eager_segments) * eager else LONGEST_BYTES
    scatters = pacing.segment_bytes is not None and not pacing.mirrored
    is_polled = rank_count == 2 or scatters or (pacing.ballot and pacing.ballot.polled)
    return segment, POLLED_BYTES if is_polled else 0


class StreamWriter:
    """Writes one rank's part of `stream`. Its terms are read from `source`, and its sums are written to `final`."""

    def __init__(self, script: Script, source: Region, final: Region, rank: int, divisor: int, pacing: Pacing) -> None:
        self._script, self._source, self._final, self._rank = script, source, final, rank
        self._divisor, self._pacing, self._ballot = divisor, pacing, pacing.ballot

    def write(
        self, reducing: Sequence[Round], my_share: Span, distributing: Sequence[Round], longest_bytes: int
    ) -> None:
        """Append a pipelined reduction: for each segment, exchange the terms, add them, and exchange the sums.

        `reducing` and `distributing` are the batches of messages for terms and for sums; the second may be empty.
        """
        script, ballot = self._script, self._ballot
        spans = [my_share, *(step.span for steps in reducing for step in steps if isinstance(step, Send))]
        share_lengths = [span.size for span in spans if span.size]
        if not any(reducing) or not share_lengths:
            script.move(
                self._final.operand(my_share.lo), (self._source.operand(my_share.lo),), my_share.size, self._divisor
            )
            return
        senders = sorted(step.peer for steps in reducing for step in steps if not isinstance(step, Send))
        self._senders = {peer: place for place, peer in enumerate(senders)}
        window, early_window = self._choose_segments(self._pacing.longest_shares or share_lengths, longest_bytes)
        lagged_rounds = [(window, steps) for steps in distributing]
        if ballot and early_window > window:
            (steps,) = distributing
            sides = (tuple(step for step in steps if ballot.is_owner(step.peer) == owns) for owns in (False, True))
            lagged_rounds = [*zip((window, early_window), sides, strict=True)]
        rounds_per_step = len(reducing) + len(lagged_rounds)
        script.lookahead = early_window * rounds_per_step if self._segment_count > 1 else 0
        if not (ballot or self._pacing.on_fabric) and WINDOW < early_window < self._segment_count:
            script.lookahead_if_fast = script.lookahead // early_window * FAST_WINDOW
        trailing_steps = min(early_window, self._segment_count) if distributing else 0
        for segment in range(self._segment_count + trailing_steps):
            if segment < self._segment_count:
                for steps in reducing:
                    self._exchange_terms(steps, segment)
                self._add(block(my_share, self._segment_count, segment), segment)
            for lag, steps in lagged_rounds:
                if 0 <= (earlier := segment - min(lag, self._segment_count)) < self._segment_count:
                    self._exchange_sums(steps, earlier)

    def _choose_segments(self, share_lengths: Sequence[int], longest_bytes: int) -> tuple[int, int]:
        """Choose the segment length, and reserve a ring of slots for arriving segments.

        Return by how many segments a sum follows its terms: normally, and between owners that start before a late node.
        """
        script, ballot, itemsize, devices = self._script, self._ballot, self._source.itemsize, self._pacing.devices
        rank_count = len(ballot.group) if ballot else len(share_lengths)
        nbytes = sum(share_lengths) * itemsize
        segment_bytes, in_flight_bytes = _segment_and_window_bytes(rank_count, nbytes, self._pacing)
        segment = -(-(longest_bytes if devices else min(segment_bytes, longest_bytes)) // itemsize)
        segment = segment if ballot else min(segment, max(share_lengths))
        self._segment_count = -(-max(share_lengths) // segment)
        self._slot_bytes = whole_lines(segment * itemsize)
        window = early_window = 0 if devices else max(WINDOW, in_flight_bytes // self._slot_bytes // rank_count - 1)
        slots = min(self._segment_count, window + 1) * len(self._senders)
        if ballot:  # the same scratch for every set of spared nodes
            slots = max(rank_count * (WINDOW + 1), min(2 * nbytes, WAITING_BYTES) // self._slot_bytes)
            window = min(window, slots // rank_count - 1)
            early_window = slots // rank_count - 1 if ballot.starts_early else window
            ballot.reserve_scratch(script, segment, self._segment_count, early_window + 1)
        self._depth = early_window + 1
        self._slots_offset = script.reserve(slots * self._slot_bytes // script.itemsize).origin
        wide = widens(script.dtype, script.op)
        self._lower_ranks_sum = script.reserve(segment if ballot or len(self._senders) > 1 else 0, wide=wide).operand(0)
        return window, early_window

    def _slot(self, peer: int, segment: int) -> Operand:
        """Return the slot of the scratch in which a peer's term for this segment arrives."""
        place = segment % self._depth * len(self._senders) + self._senders[peer]
        return SCRATCH, self._slots_offset + place * self._slot_bytes, self._source.wide

    def _post(self, kind: type[Post], place: Operand, length: int, peer: int) -> int:
        """Append the Isend or Irecv of a segment, and return its number. Between nodes it may travel coded."""
        return self._script.post(kind, place, length, peer, codable=peer in self._pacing.coded_peers)

    def _exchange_terms(self, steps: Round, segment: int) -> None:
        """Append the round that sends each owner this segment of its terms, and receives this rank's.

        With a ballot, some arrivals are timed. If a node is late, the others' messages may start before the check ends.
        """
        script, posted = self._script, []
        script.begin_round()
        for step in sorted(steps, key=lambda step: isinstance(step, Send)):
            lo, hi = block(step.span, self._segment_count, segment)
            # Only terms: no sum is sent if the calls differ, and its receive would never end.
            if lo < hi and self._ballot and self._ballot.starts_early and self._ballot.is_owner(step.peer):
                script.early.add(script.messages)
            if isinstance(step, Send) and lo < hi:
                posted.append(self._post(Isend, self._source.operand(lo), hi - lo, step.peer))
            elif lo < hi:
                posted.append(self._post(Irecv, self._slot(step.peer, segment), hi - lo, step.peer))
                if self._ballot:
                    self._ballot.time_receive(script, posted[-1], step.peer, segment)
        script.wait(posted)

    def _add(self, piece: Span, segment: int) -> None:
        """Append the additions of all ranks' terms for a segment, in rank order, into `piece` of the result.

        The target may alias this rank's input, so the lower ranks are first summed in scratch, which saves torch an
        accumulator on a GPU. So are terms beyond the PIECES that one move takes.
        """
        lower_slots = [self._slot(peer, segment) for peer in self._senders if peer < self._rank]
        higher_slots = [self._slot(peer, segment) for peer in self._senders if peer > self._rank]
        terms = [*lower_slots, self._source.operand(piece.lo), *higher_slots]
        lower_count = len(lower_slots)
        while lower_count > 1 or len(terms) > PIECES:
            count = min(PIECES, lower_count) if lower_count > 1 else PIECES
            self._script.move(self._lower_ranks_sum, tuple(terms[:count]), piece.size)
            terms[:count], lower_count = [self._lower_ranks_sum], lower_count - count + 1
        self._script.move(self._final.operand(piece.lo), tuple(terms), piece.size, self._divisor)

    def _exchange_sums(self, steps: Round, segment: int) -> None:
        """Append the round that distributes a segment's finished sums. With a ballot, the last carries the votes."""
        pieces = [(step, block(step.span, self._segment_count, segment)) for step in steps]
        sent = [(step.peer, piece) for step, piece in pieces if piece.size and isinstance(step, Send)]
        received = [(step.peer, piece) for step, piece in pieces if piece.size and not isinstance(step, Send)]
        script, final = self._script, self._final
        if self._ballot and segment == self._segment_count - 1:
            self._ballot.exchange_last_sums(script, final, sent, received, self._post)
            return
        script.begin_round()
        posted = [self._post(Irecv, final.operand(piece.lo), piece.size, peer) for peer, piece in received]
        posted += [self._post(Isend, final.operand(piece.lo), piece.size, peer) for peer, piece in sent]
        script.wait(posted)
