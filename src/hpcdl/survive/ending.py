"""How a process ends when ranks have been lost: never by MPI_Finalize, which may wait for the dead for ever."""

from __future__ import annotations

import atexit
import os
import signal
import sys
from types import TracebackType
from typing import Any, NoReturn

from mpi4py import MPI

_open_groups: set[object] = set()
"""Whose other ranks must hear of it if this one ends."""
_skip_finalize = False
"""Does this process know of losses that MPI does not?"""


def leave(status: int = 0) -> NoReturn:
    """End this process now, with its exit hooks run and its output written, but without MPI_Finalize."""
    atexit.unregister(_at_exit)
    atexit._run_exitfuncs()
    _exit_now(status)


def group_opened(group: object) -> None:
    """From now on this process ends without MPI_Finalize where ranks are lost, and without the others if it raises."""
    _open_groups.add(group)
    if not isinstance(sys.excepthook, _ExitOnlyThisRank):
        sys.excepthook = _ExitOnlyThisRank(sys.excepthook)
        atexit.unregister(_at_exit)
        atexit.register(_at_exit)


def group_closed(group: object) -> None:
    """The others need not hear of it any more."""
    _open_groups.discard(group)
    if isinstance(sys.excepthook, _ExitOnlyThisRank) and not _open_groups and not _must_skip_finalize():
        sys.excepthook = sys.excepthook.before


def skip_finalize() -> None:
    """This process must not end by MPI_Finalize any more."""
    global _skip_finalize
    _skip_finalize = True


def _must_skip_finalize() -> bool:
    return _skip_finalize or MPI.COMM_WORLD.Get_failed().size > 0


def _at_exit() -> None:
    if os.getpid() == _rank_pid and not MPI.Is_finalized() and (_open_groups or _must_skip_finalize()):
        _exit_now(0)


def _exit_now(status: int) -> NoReturn:
    for stream in (sys.stdout, sys.stderr):
        stream.flush()
    if status and _open_groups:
        # Of a rank that exits with another status than 0 Open MPI tells the others nothing, and they would wait for it.
        os.kill(os.getpid(), signal.SIGKILL)
    os._exit(status)


class _ExitOnlyThisRank:
    """An excepthook that shows the error, and ends this process and no other one."""

    def __init__(self, before: Any) -> None:
        self.before = before

    def __call__(self, kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        # The hook before this one ends the job, and the one before that only shows the error.
        getattr(self.before, "before", self.before)(kind, error, trace)
        if os.getpid() == _rank_pid:  # a forked child is no rank
            leave(130 if issubclass(kind, KeyboardInterrupt) else 1)


_rank_pid = os.getpid()
