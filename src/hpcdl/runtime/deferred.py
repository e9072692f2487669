"""Non-blocking calls on a communicator whose set-up has not ended: they start, in their order, when it does."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hpcdl.comm.channel import Channel, raise_interrupted
from hpcdl.comm.progress import drive_all, engine, in_flight
from hpcdl.comm.setup import Opening
from hpcdl.comm.start_and_wait import Waitable
from hpcdl.diagnostics.record import now
from hpcdl.runtime.plan import Work


def when_open(channel: Channel, start: Callable[[], Work]) -> Work:
    """Call `start` now if the channel is open, or else when it opens. Return the call's `Work` or a proxy for it."""
    opening = channel.opening
    return start() if opening is None else _Deferred(channel, opening, start)


class _Deferred(Work):
    """A proxy for the `Work` of a call that starts when the channel's set-up ends."""

    _work: Work | None = None

    def __init__(self, channel: Channel, opening: Opening, start: Callable[[], Work]) -> None:
        self._channel, self._opening, self._began_ns = channel, opening, now()
        try:
            in_flight[self] = channel
            opening.defer(lambda: self._start(start))
            engine.wake()
        except BaseException as interrupt:  # the program gets no work, and the set-up may have no driver
            channel.interrupt(interrupt, opening)
            in_flight.pop(self, None)
            raise

    def _start(self, start: Callable[[], Work]) -> None:
        """Start the real call, now that the set-up has ended, and keep its work or its error."""
        try:
            if self._channel.interrupted:
                raise_interrupted(self._channel.cause, self._channel.failure)
            self._work = start()
        except Exception as error:
            self._error = error
        finally:
            in_flight.pop(self, None)

    @property
    def has_ended(self) -> bool:
        return self._error is not None or (self._work is not None and self._work.has_ended)

    @property
    def is_ordered(self) -> bool:
        return True

    def drive(self) -> bool:
        """Advance the set-up, or the call once it has started, without blocking. Return whether anything moved."""
        if self._work is not None:
            return self._work.drive()
        if self._opening.done:  # an interrupt has kept the call from starting
            in_flight.pop(self, None)
        try:
            return self._opening.Test()
        except Exception as error:  # the set-up failed, which interrupts the channel
            self._error = error
            return True

    def is_neglected(self, before_ns: int) -> bool:
        """Return whether the call was made before that time, so that the progress thread should drive it."""
        return self._began_ns < before_ns

    def go_on(self, passed: Callable[[Waitable], bool]) -> bool:
        """Advance the set-up and then the call while `passed` finds their requests done. Return whether both ended."""
        return passed(self._opening) and self._real_work().go_on(passed)

    def is_completed(self) -> bool:
        """Advance all calls in flight without blocking, and return whether this one has completed or failed."""
        drive_all()
        return self._opening.done and (self._work is None or self._work.is_completed())

    def wait(self) -> None:
        """Block until the set-up and the call have ended. Raise the error of either."""
        self._channel.wait_until_open()
        self._real_work().wait()

    def result(self) -> Any:
        """Wait, and return what the blocking function would."""
        self.wait()
        return self._real_work().result()

    def _real_work(self) -> Work:
        """Return the real call's work. Raise the error that kept it from starting, if there is none."""
        if self._error is not None:
            raise self._error
        if self._work is None:
            raise_interrupted(self._channel.cause)
        return self._work
