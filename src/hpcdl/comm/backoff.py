"""The waiting policy: what every wait does between two polls.

MPI moves data only while it is called, so a sleeping rank also delays its peers. Progress outranks idle time:

- Under an MPI launcher hpcdl's calls stand in for MPI's. A waiting rank stays awake, as the program's own messages and
  one-sided operations may need it. If it shares its core with other ranks, it takes only the shortest naps.
- In place of gloo, under torchrun, a wait sleeps for a small share of its length at a time.
- In both cases no waiting rank sleeps while a transfer is under way in its process.
- A background thread naps, because its rank needs the core to compute.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache

from hpcdl.comm.cores import allowed_cores, cpu_quota
from hpcdl.comm.pump import pump
from hpcdl.diagnostics.job_abort import ends_job

PATIENCE_S = 2e-3
"""For this long after progress a wait only yields the core, as oversleeping would delay every round."""
CONTENDED_PATIENCE_S = 3e-4
"""The same where ranks compete for a core. A rank that yields is ready to run, so the system would leave two that wait
on one core and two that compute on the other."""
YIELD_INTERVAL_S = 2.5e-4
"""A long wait that stays awake yields only this often. Beside a busy process each yield costs a time slice."""
SHORTEST_NAP_S, LONGEST_NAP_S = 5e-5, 0.025
IDLE_NAP_FRACTION = 1 / 60
"""An idle nap takes this fraction of the wait so far, and so lengthens it by less than 2 %."""
TIMER_SLACK_S = 6e-5
LOCAL_SIZE_VARIABLES = ("MPI_LOCALNRANKS", "OMPI_COMM_WORLD_LOCAL_SIZE", "LOCAL_WORLD_SIZE")

_awake_until = 0.0


def note_transfer() -> None:
    """Keep all waits of this process awake. Call it at each poll of a message whose peer is known to have arrived."""
    global _awake_until
    _awake_until = time.monotonic() + 2 * LONGEST_NAP_S


@cache
def is_oversubscribed() -> bool:
    """Return whether the launcher has started more ranks on this node than it has cores, or their quota allows."""
    cores = set(allowed_cores())
    with suppress(OSError, AttributeError):
        cores |= os.sched_getaffinity(os.getppid())  # the launcher may have bound this rank to one of its cores
    count = len(cores)
    if quota := cpu_quota(process=os.getppid()):  # the launcher's is shared by its ranks
        count = min(count, max(1, quota.whole_cores))
    sizes = [os.environ.get(name, "") for name in LOCAL_SIZE_VARIABLES]
    return any(size.isdecimal() and int(size) > count for size in sizes)


class Backoff:
    """The pauses of one wait."""

    background_nap_ns = 0
    """The total of all background threads."""
    is_long = False
    """Whether the wait has outlasted its patience. Its polls should then return at once."""

    _idle_since = _yielded_at = 0.0
    _nap_s = SHORTEST_NAP_S

    def __init__(self, sleep: Callable[[float], object] | None = None, *, shares_core: bool = False) -> None:
        """`shares_core` is for a second thread, whose rank may be computing."""
        self._sleep, self._shares_core = sleep, shares_core
        self._seen_bursts = pump.bursts

    def pause(self, moved: bool = False, *, is_contended: bool = False) -> None:
        """Yield or nap until a blocking wait's next poll, unless the last one has `moved`.

        `is_contended` says that another process has been seen to take the core.
        """
        if moved:
            self._idle_since, self._nap_s, self.is_long = 0.0, SHORTEST_NAP_S, False
            return
        now_s = time.monotonic()
        self._idle_since = self._idle_since or now_s
        if not self.is_long:
            patience_s = CONTENDED_PATIENCE_S if is_contended and is_oversubscribed() else PATIENCE_S
            self.is_long = now_s - self._idle_since >= patience_s
            os.sched_yield()
            return
        pump()
        shares_core = self._shares_core or is_oversubscribed()
        idle_s = self._idle_nap_s(now_s)
        if now_s >= _awake_until and (shares_core or not ends_job()):
            self._nap(max(SHORTEST_NAP_S, idle_s))
        elif shares_core or now_s - self._yielded_at >= YIELD_INTERVAL_S:
            os.sched_yield()
            self._yielded_at = time.monotonic()

    def pause_in_background(self, moved: bool, longest_s: float) -> None:
        """Like `pause`, for a thread that has just pumped MPI: naps double up to `longest_s`, 0 if the rank waits."""
        if moved or not longest_s:
            self.pause(moved)
            return
        now_s = time.monotonic()
        self._idle_since = self._idle_since or now_s
        self._nap(nap_s := max(self._nap_s, self._idle_nap_s(now_s)))
        self._nap_s = min(2 * self._nap_s, longest_s)
        Backoff.background_nap_ns += int(nap_s * 1e9)

    def _idle_nap_s(self, now_s: float) -> float:
        """Return the length of an idle wait's nap, or 0 if a peer may need this rank."""
        if pump.bursts != self._seen_bursts:  # the only sign of the program's own messages
            self._seen_bursts = pump.bursts
            note_transfer()
        if ends_job() or now_s < _awake_until:
            return 0.0
        return min(IDLE_NAP_FRACTION * (now_s - self._idle_since) - TIMER_SLACK_S, LONGEST_NAP_S)

    def _nap(self, seconds: float) -> None:
        (self._sleep or time.sleep)(seconds)
