"""A process that is watched: if MPI ends it, or never lets go of it, somebody can still say so.

The one that is examined is the child of the process that the launcher has started, which itself never touches MPI. The
child tells it how far it is.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys
import time
from contextlib import suppress
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

STARTED = "MPI has started"

# A start of a thousand processes from a slow disk takes a minute.
START_S, PHASE_S = 120.0, 60.0


class End(NamedTuple):
    """How the child ended."""

    status: int | None
    """Its exit status, negative for a signal; None if it was stuck, and has been killed."""
    phase: str
    """What it did last."""
    told: dict[str, Any]
    """What else it has told."""

    @property
    def how(self) -> str:
        """In words."""
        if self.status is None:
            return "hung"
        return f"was ended by signal {-self.status}" if self.status < 0 else f"ended with status {self.status}"


class Child:
    """The side of the process that is examined."""

    def __init__(self, watcher: Connection) -> None:
        self._watcher = watcher

    def tell(self, phase: str, **facts: Any) -> None:
        """Tell the watcher what this process is at now, and what it knows."""
        with suppress(OSError):
            self._watcher.send((phase, facts))


def watched(start_s: float = START_S, phase_s: float = PHASE_S) -> Child | End:
    """Fork: a Child in the child; in the watcher how it ended, killed if MPI or a later phase took too long."""
    receiver, sender = Pipe(duplex=False)
    sys.stdout.flush()
    sys.stderr.flush()
    watcher = os.getpid()
    pid = os.fork()
    if pid == 0:
        receiver.close()
        die_with_parent(watcher)
        return Child(sender)
    sender.close()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the child gets it too, and ends
    phase = "its start"
    all_facts = dict[str, Any]()
    stuck = True
    limit = time.monotonic() + start_s
    try:
        while receiver.poll(max(0.0, limit - time.monotonic())):
            phase, facts = receiver.recv()
            all_facts |= facts
            if STARTED in all_facts:
                limit = time.monotonic() + phase_s
        os.kill(pid, signal.SIGKILL)
    except (EOFError, OSError):  # it has ended, perhaps in the middle of a word
        stuck = False
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return End(None if stuck else status, phase, all_facts)


def die_with_parent(parent: int) -> None:
    """End when the parent does, however it does: the launcher kills the watcher, which is all it knows of."""
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).prctl(1, signal.SIGKILL)  # PR_SET_PDEATHSIG, on Linux
    if os.getppid() != parent:
        os._exit(1)
