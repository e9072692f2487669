"""Functions with blocking collectives, such as compressors and users' hooks, that run while the rank computes."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any, TypeVar

from hpcdl.comm.progress import LAST_NAP_S, background, engine, has_threads
from hpcdl.diagnostics.record import STARTED, THREAD, WAIT_STARTED, copied, now, operations

T = TypeVar("T")


class Jobs:
    """A queue of functions that the progress thread calls in order.

    Their collectives need a communicator that nothing else uses meanwhile. They sleep for up to `nap_s` between polls,
    to leave the core to the computation, unless a thread waits for the queue.
    """

    def __init__(self, nap_s: float = LAST_NAP_S, *, never_inline: bool = False) -> None:
        """With `never_inline`, jobs get a thread at any MPI thread level; the caller must not call MPI meanwhile."""
        self._never_inline = never_inline
        self._queue: deque[tuple[Callable[[], Any], Future[Any]]] = deque()
        self._lock, self._is_running = threading.Lock(), False
        self._last_future: Future[Any] | None = None
        self._nap_s, self._awaited_at = nap_s, 0

    def submit(self, job: Callable[[], T]) -> Future[T]:
        """Queue a job and return its future. If MPI allows no second thread, run it now."""
        future: Future[T] = Future()
        self._last_future = future
        if not (has_threads() or self._never_inline):
            future.set_result(job())
            return future
        with self._lock:
            self._queue.append((job, future))
            needs_runner, self._is_running = not self._is_running, True
        if needs_runner and has_threads():
            engine.run(self._run_jobs)
        elif needs_runner:
            threading.Thread(target=self._run_jobs, name="hpcdl jobs", daemon=True).start()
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
        if self._last_future is not None:
            self.wait(self._last_future)

    def _run_jobs(self) -> None:
        background.nap_s = lambda: 0 if self._awaited_at else self._nap_s
        while self._run_next():
            pass
        background.nap_s = None

    def _run_next(self) -> bool:
        """Run the oldest job and complete its future. Return False if there is none."""
        with self._lock:
            if not self._queue:
                self._is_running = False
                return False
            job, future = self._queue.popleft()
        complete: Callable[[Any], None] = future.set_result
        start_ns = now()
        try:
            outcome = job()
        except BaseException as error:
            complete, outcome = future.set_exception, error
        del job  # the waiter may count on its arguments being free
        self._record_wait_time(start_ns)
        complete(outcome)
        return True

    def _record_wait_time(self, start_ns: int) -> None:
        """Record, on this thread's operations since `start_ns`, when the rank began to wait for them."""
        thread = threading.get_ident()
        for operation in reversed(copied(operations)):
            if operation[STARTED] < start_ns:
                break
            if operation[THREAD] == thread:
                operation[WAIT_STARTED:] = [self._awaited_at]
