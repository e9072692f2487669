"""Process exit for fault-tolerant jobs: skip MPI_Finalize, which may wait forever for a failed rank."""

from __future__ import annotations

import atexit
import os
import signal
import sys
from types import TracebackType
from typing import Any, NoReturn

from mpi4py import MPI

_open_groups: set[object] = set()
"""The fault-tolerant groups that this process has not closed. Their other members must be notified if it exits."""
_skip_finalize = False
"""Whether MPI_Finalize is unsafe even if MPI knows of no failure in COMM_WORLD."""


def leave(status: int = 0) -> NoReturn:
    """Exit with `status` after running the exit hooks and flushing the output, but without calling MPI_Finalize.

    With a nonzero status and a `Survivors` that is still open, the process ends by SIGKILL, so that the other ranks
    detect its failure.
    """
    atexit.unregister(_at_exit)
    atexit._run_exitfuncs()
    _exit_now(status)


def group_opened(group: object) -> None:
    """Register a fault-tolerant group, and install two hooks unless they are already installed.

    The excepthook makes an uncaught exception end only this rank, not the job. The exit hook skips MPI_Finalize if
    ranks have failed or a group is still open.
    """
    _open_groups.add(group)
    if not isinstance(sys.excepthook, _ExitOnlyThisRank):
        sys.excepthook = _ExitOnlyThisRank(sys.excepthook)
        atexit.unregister(_at_exit)
        atexit.register(_at_exit)


def group_closed(group: object) -> None:
    """Unregister a group. Restore the previous excepthook if it was the last one and no rank has failed."""
    _open_groups.discard(group)
    if isinstance(sys.excepthook, _ExitOnlyThisRank) and not _open_groups and not _must_skip_finalize():
        sys.excepthook = sys.excepthook.previous_hook


def skip_finalize() -> None:
    """Make this process exit without MPI_Finalize, which could hang waiting for ranks that are gone."""
    global _skip_finalize
    _skip_finalize = True


def _must_skip_finalize() -> bool:
    """Return whether MPI_Finalize could hang: `skip_finalize` was called, or MPI knows of a failed rank."""
    return _skip_finalize or MPI.COMM_WORLD.Get_failed().size > 0


def _at_exit() -> None:
    """Exit before mpi4py calls MPI_Finalize, if a group is open or a rank has failed. Do nothing in a forked child."""
    if os.getpid() == _rank_pid and not MPI.Is_finalized() and (_open_groups or _must_skip_finalize()):
        _exit_now(0)


def _exit_now(status: int) -> NoReturn:
    """Flush the output and terminate the process immediately, in a way that the other ranks can detect."""
    for stream in (sys.stdout, sys.stderr):
        stream.flush()
    if status and _open_groups:
        # Open MPI does not report a rank that exits with a nonzero status, so the others would hang. It reports a kill.
        os.kill(os.getpid(), signal.SIGKILL)
    os._exit(status)


class _ExitOnlyThisRank:
    """An excepthook that prints the exception and exits this process without aborting the job."""

    def __init__(self, previous_hook: Any) -> None:
        """Remember the excepthook that this one replaces."""
        self.previous_hook = previous_hook

    def __call__(self, kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        """Print the exception, then exit with status 130 for KeyboardInterrupt and 1 for any other."""
        # If the replaced hook is hpcdl's, which aborts the job, bypass it and call the hook that it wraps.
        getattr(self.previous_hook, "previous_hook", self.previous_hook)(kind, error, trace)
        if os.getpid() == _rank_pid:  # a forked child is not a rank
            leave(130 if issubclass(kind, KeyboardInterrupt) else 1)


_rank_pid = os.getpid()
