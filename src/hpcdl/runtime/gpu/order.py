"""One order of launches on all ranks, over all calls, plans, threads and communicators.

A kernel of NCCL holds its stream until the peers launch theirs, and a launch may block the host until then. CUDA IPC's
slots serve one call at a time. But ranks may start their plans, and the calls of different communicators, in any order.
So the ranks of a call first agree on its place, in small exchanges over MPI (Skeen's atomic multicast, with one
exchange before and one after):

1. All have started the call. Until then it delays no other call.
2. Each proposes a stamp from its logical clock, and the highest counts. A rank launches in the order of the stamps.
3. The call is next on all of them. This is left out if no rank had another call waiting.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial

from hpcdl.comm.agreement import max_over_ranks
from hpcdl.comm.channel import Channel, raise_interrupted
from hpcdl.comm.progress import engine, in_flight, poll_until
from hpcdl.comm.start_and_wait import Message, Waitable
from hpcdl.diagnostics.record import now
from hpcdl.runtime.plan import Steps
from hpcdl.utils.locks import TryLock


class _Order:
    """This process's state in the protocol: its logical clock, and the calls that wait for their launch."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.clock = 0
        self.pending: dict[object, tuple[int, str, int]] = {}
        """The sort key of each call that has a proposed or final stamp, and has not been launched."""


_order = _Order()


def in_order(channel: Channel, tag: int, launch: Callable[[], Steps], order: _Order = _order) -> Steps:
    """Agree with the other ranks on a call's place in the order, wait until it is next, and take the steps of `launch`.

    All ranks must have started the call, and must keep advancing it, as later calls depend on it.
    """
    call = object()

    def is_next() -> bool:
        with order.lock:
            return order.pending[call] == min(order.pending.values())

    try:
        with order.lock:
            order.clock += 1
            proposal = [order.clock, bool(order.pending)]
            order.pending[call] = order.clock, channel.key, tag
        stamp, contended = yield from max_over_ranks(channel, tag, proposal)
        with order.lock:
            order.clock = max(order.clock, stamp)
            if contended:
                order.pending[call] = stamp, channel.key, tag
        if contended:
            yield from poll_until(is_next, channel.check_errors)
            yield from max_over_ranks(channel, tag, [False])  # as a barrier
        yield from launch()
    finally:
        with order.lock:
            order.pending.pop(call, None)


class Ticket:
    """A call that waits for its place in the launch order. Any thread may advance it, as later calls depend on it."""

    _request: Waitable | None = None
    _error: BaseException | None = None
    _done = False

    def __init__(self, channel: Channel, tag: int, launch: Callable[[bool], Steps], *, failed: bool = False) -> None:
        """Start the protocol. Its last part are the steps of `launch`, which is told whether any rank has `failed`."""
        self._channel = channel
        self._order = _order
        self._lock = TryLock()
        self._began_ns = now()
        self._steps = self._agree_and_launch(tag, launch, failed)
        in_flight[self] = None
        self.drive()
        if engine.idle:
            engine.wake()

    def _agree_and_launch(self, tag: int, launch: Callable[[bool], Steps], failed: bool) -> Steps:
        """Wait until all ranks have started the call, and then launch it in its place."""
        (any_failed,) = yield from max_over_ranks(self._channel, tag, [failed])
        yield from in_order(self._channel, tag, partial(launch, bool(any_failed)), self._order)

    def drive(self) -> bool:
        """Advance the protocol without blocking, and return whether it moved. An error is kept for `Test` to raise."""
        moved = not self._done and bool(self._lock.attempt(self._advance))
        if self._done:
            in_flight.pop(self, None)
        return moved

    def _advance(self) -> bool:
        previous_request = self._request
        try:
            if self._channel.interrupted and not self._done:
                raise_interrupted(self._channel.cause)
            while not self._done and (self._request is None or self._request.Test()):
                self._request = next(self._steps, None)
                self._done = self._request is None
        except BaseException as error:
            self._error = error
            self._done = True
            self._steps.close()
            if not isinstance(error, Exception):
                raise  # the user's Ctrl-C
        return self._done or self._request is not previous_request

    def is_neglected(self, before_ns: int) -> bool:
        """Return whether this launch was requested before that time, so the progress thread should advance it."""
        return self._began_ns < before_ns

    def Test(self) -> bool:
        """Advance this pending launch without blocking. Return whether it has happened, or raise its error."""
        self.drive()
        if self._done and self._error is not None:
            raise self._error
        return self._done

    def launched(self) -> Steps:
        """Yield until the call has been launched."""
        if not self.Test():
            yield Message(self, self._channel.check_errors)


class Once:
    """A communicator's set-up of a route. It has a place in the launch order, and concurrent calls share it."""

    _ticket: Ticket | None = None

    def __init__(self, channel: Channel, tag: int, set_up: Callable[[], Steps]) -> None:
        self._start = partial(Ticket, channel, tag, lambda _: set_up())
        self._lock = threading.Lock()

    def ended(self) -> Steps:
        """Start the set-up unless that has been done, and yield until it has ended."""
        with self._lock:
            if self._ticket is None:
                self._ticket = self._start()
        yield from self._ticket.launched()
