"""Functions with blocking collectives, such as compressors and users' hooks, that run while the rank computes."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any, TypeVar

from hpcdl.ranks.progress import background, engine, has_threads
from hpcdl.watching.record import BEGAN, NEEDED, THREAD, copied, now, operations

T = TypeVar("T")


class Jobs:
    """A queue of functions that the progress engine calls one after the other.

    Their collectives need a communicator that nothing else uses meanwhile. They sleep between their looks at MPI
    unless somebody waits for the queue, or it is `eager`: for a rank with a core to spare.
    """

    def __init__(self, *, eager: bool = False) -> None:
        self._queue: deque[tuple[Callable[[], Any], Future[Any]]] = deque()
        self._lock, self._is_running = threading.Lock(), False
        self._last: Future[Any] | None = None
        self._eager, self._awaited_at = eager, 0

    def submit(self, job: Callable[[], T]) -> Future[T]:
        """Start a job after the earlier ones, and return its future. If MPI allows no second thread, run it now."""
        future: Future[T] = Future()
        self._last = future
        if not has_threads():
            future.set_result(job())
            return future
        with self._lock:
            self._queue.append((job, future))
            starts, self._is_running = not self._is_running, True
        if starts:
            engine.run(self._work)
        return future

    def wait(self, future: Future[Any]) -> None:
        """Wait until a job has returned or raised."""
        self._awaited_at = now()
        try:
            wait([future])
        finally:
            self._awaited_at = 0

    def drain(self) -> None:
        """Wait until all jobs have returned or raised."""
        if self._last is not None:
            self.wait(self._last)

    def _work(self) -> None:
        background.is_urgent = lambda: self._eager or bool(self._awaited_at)
        while self._run_next():
            pass
        background.is_urgent = None

    def _run_next(self) -> bool:
        with self._lock:
            if not self._queue:
                self._is_running = False
                return False
            job, future = self._queue.popleft()
        end: Callable[[Any], None] = future.set_result
        began = now()
        try:
            outcome = job()
        except BaseException as error:
            end, outcome = future.set_exception, error
        del job  # the waiter may count on its arguments being free
        self._note_exposure(began)
        end(outcome)
        return True

    def _note_exposure(self, began: int) -> None:
        """Record for the operations of the job that began then since when the rank has waited for them."""
        thread = threading.get_ident()
        for operation in reversed(copied(operations)):
            if operation[BEGAN] < began:
                break
            if operation[THREAD] == thread:
                operation[NEEDED:] = [self._awaited_at]
