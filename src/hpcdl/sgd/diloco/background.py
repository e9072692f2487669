"""A thread that runs blocking collectives while the caller computes. Importing this starts MPI."""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any, TypeVar

from mpi4py import MPI

from hpcdl.logs import warn
from hpcdl.ranks.channel import channel
from hpcdl.ranks.waits import watched

T = TypeVar("T")

TESTS, SLEEP_S = 16, 1e-3
"""MPI moves data only while it is called, and one test may move only 8 KiB. So the thread tests several times in a row,
and then sleeps to leave the core and the interpreter to the training."""


class Background:
    """Runs tasks in order on one thread. They communicate on `comm`, a duplicate that others may use after `drain`.

    All ranks submit the same tasks in the same order. Python's exit, MPI.Finalize and freeing the original communicator
    wait for the tasks.
    """

    def __init__(self, original: MPI.Intracomm) -> None:
        self.comm = watched(original).Dup()
        channel(self.comm).pause = self._pause
        self._threads = ThreadPoolExecutor(1, "hpcdl exchange")
        self._has_thread = MPI.Query_thread() == MPI.THREAD_MULTIPLE
        self._last: Future[Any] | None = None
        self._may_sleep, self._tests = False, 0

    def submit(self, task: Callable[[], T]) -> Future[T]:
        """Start a task after the earlier ones. If MPI allows no second thread, run it now."""
        if self._has_thread:
            self._may_sleep = True
            self._last = future = self._threads.submit(task)
            return future
        if self._last is None and self.comm.rank == 0:
            warn("exchanges cannot overlap the steps, as MPI was not started with MPI.THREAD_MULTIPLE")
        self._last = future = Future()
        future.set_result(task())
        return future

    def wait(self, future: Future[Any]) -> None:
        """Wait until a task has ended. The thread does not sleep meanwhile."""
        self._may_sleep = False
        wait([future])
        self._may_sleep = not (self._last is None or self._last.done())

    def drain(self) -> None:
        """Wait until all tasks have ended."""
        if self._last is not None:
            self.wait(self._last)

    def close(self) -> None:
        """Wait for the tasks, end the thread and free the duplicate (a collective call)."""
        self.drain()
        self._threads.shutdown()
        self.comm.Free()

    def _pause(self) -> None:
        self._tests += 1
        if self._may_sleep and self._tests % TESTS == 0:
            time.sleep(SLEEP_S)


def background_of(comm: MPI.Intracomm | None) -> Background:
    """Return the one background of a communicator. The first call is collective."""
    channel(comm)  # which refuses what is no intracommunicator
    comm = MPI.COMM_WORLD if comm is None else comm
    found = comm.Get_attr(_KEYVAL)
    if not isinstance(found, Background):
        comm.Set_attr(_KEYVAL, found := Background(comm))
        _all.add(found)
    return found


def _freed(comm: MPI.Comm, keyval: int, background: Background) -> None:
    if comm != MPI.COMM_WORLD and comm != MPI.COMM_SELF:  # these end with MPI, where nothing may be collective
        background.close()


def _finalizing(comm: MPI.Comm, keyval: int, value: object) -> None:
    for each in list(_all):
        each.drain()


_all: weakref.WeakSet[Background] = weakref.WeakSet()
_KEYVAL = MPI.Comm.Create_keyval(delete_fn=_freed)
# MPI_Finalize begins by deleting the attributes of COMM_SELF.
MPI.COMM_SELF.Set_attr(MPI.Comm.Create_keyval(delete_fn=_finalizing), True)
