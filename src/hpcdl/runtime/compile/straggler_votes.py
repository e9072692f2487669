"""The votes of a streamed all-reduce: each owner's report of which nodes were slow or late.

An owner is a node that is not spared, and so adds up a share. Its vote travels in front of its last sum, which goes to
all ranks anyway. A place is a node's index in the ballot's group.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from struct import Struct
from typing import Any

from hpcdl import settings
from hpcdl.collectives import Span
from hpcdl.diagnostics.record import now
from hpcdl.kernel import Transfer
from hpcdl.kernel.instructions import SCRATCH, Operand
from hpcdl.kernel.lines import Callback, Irecv, Isend, Post
from hpcdl.runtime.compile.script import NOT_WIDENED, Region, Script, whole_lines
from hpcdl.tuning.sparing import Vote, late_places

NODES = range(3, 65)
"""Shares move among this many nodes: a vote has 64 bits."""
LEAST_BYTES = 64 << 10
"""Shares move only if each node has this much: a rate takes two segments."""
SAMPLES = 8
"""The most segments of a peer that are timed after its first. From fewer segments than this no rate is inferred."""
TIMES = Struct("qq" * (2 + SAMPLES))
"""Pairs of times, when a message was awaited and when it arrived: a peer's message in the check, its first segment, and
the samples."""


class Ballot:
    """Writes the timing and voting of a streamed all-reduce into its script, and reads the votes from the scratch."""

    def __init__(self, group: Sequence[int], rank: int, spared: Mapping[int, str], *, polled: bool) -> None:
        """`group` has one rank of each node, and `spared` the reason for each spared place.

        `polled` is for a persistent plan, which may be advanced only now and then.
        """
        self.group = group
        self.spared = spared
        self.polled = polled
        self._my_place = group.index(rank)
        self.shares = tuple(int(place not in spared) for place in range(len(group))) if spared else None
        self.starts_early = "late" in spared.values() and self.is_owner(rank)
        """Whether this rank exchanges terms with the other owners before a late node has entered the call."""
        self._is_check_timed = self._has_voted = False
        self._vote_format = Struct(f"<??6xQ{len(group)}I{-len(group) % 4 * 4}x")  # whole elements of any type
        self._header_bytes = whole_lines(TIMES.size + self._vote_format.size)

    @staticmethod
    def is_worthwhile(nodes: int, nbytes: int) -> bool:
        """Return whether an all-reduce of `nbytes` on this many nodes can gain by sparing slow ones."""
        return nodes in NODES and nbytes >= LEAST_BYTES * nodes

    def is_owner(self, rank: int) -> bool:
        """Return whether this rank's node adds up a share, and is not spared."""
        return self.group.index(rank) not in self.spared

    def reserve_scratch(self, script: Script, segment: int, count: int, depth: int) -> None:
        """Reserve scratch for each node's timestamps, vote and last sum, and choose the segments to time.

        A share has `count` segments of up to `segment` elements, of which `depth` are in flight.
        """
        self._origin = script.scratch_bytes
        self._stride = self._header_bytes + whole_lines(segment * script.itemsize)
        script.scratch_bytes += len(self.group) * self._stride
        self._few_in_flight = depth < SAMPLES
        self._window_count = count / depth
        if count < SAMPLES or self.starts_early:
            self._timed_segments = [0]
        elif self._few_in_flight:  # the first window shows lateness, not a rate
            self._timed_segments = [0, *range(depth, count, -(-(count - depth) // SAMPLES))]
        else:
            self._timed_segments = [0, min(count, depth) - 1]

    def time_receive(self, script: Script, message: int, peer: int, segment: int) -> None:
        """Have the kernel record when a receive was awaited and when it arrived, if its segment is sampled."""
        if segment in self._timed_segments:
            script.watched[message] = self._timestamps_offset(self.group.index(peer)) + 16 * (
                1 + self._timed_segments.index(segment)
            )

    def time_check_message(self, peer: int) -> int:
        """Count a peer's message in the check as its entry into the call. Return the scratch offset of its times."""
        self._is_check_timed = True
        return self._timestamps_offset(self.group.index(peer))

    def exchange_last_sums(
        self,
        script: Script,
        final: Region,
        sent: Sequence[tuple[int, Span]],
        received: Sequence[tuple[int, Span]],
        post_segment: Callable[[type[Post], Operand, int, int], int],
    ) -> None:
        """Append the round that distributes the last segment's sums to `final`, each in one message with a vote."""

        def post(kind: type[Post], peer: int, owner: int, piece: Span) -> int:
            """Append the Isend or Irecv of an owner's vote and sum. Only the sum counts as sent data."""
            place = SCRATCH, self._last_sum_operand(owner)[1] - self._vote_format.size, NOT_WIDENED
            if kind is Isend:
                script.sent_bytes -= self._vote_format.size
            return post_segment(kind, place, piece.size + self._vote_format.size // script.itemsize, peer)

        if sent and not self._has_voted:
            self._has_voted, piece = True, sent[0][1]
            script.lines.append(Callback(self._cast_vote))
            script.move(self._last_sum_operand(self._my_place), (final.operand(piece.lo),), piece.size)
        script.begin_round()
        posted = [post(Irecv, peer, self.group.index(peer), piece) for peer, piece in received]
        script.wait(posted + [post(Isend, peer, self._my_place, piece) for peer, piece in sent])
        for peer, piece in received:
            script.move(final.operand(piece.lo), (self._last_sum_operand(self.group.index(peer)),), piece.size)

    def votes(self, scratch: Any) -> dict[int, Vote]:
        """Return each owner's vote, by its place, from a finished call's scratch."""
        owners = (place for place in range(len(self.group)) if place not in self.spared)
        fields = {
            place: self._vote_format.unpack_from(scratch, self._last_sum_operand(place)[1] - self._vote_format.size)
            for place in owners
        }
        return {place: Vote(veto, narrow, late, took_us) for place, (veto, narrow, late, *took_us) in fields.items()}

    def _timestamps_offset(self, place: int) -> int:
        """Return the scratch offset of the timestamps of a node's messages."""
        return self._origin + place * self._stride

    def _last_sum_operand(self, place: int) -> Operand:
        """Return where a node's last sum lies in the scratch, directly after its vote."""
        return SCRATCH, self._timestamps_offset(place) + self._header_bytes, NOT_WIDENED

    def _cast_vote(self, _: Transfer, buffers: tuple[Any, ...]) -> bool:
        """Write this rank's vote to the scratch: which peers entered late, and how long each one's data took.

        As a callback of the kernel, it returns True to let the transfer continue.
        """
        scratch = buffers[SCRATCH]
        size = len(self.group)
        entered_ns = {}
        took_us = [0] * size
        for place in range(size):
            if place != self._my_place:
                times = TIMES.unpack_from(scratch, self._timestamps_offset(place))
                entered_ns[place] = times[1 if self._is_check_timed else 3]
                took_us[place] = min(max(0, int(self._delivery_ns(place, times)) // 1000), 2**32 - 1)
        veto = not settings.REBALANCE
        vote = veto, self._few_in_flight, late_places(entered_ns, now(), self.spared), *took_us
        self._vote_format.pack_into(scratch, self._last_sum_operand(self._my_place)[1] - self._vote_format.size, *vote)
        return True

    def _delivery_ns(self, place: int, times: Sequence[int]) -> float:
        """Estimate how long a node took to deliver its data, from pairs of (awaited, arrived) times; 0 without samples.

        With few segments in flight, scale up the mean wait for one. Else take the time from the first to the last
        arrival of the receives that were posted together at the start.
        """
        samples = times[4 : 2 + 2 * len(self._timed_segments)]
        if not samples:
            return 0
        if self._few_in_flight:
            return (sum(samples[1::2]) - sum(samples[::2])) / (len(samples) / 2) * self._window_count
        owners = len(self.group) - len(self.spared)
        first_arrival_ns = times[3]
        receivers = owners - (place not in self.spared)  # they share the node's link
        return (samples[1] - first_arrival_ns) * owners / receivers
