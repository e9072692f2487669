"""Let MPI move all the data that it can move now, at the least cost to a rank that computes.

MPI moves data only while it is called, one call may move only 8 KiB, and it does not say whether it has moved any. But
such a call takes several times as long as an idle one. A fixed number of calls would either waste the core or fall
behind the network.

The calls test a generalized request, which involves no communicator and no message. A probe would need a communicator
of several ranks, as MPICH makes no progress on others, and COMM_WORLD may have only one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from time import monotonic_ns, thread_time_ns

from mpi4py import MPI
from mpi4py.MPI import REQUEST_NULL

PROBES, MOST_ROUNDS = 4, 64
"""The calls in one timed round, and the most rounds in a row."""
BUSY_RATIO = 2.5
"""A round has moved data if it takes this many times as long as an idle one."""
BURST_ROUNDS = 4
"""This many busy rounds in a row count as a transfer. After a nap, cold caches slow the first ones."""
IDLE_ROUNDS = 4
"""Only this many short rounds in a row lower the idle time's estimate. A virtual machine's clock may read too little
for one, and idle rounds would then pass for a transfer."""
IDLE_DRIFT = 1.0005
"""The estimate grows by this factor unless the rounds are as short: more connections make MPI slower."""
MAX_PREEMPTED_NS = 500_000
"""Pumping ends once its thread was off the processor for this long. An MPI that is set to yield when it is idle gives
a computing thread a whole time slice at each call, and the switches would pass for work."""


class Pump:
    """Calls MPI until it is idle."""

    def __init__(self) -> None:
        self._idle_ns = 1e9
        self._null_ns = 1e9
        """What `_time_null_round` gave when the idle time was last lowered."""
        self._recent_ns = deque[int](maxlen=IDLE_ROUNDS)
        self.bursts = 0
        """How often MPI has been seen to move data."""

    def __call__(self) -> bool:
        """Pump, and return whether MPI was still busy at the end."""
        request = MPI.Grequest.Start()  # one for each call: two threads must not test the same request
        try:
            return self._until_idle(request.Test)
        finally:
            request.Complete()
            request.Wait()

    def _until_idle(self, probe: Callable[[], object]) -> bool:
        """Call `probe` in timed rounds until one is idle or preempted. Return True if none was."""
        previous_cpu_ns = thread_time_ns()
        off_cpu_ns = monotonic_ns() - previous_cpu_ns
        for rounds in range(MOST_ROUNDS):
            for _ in range(PROBES):
                probe()
            cpu_ns = thread_time_ns()
            round_ns, previous_cpu_ns = cpu_ns - previous_cpu_ns, cpu_ns
            if round_ns > 0:  # else the clock has stood still
                self._learn(round_ns)
            if round_ns < BUSY_RATIO * self._idle_ns or monotonic_ns() - cpu_ns > off_cpu_ns + MAX_PREEMPTED_NS:
                return False
            if rounds + 1 == BURST_ROUNDS:
                # A virtual core can run several times as slowly for a while, which slows a null round too.
                if min(self._recent_ns) < BUSY_RATIO * self._idle_ns * _time_null_round() / self._null_ns:
                    return False
                self.bursts += 1
                previous_cpu_ns = thread_time_ns()
        return True

    def _learn(self, round_ns: int) -> None:
        """Update the estimate of an idle round's time."""
        self._recent_ns.append(round_ns)
        self._idle_ns *= IDLE_DRIFT
        if (longest_ns := max(1000, *self._recent_ns)) < self._idle_ns:
            self._idle_ns = longest_ns
            self._null_ns = _time_null_round()


def _time_null_round() -> int:
    """Return the nanoseconds of a round of tests that make no progress, and so measure only the core's speed."""
    began_ns = thread_time_ns()
    for _ in range(PROBES):
        REQUEST_NULL.Test()
    return max(1000, thread_time_ns() - began_ns)


pump = Pump()
