"""Find out whether another rank of this node is still computing, or waits in a communication call.

The probe is a signal. Python runs its handler only between bytecodes, so a rank that is blocked in MPI never replies.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Set
from contextlib import suppress
from types import FrameType

PROBE, REPLY = signal.SIGURG, signal.SIGWINCH  # by default both are ignored
WRAPPERS = ("run_example", "counted_collective")  # the plugin's own functions around a test's code; they do not wait


class BusyProbe:
    """Sends and answers probes; created on every rank."""

    def __init__(self, pids: Set[int]) -> None:
        """`pids` are the processes of this node's ranks."""
        self._other_pids = pids - {os.getpid()}
        self.has_reply = False
        """Whether a rank has replied to the last probe that it is busy."""
        signal.signal(PROBE, self._on_probe)
        signal.signal(REPLY, self._on_reply)

    def send(self) -> None:
        """Probe the ranks of this node, this one too."""
        self.has_reply = False
        self.signal_others(PROBE)
        signal.pthread_kill(threading.main_thread().ident or 0, PROBE)

    def signal_others(self, number: int) -> None:
        """Send a signal to the other ranks of this node."""
        for pid in self._other_pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def _on_probe(self, _: int, frame: FrameType | None) -> None:
        if not is_communicating(frame):
            self.has_reply = True
            self.signal_others(REPLY)

    def _on_reply(self, *_: object) -> None:
        self.has_reply = True


def is_communicating(frame: FrameType | None) -> bool:
    """Return whether the test is in a function of hpcdl or mpi4py, which may wait in Python."""
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package in ("_pytest", "pluggy", "hypothesis", "importlib"):
            return False
        if package in ("hpcdl", "mpi4py") and frame.f_code.co_name not in WRAPPERS:
            return True
        frame = frame.f_back
    return False
