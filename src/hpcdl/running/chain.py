"""Persistent plans that run one after the other, as one non-blocking call."""

from __future__ import annotations

import threading
from collections.abc import Iterator

from hpcdl.ranks.progress import engine, in_flight
from hpcdl.running.plan import Plan, Work


class Chain:
    """Starts each plan when the one before has completed. The iterator may compute in between, on any thread."""

    _work: Work | None = None
    _error: Exception | None = None

    def __init__(self, plans: Iterator[Plan]) -> None:
        self._plans, self._lock = plans, threading.Lock()
        self._start_next()
        if self._work is not None:
            in_flight[self] = self._ground
            if engine.idle:
                engine.wake()

    def _start_next(self) -> None:
        self._work = None
        if (plan := next(self._plans, None)) is not None:
            self._ground, self._work = plan.ground, plan.start(aside=True)

    def drive(self) -> bool:
        """Advance without blocking, and return whether anything moved."""
        if not self._lock.acquire(blocking=False):
            return False
        moved = False
        try:
            while (work := self._work) is not None:
                moved |= work.drive()
                if not work.has_ended:
                    break
                work.go_on(bool)  # which raises its error
                self._start_next()
        except Exception as error:
            self._work, self._error = None, error
        finally:
            if self._work is None:
                in_flight.pop(self, None)
            self._lock.release()
        return moved

    def is_neglected(self, before_ns: int) -> bool:
        """Return whether its plan began before that time, and nobody waits for it."""
        return (work := self._work) is not None and work.is_neglected(before_ns)

    def wait(self) -> None:
        """Block until the last plan has completed. Raise what went wrong."""
        while self in in_flight:
            with self._lock:  # so that nobody else polls it meanwhile
                if self._work is not None:
                    self._work.wait()
            self.drive()
        if self._error is not None:
            raise self._error
