"""A sequence of collectives, written once as a generator: run blocking, or in a queue while the rank computes."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator
from contextlib import suppress
from dataclasses import dataclass
from time import perf_counter
from typing import TYPE_CHECKING, Any, NamedTuple

from torch import Tensor

import hpcdl
from hpcdl.arrays.device import Device, Event, device_of
from hpcdl.arrays.handoff import Handoff
from hpcdl.comm.signals import signals_postponed
from hpcdl.errors import HpcdlError
from hpcdl.torch.private import outside_modes, outside_trace
from hpcdl.utils.locks import TryLock

if TYPE_CHECKING:
    from hpcdl.runtime.plan import Work


LINGER_S = 1.0


class Call(NamedTuple):
    """One of hpcdl's collectives, by name, with its arguments."""

    collective: str
    arguments: tuple[Any, ...]
    options: dict[str, Any]
    is_last: bool = False
    """Whether its generator makes no further call. The next one in a queue may then start beside it."""

    def make(self, form: str = "") -> Any:
        """Make the blocking call, or with the form "i" start the non-blocking one."""
        return getattr(hpcdl, form + self.collective)(*self.arguments, **self.options)


type Calls[T] = Generator[Call, None, T]
"""It is resumed when the call that it has yielded is complete."""


def call(collective: str, *arguments: Any, is_last: bool = False, **options: Any) -> Call:
    """Return a call for a generator to yield."""
    return Call(collective, arguments, options, is_last)


def run[T](calls: Calls[T], through: Callable[[Callable[[], object]], object] = lambda make: make()) -> T:
    """Make the calls, blocking, and return what the generator does. `through` may time each."""
    while True:
        try:
            each = next(calls)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]
        through(each.make)


class _Gate:
    """A wait for the communication stream, with the methods of a `Work`."""

    def __init__(self, request: Any) -> None:
        self._request, self._error = request, ""

    def go_on(self, passed: Callable[[Any], bool]) -> bool:
        if self._error:
            raise HpcdlError(self._error)
        try:
            return passed(self._request)
        except HpcdlError as error:
            self._error = str(error)
            raise

    def wait(self) -> None:
        from hpcdl.comm.progress import wait

        wait(self._request)


@dataclass(eq=False)
class Ticket:
    """A generator in a `CallQueue`."""

    works: Generator[Any, None, Event | None]
    """Yields each `Work` and whether it is the last; before those, perhaps a request from `Handoff.steps`."""
    work: Work | _Gate | None = None
    is_ending: bool = False
    """Whether `work` is its last."""
    is_done: bool = False
    event: Event | None = None
    """On a GPU, the end of its kernels."""


class CallQueue:
    """Runs generators in order, by non-blocking calls, which the progress thread and `poll` advance.

    The next call is started by whichever thread finds the last one complete, so nothing else may use their
    communicators. `ground` is the channel that owns these: it outlives what is in the queue.
    """

    def __init__(self, owner: object) -> None:
        from hpcdl.comm import progress  # starts MPI

        self.waited_s = 0.0
        self._owner, self._progress = owner, progress
        self._tickets: deque[Ticket] = deque()
        self._error: BaseException | None = None
        self._lock, self._is_awaited = TryLock(), False

    def add(self, calls: Calls[None], like: Tensor) -> Ticket:
        """Run a generator after the earlier ones, and after the kernels on the tensor's current stream."""
        ticket = Ticket(Handoff(like).steps(_started(calls, device_of(like))))
        with signals_postponed(), self._lock:
            if self._error is None:
                self._tickets.append(ticket)
                self._progress.in_flight[self] = self._owner
                self._progress.hidden.add(self)
                self._advance()
            self._progress.engine.wake()
        return ticket

    def drive(self) -> bool:
        """Go as far as is possible without waiting, and return whether anything moved."""
        return bool(self._tickets and self._lock.attempt(self._advance))

    def poll(self) -> None:
        """Let these calls, and all others in flight, advance for a moment."""
        if self._tickets:
            self._progress.poll()

    def is_neglected(self, before_ns: int) -> bool:
        """Return whether nobody waits for it."""
        return not self._is_awaited

    @signals_postponed()
    @outside_trace()
    def wait(self, ticket: Ticket) -> None:
        """Wait until a generator's results can be used on any stream. Raise its error, or that of an earlier one."""
        began, self._is_awaited = perf_counter(), True
        try:
            while not ticket.is_done:
                with self._lock:
                    self._advance()
                    work = self._tickets[0].work if self._tickets and not ticket.is_done else None
                if work is not None:
                    work.wait()
                elif self._error is not None and not ticket.is_done:
                    raise self._error
            if (event := ticket.event) is not None:
                event.synchronize()
                ticket.event = None
        finally:
            self._is_awaited = False
            self.waited_s += perf_counter() - began

    @signals_postponed()
    def close(self) -> None:
        """Complete what the other ranks have started too, and give up the rest once nothing moves for a while."""
        moved_at = perf_counter()
        while self._tickets and perf_counter() < moved_at + LINGER_S:
            if self._progress.drive_all():
                moved_at = perf_counter()
        with self._lock:
            for work in [each.work for each in self._tickets if each.work]:
                with suppress(Exception):
                    work.go_on(_give_up)
            self._advance()

    def _advance(self) -> bool:
        moved, tickets = False, self._tickets
        try:
            while tickets:
                if (first := tickets[0]).work is None or first.work.go_on(_test):
                    _resume(first)
                    if first.is_done:
                        tickets.popleft()
                elif first.is_ending and len(tickets) > 1 and tickets[1].work is None and not tickets[1].is_done:
                    _resume(tickets[1])
                else:
                    break
                moved = True
        except BaseException as error:
            self._error = error
            tickets.clear()
            if not isinstance(error, Exception):
                raise  # the user's Ctrl-C
        finally:
            if not tickets:
                self._progress.in_flight.pop(self, None)
                self._progress.hidden.discard(self)
        return moved


def _resume(ticket: Ticket) -> None:
    """Run the generator up to the start of its next call, or to its end."""
    if ticket.is_done:
        return
    try:
        with outside_modes():
            step = next(ticket.works)
        ticket.work, ticket.is_ending = step if isinstance(step, tuple) else (_Gate(step), False)
    except StopIteration as end:
        ticket.work, ticket.event, ticket.is_done = None, end.value, True


def _started(calls: Calls[None], device: Device) -> Generator[tuple[Work, bool], None, Event | None]:
    for each in calls:
        yield each.make("i"), each.is_last
    return None if device.is_host else device.record(device.current_stream())


def _give_up(_: object) -> bool:
    raise HpcdlError("the program ended before the other ranks had started this call")


def _test(request: Any) -> bool:
    return bool(request.Test())
