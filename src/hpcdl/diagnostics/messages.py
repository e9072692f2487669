"""Find the sends and receives that can never complete, because their peer has left."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence

from hpcdl.diagnostics.counts import ChannelCounts, Final, name_of
from hpcdl.diagnostics.exits import DESTROYED, DIED, ENDED_PROGRAM, Exits
from hpcdl.diagnostics.record import ABOUT, Operation
from hpcdl.errors import RankEndedError

IN_TRANSIT_S = 20.0
"""How long a message may still travel after its peer has completed it: a socket's 6 MiB, at 3 Mbit/s."""


class PendingMessage:
    """A message that any of these ranks can complete. The watchdog sets `error` when none of them is left."""

    error: RankEndedError | None = None
    failed_at = math.inf
    """When `error` was first set, by `time.monotonic`."""

    def __init__(self, operation: Operation, channel: ChannelCounts, ranks: Sequence[int], *, is_send: bool) -> None:
        self.operation, self.ranks, self._is_send = operation, ranks, is_send
        self._deadline = 0.0
        channel.messages.add(self)

    def check(self, channel: ChannelCounts, exits: Exits) -> None:
        """Ask whether its peers are still there, and set `error` if not."""
        reasons = []
        for rank in (each for each in self.ranks if each != channel.rank):
            if not (reason := self._why_lost(channel, exits, rank)):
                return
            reasons.append(f"{name_of(channel, rank)} {reason}")
        if reasons:
            self.failed_at = min(self.failed_at, time.monotonic())
            self.error = RankEndedError(f"{', '.join(reasons[:8])}, so {self.operation[ABOUT].call} cannot complete")

    def is_in_transit(self, channel: ChannelCounts, rank: int, final: Final) -> bool:
        """Return whether a rank with these counts has completed a message that this one has not."""
        peer_counts, local_counts = (final.received, channel.sent) if self._is_send else (final.sent, channel.received)
        return bool(peer_counts.get(str(channel.rank), 0) > local_counts[rank])

    def _why_lost(self, channel: ChannelCounts, exits: Exits, rank: int) -> str:
        if not (final := exits.final_counts(channel, rank)):
            answer = exits.inquire(channel, rank)
            if exits.has_died(channel, rank, answer):
                return DIED
            if not (final := exits.final_counts(channel, rank, answer)):
                return ""
        self._deadline = self._deadline or time.monotonic() + IN_TRANSIT_S
        if self.is_in_transit(channel, rank, final) and time.monotonic() < self._deadline:
            return ""
        return DESTROYED if final.is_destroyed else ENDED_PROGRAM
