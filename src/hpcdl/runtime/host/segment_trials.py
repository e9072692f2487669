"""Trials of short against long segments, by which blocking calls follow the link; tuning/segments.py has the rule.

Both ends of a message must cut it equally, so the ranks exchange their times at the end of a trial. Between trials the
kernel's shortcut runs the winner. Non-blocking calls and plans keep short segments, which move while ranks compute.
"""

from __future__ import annotations

from statistics import median_low

from hpcdl import settings
from hpcdl.comm.agreement import max_over_ranks
from hpcdl.comm.channel import Channel
from hpcdl.comm.progress import engine
from hpcdl.diagnostics.record import copied
from hpcdl.kernel.instructions import PLAIN_TAG
from hpcdl.runtime.compile.compiler import Code, may_take_long_segments
from hpcdl.runtime.plan import Steps
from hpcdl.tuning.segments import Contest

PICOSECONDS, NEVER = 1000, 1 << 60
"""The ranks exchange whole picoseconds per byte. The second stands for a call that rules out long segments."""


class TimedContest(Contest):
    """A contest with this rank's times."""

    def __init__(self) -> None:
        super().__init__()
        self._times: tuple[list[int], list[int]] = [], []
        """Of this trial's calls in short and in long segments."""

    def after_call(self, channel: Channel, number: int, link_ns: float) -> Steps:
        """Note the time per byte of a trial's call. After the last one, decide on the slowest rank's times."""
        # Coded segments make a slow link look fast, and the time of a rank that computes is not the link's.
        is_unfit = channel.coder.is_on or settings.CODING or engine.is_computing()
        self._times[self.is_long(number)].append(NEVER if is_unfit else int(PICOSECONDS * link_ns))
        if not self.count(number):
            return
        medians, self._times = [median_low(times or [NEVER]) for times in self._times], ([], [])
        short, long = yield from max_over_ranks(channel, PLAIN_TAG, medians)
        self.decide(short / PICOSECONDS, long / PICOSECONDS)
        for compiled in copied(channel.cache.values()):
            if compiled.contest is self:
                compiled.renew_shortcut()


def contest_of(channel: Channel, code: Code) -> TimedContest | None:
    """Return the contest that a call shares with those of similar length, or None if its segments are fixed."""
    if not may_take_long_segments(code):
        return None
    similar = code.call.collective, code.algorithm.name, (code.n * code.script.itemsize).bit_length()
    return channel.contests.setdefault(similar, TimedContest())  # type: ignore[no-any-return]
