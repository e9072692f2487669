"""Waits for particular ranks outside a collective, as of a worker for its server. A long one is reported."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from hpcdl.diagnostics.counts import ChannelCounts

MOST_NAMED = 8


class PeerWait:
    """One such wait. It never ends the job because a rank is gone: its caller may be able to go on without that."""

    def __init__(self, counts: ChannelCounts, ranks: Sequence[int], description: str) -> None:
        self.counts, self.ranks, self.description = counts, ranks, description
        self.restart()

    def restart(self) -> None:
        """Count the time from now, as something has happened."""
        self.start_time, self.is_reported = time.monotonic(), False


waits: set[PeerWait] = set()
