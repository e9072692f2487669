"""Abort the job when one rank raises an uncaught exception, since the others would wait for it for ever.

Nothing here starts MPI. If a rank raises before MPI is initialised, its launcher ends the job.
"""

from __future__ import annotations

import fcntl
import os
import sys
import termios
import time
from array import array
from collections.abc import Callable
from contextlib import redirect_stderr, suppress
from io import StringIO
from types import TracebackType
from typing import TYPE_CHECKING, Any

from hpcdl.errors import RankEndedError
from hpcdl.utils.redaction import scrubbed

if TYPE_CHECKING:
    from mpi4py import MPI

CAUSE_FIRST_S = 0.5
"""How long a rank that raises RankEndedError delays its report, so that the original error comes first."""
READ_S, FORWARD_S = 2.0, 0.3
"""How long the launcher's process on this node may take to read a rank's output, and then to forward it."""
OTHER_REPORT_S = 2 * (READ_S + FORWARD_S)
"""How long a rank waits for the abort when another rank is printing the same error."""
ULFM_TURN_S, ULFM_TURNS = 1.0, 10
"""Under ULFM, how long a rank waits for each lower rank to abort the job, and for how many of them at most."""


_console: list[tuple[int, str]] = []
_ends_job = True
_stop_checks: list[Callable[[], bool]] = []
_abort_listeners: list[Callable[[int], None]] = []


def also_report_to(descriptor: int, note: str) -> None:
    """Copy reports, followed by `note`, to the console of a rank whose standard error is redirected."""
    _console[:] = [(descriptor, note)]


def report_to_console(text: str) -> None:
    """Copy a report to the console, if this rank's standard error is redirected elsewhere."""
    for descriptor, note in _console:
        with suppress(OSError), open(descriptor, "wb", closefd=False) as console:
            console.write(f"{text}{note}".encode(errors="replace"))


def report(text: str) -> None:
    """Print why a job ends or stalls. Never raises: with its log on a full disk, the job must still end."""
    text = scrubbed(text)
    with suppress(OSError, ValueError):
        sys.stdout.flush()
    with suppress(OSError, ValueError):
        sys.stderr.write(text)  # in one write, or the ranks' lines would mix
        sys.stderr.flush()
    report_to_console(text)


def leave_ends_to_launcher() -> None:
    """From now on, raise errors instead of aborting the job, as gloo does. For ranks without an MPI launcher."""
    global _ends_job
    _ends_job = False


def ends_job() -> bool:
    """Return whether a failed rank is to end the whole job."""
    return _ends_job


def spare_while(is_requested: Callable[[], bool]) -> None:
    """Have `is_stopping` ask this function. hpcdl run calls it on all ranks."""
    _stop_checks[:] = [is_requested]


def tell_before_abort(listener: Callable[[int], None]) -> None:
    """Have `abort_job` call this function with the status."""
    _abort_listeners[:] = [listener]


def may_raise_in_waits() -> bool:
    """Return whether a lost rank may become an error in the others, and no abort. All ranks get the same answer."""
    return not _ends_job or bool(_stop_checks)


def is_stopping() -> bool:
    """Return whether ranks leave because of a request to stop. An abort would then cut off those that still save."""
    return any(is_requested() for is_requested in _stop_checks)


def install_abort_hook() -> None:
    """Install an excepthook that aborts the job if MPI is running on several ranks when it is called."""
    if not isinstance(sys.excepthook, _Abort):
        sys.excepthook = _Abort(sys.excepthook)


def adopt_abort_hook() -> None:
    """Make the inherited excepthook this process's own. For a child that was forked to be the rank."""
    if isinstance(sys.excepthook, _Abort):
        sys.excepthook.process = os.getpid()


def has_failed() -> bool:
    """Return whether the exiting program is known to have failed.

    Python shows exit handlers an uncaught exception, but not the status of `sys.exit`.
    """
    error = sys.exc_info()[1]  # a worker of multiprocessing runs its hooks in a `finally`
    return bool(error.code if isinstance(error, SystemExit) else error) or hasattr(sys, "last_value")


def wait_until_read(*extra_descriptors: int) -> None:
    """Wait until the launcher has forwarded this rank's output. An abort would discard what it has not.

    `extra_descriptors` are file descriptors to wait for besides those of sys.stdout and sys.stderr.
    """
    end = time.monotonic() + READ_S
    descriptors = list(extra_descriptors)
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):  # closed, or not a file
            stream.flush()
            descriptors.append(stream.fileno())
    for descriptor in descriptors:
        with suppress(OSError):  # no pipe
            while time.monotonic() < end and _unread(descriptor):
                time.sleep(0.01)
    time.sleep(FORWARD_S)


def abort_job(world: MPI.Intracomm, status: int) -> None:
    """End all ranks, once the launcher has forwarded this rank's output."""
    try:
        wait_until_read()
        for listener in _abort_listeners:  # not sooner: the report of a peer's death, the likely cause, comes first
            listener(status)
        # Under ULFM, Open MPI 5's mpiexec may hang, or return 0, if several ranks abort at the same moment.
        if os.environ.get("OMPI_MCA_mpi_ft_enable", "0") not in ("0", "false"):  # noqa: SIM112
            time.sleep(ULFM_TURN_S * min(world.rank, ULFM_TURNS))
    finally:  # also if a signal handler raises
        world.Abort(status)


def _unread(descriptor: int) -> int:
    """Return the number of unread bytes in a pipe."""
    count = array("i", [0])
    fcntl.ioctl(descriptor, termios.FIONREAD, count)
    return count[0]


class _Abort:
    """An excepthook that prints the error through the previous hook, and aborts the job.

    If several ranks have the same traceback, only one of them prints it.
    """

    def __init__(self, previous_hook: Any) -> None:
        """Wrap the previous excepthook, and remember this process's ID to recognise a forked child."""
        self.previous_hook = previous_hook
        self.process = os.getpid()

    def __call__(self, kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        """Print an uncaught exception with this rank's number and host, and abort the MPI job.

        Without other ranks, without an MPI launcher, or in a forked child, only the previous hook is called.
        """
        MPI = sys.modules.get("mpi4py.MPI")
        has_peers = MPI is not None and MPI.Is_initialized() and not MPI.Is_finalized() and MPI.COMM_WORLD.size > 1
        if not has_peers or not _ends_job or os.getpid() != self.process:  # a forked child is not a rank
            self.previous_hook(kind, error, trace)
            return
        assert MPI is not None
        world = MPI.COMM_WORLD
        watch = sys.modules.get("hpcdl.diagnostics.watch")
        if watch is not None:
            watch.flush()
        with suppress(OSError, ValueError):
            sys.stdout.flush()
        if isinstance(error, RankEndedError):  # the rank that has ended may be about to print the cause
            time.sleep(CAUSE_FIRST_S)
        with redirect_stderr(StringIO()) as text:
            self.previous_hook(kind, error, trace)
        if watch is not None and watch.is_reported_elsewhere(text.getvalue()):
            time.sleep(OTHER_REPORT_S)
        heading = f"rank {world.rank} of {world.size} on {os.uname().nodename} raised, and ends the job:"
        # torch's init_process_group wraps this hook in one that buffers stderr, and the abort would lose that buffer.
        collected = isinstance(sys.stderr, StringIO) and sys.__stderr__ is not None
        with redirect_stderr(sys.__stderr__ if collected else sys.stderr):
            report(f"{heading}\n{text.getvalue()}")
            abort_job(world, 130 if issubclass(kind, KeyboardInterrupt) else 1)
