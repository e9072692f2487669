"""Persistent plans that run one after the other, as one non-blocking call."""

from __future__ import annotations

from collections.abc import Iterator

from hpcdl.comm.progress import engine, in_flight
from hpcdl.errors import HpcdlError
from hpcdl.runtime.plan import Plan, Work
from hpcdl.utils.locks import TryLock


class Chain:
    """Starts each plan when the one before has completed. The iterator may compute in between, on any thread."""

    _work: Work | None = None
    _error: BaseException | None = None

    def __init__(self, plans: Iterator[Plan]) -> None:
        """Register the chain as in flight. Starting a plan already sends, so even the first is left to `drive`."""
        self._plans, self._lock = plans, TryLock()
        self._plan: Plan | None = next(plans)
        owner = self._plan.owner
        try:
            in_flight[self] = owner
            engine.wake() if engine.is_polled() else engine.alert()
        except BaseException as interrupt:  # the caller gets no chain to wait for
            owner.interrupt(interrupt, self)
            in_flight.pop(self, None)
            raise

    def drive(self) -> bool:
        """Advance without blocking, and return whether anything moved."""
        return bool(self._lock.attempt(self._advance))

    def _advance(self) -> bool:
        moved = False
        try:
            while self._plan is not None:
                work = self._work = self._work or self._plan.start(aside=True)
                moved |= work.drive()
                if not work.has_ended:
                    break
                work.go_on(bool)  # which raises its error
                self._work, self._plan, moved = None, next(self._plans, None), True
        except BaseException as error:  # a signal handler's may have left a run, or the iterator, half-way
            plan, self._work, self._plan, self._error = self._plan, None, None, error
            if plan is not None:
                plan.owner.interrupt(error, plan)
            if not isinstance(error, Exception):
                self._error = HpcdlError(f"these collectives were interrupted half-way by {error!r}")
                raise  # the user's Ctrl-C
        finally:
            if self._plan is None:
                in_flight.pop(self, None)
        return moved

    def is_neglected(self, before_ns: int) -> bool:
        """Return whether the current plan has yet to start, or began before that time and nobody waits for it."""
        return (work := self._work) is None or work.is_neglected(before_ns)

    def wait(self) -> None:
        """Block until the last plan has completed. Raise the error of a plan or of the iterator, if there was one."""
        while self in in_flight:
            try:
                with self._lock:  # so that nobody else polls it meanwhile
                    if self._work is not None:
                        self._work.wait()
            finally:
                self.drive()  # which also ends the chain after an error
        if self._error is not None:
            raise self._error
