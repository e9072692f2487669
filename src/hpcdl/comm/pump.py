"""Lets MPI move all the data that it can move now, at the least cost to a rank that computes.

MPI moves data only while it is called, one call may move only 8 KiB, and it does not say whether it has moved any. But
such a call takes several times as long as an idle one. A fixed number of calls would either waste the core or fall
behind the network.

The calls test a generalized request, which involves no communicator and no message. A probe would need a communicator
of several ranks, as MPICH makes no progress on others, and COMM_WORLD may have only one.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic_ns, thread_time_ns

from mpi4py import MPI

PROBES, MOST_ROUNDS = 4, 64
"""Calls are timed in rounds of so many."""
BUSY = 2.5
"""A round has moved data if it takes this many times as long as an idle one."""
BURST_ROUNDS = 4
"""This many such rounds in a row are no accident. After a nap, cold caches slow the first ones."""
DRIFT = 1.0005
"""The estimate of an idle round rises by this factor while none is as short: more connections make MPI slower."""
AWAY_NS = 500_000
"""Pumping ends once its thread was off the processor for this long. An MPI that is set to yield when it is idle gives
a computing thread a whole time slice at each call, and the switches would pass for work."""


class Pump:
    """Calls MPI until it is idle."""

    def __init__(self) -> None:
        self._idle_ns = 1e9
        self.bursts = 0
        """How often MPI has been seen to move data."""

    def __call__(self) -> bool:
        """Return whether MPI was still busy at the end."""
        request = MPI.Grequest.Start()  # one for each call: two threads must not test the same request
        try:
            return self._until_idle(request.Test)
        finally:
            request.Complete()
            request.Wait()

    def _until_idle(self, probe: Callable[[], object]) -> bool:
        before = thread_time_ns()
        away = monotonic_ns() - before
        for rounds in range(MOST_ROUNDS):
            for _ in range(PROBES):
                probe()
            after = thread_time_ns()
            took, before = after - before, after
            self._idle_ns = min(max(took, 1000), DRIFT * self._idle_ns)
            if took < BUSY * self._idle_ns or monotonic_ns() - after > away + AWAY_NS:
                return False
            self.bursts += rounds + 1 == BURST_ROUNDS
        return True


pump = Pump()
