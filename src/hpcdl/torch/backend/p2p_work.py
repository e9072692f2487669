"""The task and the work of a send or a receive."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence

from hpcdl.diagnostics.messages import PendingMessage
from hpcdl.diagnostics.record import ABOUT, WAITS
from hpcdl.diagnostics.watch import watch
from hpcdl.errors import RankEndedError
from hpcdl.torch.backend.messages import Turn
from hpcdl.torch.backend.progress import Task
from hpcdl.torch.backend.work import GroupWork
from hpcdl.utils.uncompiled import never_compiled


class MessageTask(Task):
    """A send or a receive. As with gloo, its timeout counts from `wait()`: it may be posted long before the peer's."""

    peers: Sequence[int]
    """The ranks that can complete it."""
    is_send: bool
    turn: Turn | None = None
    _pending: PendingMessage | None = None

    def can_resume(self) -> bool:
        """Return True, since every test of a message's requests can be repeated."""
        return True

    def end(self) -> None:
        """Let later messages be posted, and publish the outcome."""
        if self.turn:
            self.turn.leave()
        super().end()

    def abandon(self, error: BaseException) -> None:
        """Cancel a receive. If the peer has left, messages to other ranks still work, as with gloo."""
        health = self.lane.health
        health.has_stray_messages = True
        if not isinstance(error, RankEndedError):
            health.fail(error)
        self._steps.close()

    def overdue(self) -> Exception | None:
        """Return the watchdog's error if the peer has left, or that of the timeout. Both begin with a wait."""
        return None if self._pending is None else self._pending.error or self._timed_out()

    def note_wait(self, limit_s: float | None) -> None:
        """Have the watchdog check the peers. Start the group's timeout, unless the wait has a limit of its own."""
        if self._pending is None:
            self._pending = PendingMessage(self.operation, self.lane.health.channel, self.peers, is_send=self.is_send)
        super().note_wait(limit_s)
        if limit_s is None:
            self.deadline = min(self.deadline, time.monotonic() + self._timeout_s)

    def left(self) -> None:
        """Keep the watchdog from reporting a stall, unless another thread is waiting without a limit."""
        if self.deadline == math.inf:
            self.operation[WAITS] = 0

    def waits_for(self) -> str:
        """Describe the message, and what the other ranks are doing."""
        return "\n".join([self.operation[ABOUT].call, *watch().activity_lines(self.lane.health.channel)])


@never_compiled
class MessageWork(GroupWork):
    """torch's handle of a message."""

    source: list[int]
    """A receive's steps append the sender."""
    orders_callbacks = False  # a message may stand for a whole run

    def source_rank(self) -> int:
        """Return the sender's rank in the group, or -1 unless this is a receive that has completed."""
        return self.source[0] if self.source else -1

    _source_rank = source_rank
