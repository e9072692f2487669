"""One order of NCCL's launches on all ranks, over all calls, plans, threads and communicators.

A kernel of NCCL holds its stream until the peers launch theirs, and a launch may block the host until then. But ranks
may start their plans, and the calls of different communicators, in any order. So the ranks of a call first agree on its
place, in small exchanges over MPI (Skeen's atomic multicast, with one exchange before and one after):

1. All have started the call. Until then it delays no other call.
2. Each proposes a stamp from its logical clock, and the highest counts. A rank launches in the order of the stamps.
3. The call is next on all of them. This is left out if no rank had another call waiting.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from hpcdl.arrays.device import Device, Event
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
        self.last_launch: tuple[Device, Event] | None = None
        """The device of the latest launch, and the event at its end."""


_order = _Order()


class Ticket:
    """A call that waits for its place in the launch order. Any thread may advance it, as later calls depend on it."""

    _request: Waitable | None = None
    _error: BaseException | None = None
    _done = False

    def __init__(
        self, channel: Channel, tag: int, device: Device | None, launch: Callable[[bool], Steps | None], *, failed: bool
    ) -> None:
        """Start the protocol. Whichever thread ends it calls `launch`, with whether NCCL has `failed` on any rank.

        `launch` queues its kernels on the communication stream of `device`. If `device` is None it returns steps
        instead, which must leave no kernel running.
        """
        self._channel = channel
        self._order = _order
        self._lock = TryLock()
        self._began_ns = now()
        self._steps = self._agree_and_launch(tag, device, launch, failed)
        in_flight[self] = None
        self.drive()
        if engine.idle:
            engine.wake()

    def _agree_and_launch(self, tag: int, device: Device | None, launch: Callable[[bool], Any], failed: bool) -> Steps:
        """Agree with the other ranks on the call's place in the order, wait until it is next, and call `launch`."""
        channel = self._channel
        order = self._order
        (any_failed,) = yield from max_over_ranks(channel, tag, [failed])
        with order.lock:
            order.clock += 1
            proposal = [order.clock, bool(order.pending)]
            order.pending[self] = order.clock, channel.key, tag
        try:
            stamp, contended = yield from max_over_ranks(channel, tag, proposal)
            with order.lock:
                order.clock = max(order.clock, stamp)
                if contended:
                    order.pending[self] = stamp, channel.key, tag
            if contended:
                yield from poll_until(self._is_next, channel.check_errors)
                yield from max_over_ranks(channel, tag, [False])  # as a barrier
            if order.last_launch is not None and order.last_launch[0] is not device:  # CuPy and torch share no events
                yield from poll_until(order.last_launch[1].query, channel.check_errors)
            yield from launch(bool(any_failed)) or ()
            order.last_launch = (device, device.record(device.communication_stream())) if device else None
        finally:
            with order.lock:
                del order.pending[self]

    def _is_next(self) -> bool:
        """Return whether this call has the lowest stamp of those that wait to launch in this process."""
        with self._order.lock:
            return self._order.pending[self] == min(self._order.pending.values())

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
        """Return whether this NCCL launch was requested before that time, so the progress thread should advance it."""
        return self._began_ns < before_ns

    def Test(self) -> bool:
        """Advance this pending NCCL launch without blocking. Return whether it has happened, or raise its error."""
        self.drive()
        if self._done and self._error is not None:
            raise self._error
        return self._done

    def launched(self) -> Steps:
        """Yield until the call has been launched."""
        if not self.Test():
            yield Message(self, self._channel.check_errors)
