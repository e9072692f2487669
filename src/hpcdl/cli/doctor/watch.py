"""Run the doctor's checks in a forked child, so that a crash or hang in MPI can still be reported.

The process that the launcher started never touches MPI. It watches the child, which sends its progress through a pipe.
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

STARTED, RAISED, EXTRA_S = "MPI has started", "error", "extra seconds"
"""Facts that the child may send. The last extends the time limit of the phase that it comes with."""

# The time limits of MPI's start and of each later phase. Starting a thousand processes from a slow disk takes a minute.
START_S, PHASE_S = 120.0, 60.0
IMPORT_S = 300.0
"""The extra time of a phase that imports torch or CuPy. A first import from a shared file system can take minutes."""


class End(NamedTuple):
    """How the child ended."""

    status: int | None
    """Its exit status, negative for a signal; None if it hung and was killed."""
    phase: str
    """The last phase that it announced."""
    facts: dict[str, Any]
    """The other facts that it sent."""

    @property
    def description(self) -> str:
        """A phrase that describes how the child ended, such as "hung" or "was ended by signal 11"."""
        if RAISED in self.facts:
            return f"raised {self.facts[RAISED]}"
        if self.status is None:
            return "hung"
        return f"was ended by signal {-self.status}" if self.status < 0 else f"ended with status {self.status}"


class Child:
    """The child's end of the pipe to its watching parent."""

    def __init__(self, watcher: Connection) -> None:
        """Keep the sending end of the pipe on which the forked child reports its progress to the parent."""
        self._watcher = watcher

    def report_phase(self, phase: str, **facts: Any) -> None:
        """Send the parent the phase that starts now, and any facts that would help to explain a failure."""
        with suppress(OSError):
            self._watcher.send((phase, facts))


def watched(start_s: float = START_S, phase_s: float = PHASE_S) -> Child | End:
    """Fork. In the child, return a `Child` at once. In the parent, wait for the child to end, and return its `End`.

    The parent kills the child if MPI has not started within `start_s` seconds, or if a later phase exceeds `phase_s`.
    The child runs the doctor's checks, so that the parent can still report a crash or hang in MPI.
    """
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
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the child gets Ctrl-C too, and exits
    phase = "its start"
    all_facts = dict[str, Any]()
    stuck = True
    limit = time.monotonic() + start_s
    try:
        while receiver.poll(max(0.0, limit - time.monotonic())):
            phase, facts = receiver.recv()
            all_facts |= facts
            if STARTED in all_facts:
                limit = time.monotonic() + phase_s + facts.get(EXTRA_S, 0)
        os.kill(pid, signal.SIGKILL)
    except EOFError, OSError:  # the child has exited, perhaps in the middle of a message
        stuck = False
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return End(None if stuck else status, phase, all_facts)


def die_with_parent(parent: int) -> None:
    """Make this process die when its parent does, since the launcher knows and kills only the parent.

    Exit at once if the parent, whose PID is `parent`, is already gone.
    """
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).prctl(1, signal.SIGKILL)  # PR_SET_PDEATHSIG, on Linux
    if os.getppid() != parent:
        os._exit(1)
