"""How a rank that raises ends the whole job: else the others would wait for it for ever.

Nothing here starts MPI: a rank that raises before it has is ended by its launcher.
"""

from __future__ import annotations

import fcntl
import os
import sys
import termios
import time
from array import array
from contextlib import redirect_stderr, suppress
from io import StringIO
from types import TracebackType
from typing import Any

from hpcdl.errors import RankEndedError

BEHIND_S = 0.5
READ_S, PASSED_ON_S = 2.0, 0.3
"""How long the launcher's process on this node may take to read, and then to send it on."""
TOLD_S = 2 * (READ_S + PASSED_ON_S)
"""So long a rank that has nothing else to tell waits for another one to end the job."""


_console: list[tuple[int, str]] = []
_ends_job = True


def also_report_to(descriptor: int, note: str) -> None:
    """Copy reports, followed by `note`, to the console of a rank whose standard error is redirected."""
    _console[:] = [(descriptor, note)]


def report_to_console(text: str) -> None:
    """Write to the console if this rank's standard error does not lead there."""
    for descriptor, note in _console:
        with suppress(OSError), open(descriptor, "wb", closefd=False) as console:
            console.write(f"{text}{note}".encode(errors="replace"))


def report(text: str) -> None:
    """Print why a job ends or stalls. Never raises: with its log on a full disk, the job must still end."""
    with suppress(OSError, ValueError):
        sys.stdout.flush()
    with suppress(OSError, ValueError):
        sys.stderr.write(text)  # in one write, or the ranks' lines would mix
        sys.stderr.flush()
    report_to_console(text)


def leave_ends_to_launcher() -> None:
    """From now on raise errors and end no process, as gloo does. It is for ranks that no MPI launcher has started."""
    global _ends_job
    _ends_job = False


def ends_job() -> bool:
    """Return whether a failed rank is to end the whole job."""
    return _ends_job


def install_abort_hook() -> None:
    """Have an exception that nobody catches end the job, if there is one by then."""
    if not isinstance(sys.excepthook, _Abort):
        sys.excepthook = _Abort(sys.excepthook)


def wait_until_read(*others: int) -> None:
    """Give the launcher time to pass on what this rank has printed: of a job that is aborted it drops the rest.

    `others` are descriptors that it has printed to besides those of sys.stdout and sys.stderr.
    """
    end = time.monotonic() + READ_S
    descriptors = list(others)
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):  # closed, or not a file
            stream.flush()
            descriptors.append(stream.fileno())
    for descriptor in descriptors:
        with suppress(OSError):  # no pipe
            while time.monotonic() < end and _unread(descriptor):
                time.sleep(0.01)
    time.sleep(PASSED_ON_S)


def _unread(descriptor: int) -> int:
    """How many bytes stand in a pipe."""
    count = array("i", [0])
    fcntl.ioctl(descriptor, termios.FIONREAD, count)
    return count[0]


class _Abort:
    """An excepthook that shows the error as the one before it does, and ends the job.

    What several ranks raise alike, called from the same lines, one of them shows.
    """

    def __init__(self, before: Any) -> None:
        self.before, self.process = before, os.getpid()

    def __call__(self, kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        MPI = sys.modules.get("mpi4py.MPI")
        runs = MPI is not None and MPI.Is_initialized() and not MPI.Is_finalized() and MPI.COMM_WORLD.size > 1
        if not runs or not _ends_job or os.getpid() != self.process:  # a forked child is no rank
            self.before(kind, error, trace)
            return
        assert MPI is not None
        world = MPI.COMM_WORLD
        watch = sys.modules.get("hpcdl.diagnostics.watch")
        if watch is not None:
            watch.flush()
        with suppress(OSError, ValueError):
            sys.stdout.flush()
        if isinstance(error, RankEndedError):  # who has ended may be about to say why, and to end the job
            time.sleep(BEHIND_S)
        with redirect_stderr(StringIO()) as text:
            self.before(kind, error, trace)
        if watch is not None and watch.told_elsewhere(text.getvalue()):
            time.sleep(TOLD_S)
        who = f"rank {world.rank} of {world.size} on {os.uname().nodename} raised, and ends the job:"
        # torch's init_process_group puts a hook around this one that collects what is written, to show it afterwards.
        collected = isinstance(sys.stderr, StringIO) and sys.__stderr__ is not None
        with redirect_stderr(sys.__stderr__ if collected else sys.stderr):
            report(f"{who}\n{text.getvalue()}")
            wait_until_read()
        world.Abort(130 if issubclass(kind, KeyboardInterrupt) else 1)
