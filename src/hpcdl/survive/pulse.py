"""Does this process live, and was it frozen? A thread of it tells MPI, and would have been frozen too.

Importing this starts MPI and the thread.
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
    os.environ[DETECTOR_THREAD_VARIABLE] = "0"  # in time: MPI is told when it starts; why, says Pulse

from mpi4py import MPI  # noqa: E402

TRUE_VALUES = ("1", "true", "yes", "enabled")
"""What Open MPI takes for that."""
BEAT_S = 0.1


def setting(name: str, default: str = "0") -> str:
    """A parameter of Open MPI, as mpiexec --mca or the user's environment has it."""
    return os.environ.get(f"OMPI_MCA_mpi_ft_{name}", default)


def has_ulfm() -> bool:
    """Was MPI started such that ranks can go on where one is lost?"""
    return MPI.get_vendor()[0] == "Open MPI" and setting("enable").lower() in TRUE_VALUES


def detection_time_s() -> float:
    """After how many seconds of silence Open MPI's detector has surely given a rank up; never, if it is off."""
    if setting("detector").lower() not in TRUE_VALUES:
        return math.inf
    return float(setting("detector_timeout", "10")) + 2 * float(setting("detector_period", "3"))


def beat() -> None:
    """Give MPI the time to tell the others that this process lives."""
    if not MPI.Is_finalized():
        MPI.COMM_SELF.Iprobe()


class Pulse:
    """Beats ten times a second, where Open MPI's detector is on, and remembers how long it has not.

    With each beat MPI may tell the others that this process lives, which it else does only while it is called: a rank
    that computes for seconds would be taken for dead. The detector has a thread for that, but where two threads meet in
    MPI, an agreement of Open MPI 5.0.11 takes a pointer for what was agreed to (era_cb_fn, in
    coll_ftagree_earlyreturning.c, copies a message over the fields behind it), and MPI_Finalize never ends. So this one
    beats only while nobody holds `mpi`.
    """

    def __init__(self) -> None:
        self.mpi_lock = threading.RLock()
        """Held by the thread that is in MPI, if the other one must not be."""
        self._last, self._longest = time.monotonic(), 0.0
        self._stop = threading.Event()
        if detection_time_s() < math.inf and MPI.Query_thread() == MPI.THREAD_MULTIPLE:
            thread = threading.Thread(target=self._run, name="hpcdl pulse", daemon=True)
            thread.start()
            atexit.register(thread.join)
            atexit.register(self._stop.set)  # this one comes first, and both ahead of MPI_Finalize

    def _run(self) -> None:
        while not self._stop.wait(BEAT_S):
            now = time.monotonic()
            self._longest, self._last = max(self._longest, now - self._last), now
            if self.mpi_lock.acquire(blocking=False):
                try:
                    beat()
                finally:
                    self.mpi_lock.release()

    def longest_pause(self) -> float:
        """The longest pause in seconds since it was last asked, or the one from which this process just wakes."""
        longest, self._longest = max(self._longest, time.monotonic() - self._last), 0.0
        return longest


PULSE = Pulse()
"""Of this process."""
