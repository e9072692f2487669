"""How long a waiting rank may sleep: the longer nothing has moved, the longer."""

from __future__ import annotations

import os
import time

from hpcdl.comm.pump import pump

AWAKE_S = 0.01
"""A shorter wait is left to its caller's own polling. """
OVERSLEPT_S = 6e-5
"""What Linux adds to a sleep."""
SHARE, LONGEST_NAP_S = 1 / 60, 0.025
"""A nap takes this share of the wait so far. So it adds less than 2 % to the wait."""


class Backoff:
    """The naps of one wait."""

    _moved_at = _busy_until = 0.0
    _bursts = 0

    def reset(self) -> None:
        """Note that something has moved."""
        self._moved_at = 0.0

    def nap_s(self, *, has_pumped: bool = False) -> float:
        """Return how long to sleep after a poll in which nothing moved, or 0 if it is too early for a long nap."""
        now_s = time.monotonic()
        self._moved_at = self._moved_at or now_s
        if (quiet_s := now_s - self._moved_at) < AWAKE_S:
            return 0.0
        nap_s = min(SHARE * quiet_s - OVERSLEPT_S, LONGEST_NAP_S)
        # A long message moves only while MPI is called, and no request shows it. Its other end may be napping too.
        if not has_pumped:
            pump()
        if pump.bursts != self._bursts:
            self._bursts, self._busy_until = pump.bursts, time.monotonic() + 2 * nap_s
        return 0.0 if now_s < self._busy_until else nap_s

    def pause(self) -> None:
        """Nap, or else yield the core: the awaited rank may need it."""
        if nap_s := self.nap_s():
            time.sleep(nap_s)
        else:
            os.sched_yield()
