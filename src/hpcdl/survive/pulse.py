"""A heartbeat thread that keeps Open MPI's failure detector running and measures how long this process was frozen.

Importing this module initialises MPI, and starts the thread if the detector is enabled.
"""

from __future__ import annotations

import atexit
import math
import os
import sys
import threading
import time

DETECTOR_THREAD_VARIABLE = "OMPI_MCA_mpi_ft_detector_thread"
if DETECTOR_THREAD_VARIABLE in os.environ and "mpi4py.MPI" not in sys.modules:
    os.environ[DETECTOR_THREAD_VARIABLE] = "0"  # must precede MPI_Init; see Pulse for the reason

from mpi4py import MPI  # noqa: E402

TRUE_VALUES = ("1", "true", "yes", "enabled")
"""The strings that Open MPI accepts as true in a boolean parameter."""
BEAT_S = 0.1


def setting(name: str, default: str = "0") -> str:
    """Return Open MPI's fault-tolerance parameter `mpi_ft_<name>`, as set by `mpiexec --mca` or the environment."""
    return os.environ.get(f"OMPI_MCA_mpi_ft_{name}", default)


def has_ulfm() -> bool:
    """Return whether this is Open MPI with ULFM enabled, so that the job can continue after a rank fails."""
    return MPI.get_vendor()[0] == "Open MPI" and setting("enable").lower() in TRUE_VALUES


def detection_time_s() -> float:
    """Return the seconds of silence after which Open MPI has certainly declared a rank dead.

    The result is infinite if the failure detector is disabled.
    """
    if setting("detector").lower() not in TRUE_VALUES:
        return math.inf
    return float(setting("detector_timeout", "10")) + 2 * float(setting("detector_period", "3"))


def beat() -> None:
    """Enter MPI's progress engine with a cheap probe, so that the failure detector can send its heartbeat."""
    if not MPI.Is_finalized():
        MPI.COMM_SELF.Iprobe()


class Pulse:
    """A thread that calls MPI every BEAT_S seconds, and records the longest gap between its iterations.

    Open MPI sends heartbeats only during MPI calls, so a rank that computes for seconds would be declared dead. Its
    detector has a thread for this purpose, but that is unsafe in Open MPI 5.0.11: with two threads inside MPI, an
    agreement can return a pointer instead of the agreed value (era_cb_fn, in coll_ftagree_earlyreturning.c, copies a
    message over the fields that follow it), and MPI_Finalize hangs. This thread therefore calls MPI only when
    `mpi_lock` is free.
    """

    def __init__(self) -> None:
        """Start the heartbeat thread if the failure detector is enabled and MPI supports threads."""
        self.mpi_lock = threading.RLock()
        """Hold this lock to keep the heartbeat thread out of MPI."""
        self._last, self._longest = time.monotonic(), 0.0
        self._stop = threading.Event()
        if detection_time_s() < math.inf and MPI.Query_thread() == MPI.THREAD_MULTIPLE:
            thread = threading.Thread(target=self._run, name="hpcdl pulse", daemon=True)
            thread.start()
            atexit.register(thread.join)
            atexit.register(self._stop.set)  # exit hooks run in reverse: stop, join, then MPI_Finalize

    def _run(self) -> None:
        """Run the heartbeat loop: record the longest gap, and call MPI unless another thread holds the lock."""
        while not self._stop.wait(BEAT_S):
            now = time.monotonic()
            self._longest, self._last = max(self._longest, now - self._last), now
            if self.mpi_lock.acquire(blocking=False):
                try:
                    beat()
                finally:
                    self.mpi_lock.release()

    def longest_pause(self) -> float:
        """Return the longest gap between heartbeat iterations since the last call, in seconds, and reset it.

        The current gap counts too, since the process may have just resumed and the thread not yet run.
        """
        longest, self._longest = max(self._longest, time.monotonic() - self._last), 0.0
        return longest


PULSE = Pulse()
"""This process's heartbeat."""
