"""Waits for particular ranks outside a collective, as of a worker for its server. A long one is reported."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Protocol

from hpcdl import settings
from hpcdl.diagnostics.record import copied

if TYPE_CHECKING:
    from hpcdl.diagnostics.counts import ChannelCounts

MOST_NAMED = 8


class Watch(Protocol):
    """What a report needs of the watchdog."""

    rank: int
    host: str

    def reporter(self, text: str) -> int: ...

    def activity_lines(self, channel: ChannelCounts, ranks: Sequence[int] | None = None) -> list[str]: ...


class PeerWait:
    """One such wait. It never ends the job because a rank is gone: its caller may be able to go on without that."""

    def __init__(self, counts: ChannelCounts, ranks: Sequence[int], description: str) -> None:
        self.counts, self.ranks, self.description = counts, ranks, description
        self.restart()

    def restart(self) -> None:
        """Count the time from now, as something has happened."""
        self.start_time, self.is_reported = time.monotonic(), False


waits: set[PeerWait] = set()


def stalls(watch: Watch) -> list[str]:
    """Return a report for each wait that has newly stalled, unless another rank reports the same."""
    reports = []
    for wait in copied(waits):
        if wait.is_reported or not time.monotonic() - wait.start_time >= settings.STALL_S > 0:
            continue
        wait.is_reported, ranks = True, wait.ranks
        rank_list = ", ".join(map(str, ranks[:MOST_NAMED])) + ", ..." * (len(ranks) > MOST_NAMED)
        whom = f"for rank{'s' * (len(ranks) > 1)} {rank_list}, {wait.description}"
        if watch.reporter(f"{wait.counts.key} {whom}") == watch.rank or settings.STALL_ABORT:
            consequence = "the job is ended (HPCDL_STALL_ABORT=1)" if settings.STALL_ABORT else "it keeps waiting"
            lines = watch.activity_lines(wait.counts, ranks[:MOST_NAMED]) if wait.counts.key else []
            first = f"rank {wait.counts.rank} ({watch.host}) has waited {settings.STALL_S:g} s {whom}; {consequence}"
            reports.append("\n".join([first + ":" * bool(lines), *lines]))
    return reports
