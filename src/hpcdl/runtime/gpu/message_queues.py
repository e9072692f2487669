"""Messages from and to GPU memory, with a queue for each peer and direction.

Nothing here blocks: `advance` starts and completes what it can, and needs the communication stream to be current.
Downloads and uploads have a stream each, so that both directions of PCIe and the additions are busy at once.
"""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Iterable
from typing import Any

from mpi4py import MPI

from hpcdl.arrays.device import Device, Event
from hpcdl.arrays.host import DeviceMemory
from hpcdl.arrays.pinned import Piece, Pool
from hpcdl.comm.channel import Channel
from hpcdl.kernel.lines import Isend, Post

PIECES = 2
"""The pinned buffers that a queue may hold: while MPI transfers one, the next is copied."""


class DeviceMessage:
    """One send or receive. It is done when later work on the communication stream may read or overwrite its bytes."""

    done = False
    event: Event
    pinned: Piece
    request: MPI.Request

    def __init__(self, memory: DeviceMemory, lo: int, hi: int, *, sends: bool) -> None:
        self.memory = memory
        self.lo = lo
        self.hi = hi
        self.sends = sends


class MessageQueues:
    """The queues of one run. All advance while one is awaited, since its peer may be waiting for another."""

    def __init__(self, channel: Channel, device: Device, tag: int, *, by_pointers: bool) -> None:
        self._channel = channel
        self._device = device
        self._tag = tag
        self._by_pointers = by_pointers
        self._queues: dict[tuple[int, type], MessageQueue] = {}
        self._active: dict[MessageQueue, None] = {}
        self.latest_event = LatestEvent(device)

    def post(self, post: Post, memory: DeviceMemory) -> DeviceMessage:
        """Add a message to the queue for its peer and direction, which is made at first use, and return it."""
        message = DeviceMessage(memory, post.lo, post.hi, sends=isinstance(post, Isend))
        queue = self._queues.get((post.peer, type(post)))
        if queue is None:
            ends = self._device, self._channel.wire, post.peer, self._tag, self.latest_event
            staged_queue = StagedSends if message.sends else StagedReceives
            queue = PointerQueue(*ends) if self._by_pointers else staged_queue(*ends, self._channel.pinned)
            self._queues[post.peer, type(post)] = queue
        queue.post(message)
        self._active[queue] = None
        return message

    def advance(self) -> bool:
        """Advance all queues without blocking. Return whether all messages are complete."""
        if self._active:
            with self._device.using_stream(self._device.communication_stream()):
                for queue in [*self._active]:
                    if queue.advance():
                        del self._active[queue]
        return not self._active

    def is_done(self, message: DeviceMessage) -> bool:
        """Advance all queues, and return whether this message is complete."""
        self.advance()
        if not message.done:
            os.sched_yield()  # polling is slow, and a peer may need this core
        return message.done


def staged_bytes(posts: Iterable[Post]) -> int:
    """Return the pinned memory that a round of staged messages needs. A queue holds at most PIECES buffers."""
    counts = Counter[tuple[int, type]]()
    nbytes = 0
    for post in posts:
        counts[post.peer, type(post)] += 1
        if counts[post.peer, type(post)] <= PIECES:
            nbytes += post.hi - post.lo
    return nbytes


class MessageQueue(ABC):
    """The messages to or from one peer, which complete in order."""

    def __init__(self, device: Device, wire: MPI.Comm, peer: int, tag: int, latest_event: LatestEvent) -> None:
        self._device = device
        self._wire = wire
        self._peer = peer
        self._tag = tag
        self._latest_event = latest_event
        self._waiting: deque[DeviceMessage] = deque()
        self._in_flight: deque[DeviceMessage] = deque()

    def post(self, message: DeviceMessage) -> None:
        """Queue a message. It waits for the kernels launched so far, which may still be using its bytes."""
        message.event = self._latest_event.event()
        self._waiting.append(message)

    @abstractmethod
    def advance(self) -> bool:
        """Start and complete queued messages without blocking. Return whether all are complete."""

    def _start(self, message: DeviceMessage, buffer: object) -> None:
        """Start a message's Isend or Irecv on `buffer`: pinned host memory, or GPU memory for a CUDA-aware MPI."""
        data: Any = [buffer, message.hi - message.lo, MPI.BYTE]
        if message.sends:
            message.request = self._wire.Isend(data, self._peer, self._tag)
        else:
            message.request = self._wire.Irecv(data, self._peer, self._tag)
        self._in_flight.append(message)


class PointerQueue(MessageQueue):
    """A queue that passes device pointers to a CUDA-aware MPI, which knows nothing of streams."""

    def advance(self) -> bool:
        """Start the messages whose earlier kernels have ended. Return whether all messages are complete."""
        while self._waiting and self._waiting[0].event.query():
            message = self._waiting.popleft()
            self._start(message, message.memory.bytes(message.lo, message.hi))
        while self._in_flight and self._in_flight[0].request.Test():
            self._in_flight.popleft().done = True
        return not (self._waiting or self._in_flight)


class LatestEvent:
    """The event after all kernels that a run has launched so far. Consecutive messages share it."""

    _event: Event | None = None

    def __init__(self, device: Device) -> None:
        self._device = device

    def event(self) -> Event:
        """Return the event, which is recorded on the communication stream at the first call after `invalidate`."""
        if self._event is None:
            self._event = self._device.record(self._device.communication_stream())
        return self._event

    def invalidate(self) -> None:
        """Note that more work may have been launched, so that `event` records a new event."""
        self._event = None


class StagedQueue(MessageQueue):
    """The base of the queues that copy each message through pinned host memory."""

    def __init__(self, device: Device, wire: Any, peer: int, tag: int, latest_event: LatestEvent, pool: Pool) -> None:
        super().__init__(device, wire, peer, tag, latest_event)
        self._pool = pool
        self._buffers_held = 0
        self._copying: deque[DeviceMessage] = deque()

    def _launch_copy(self, message: DeviceMessage) -> None:
        """Launch the copy between a message's GPU memory and its pinned buffer. `message.event` then marks its end."""
        stream = self._device.stream("downloads" if message.sends else "uploads")
        copy = message.memory.download if message.sends else message.memory.upload
        with self._device.using_stream(stream):
            message.event.wait(stream)  # for the kernels that were launched before the message was queued
            copy(message.lo, message.hi, message.pinned.host)
        message.event = self._device.record(stream)

    def _next_with_buffer(self) -> DeviceMessage | None:
        """Give the next waiting message a pinned buffer and return it. Return None if there is no message or buffer.

        A queue's first buffer is urgent, and never waits for memory that other messages hold: those might be waiting
        for this one, by way of another rank.
        """
        if not self._waiting or self._buffers_held == PIECES:
            return None
        message = self._waiting[0]
        pinned = self._pool.take(message.hi - message.lo, urgent=not self._buffers_held)
        if pinned is None:
            return None
        message.pinned = pinned
        self._buffers_held = self._buffers_held + 1
        return self._waiting.popleft()

    def _complete(self, message: DeviceMessage, free_after: Event | None = None) -> None:
        """Mark a message as done, and return its pinned buffer to the pool, for reuse after the event `free_after`."""
        self._pool.give(message.pinned, free_after)
        message.done = True
        self._buffers_held = self._buffers_held - 1


class StagedSends(StagedQueue):
    """A queue that copies each message to pinned host memory, and then sends it."""

    def advance(self) -> bool:
        """Free the buffers of sent messages, download further ones, and send those. Return whether all are complete."""
        while self._in_flight and self._in_flight[0].request.Test():
            self._complete(self._in_flight.popleft())
        while message := self._next_with_buffer():
            self._launch_copy(message)
            self._copying.append(message)
        while self._copying and self._copying[0].event.query():
            message = self._copying.popleft()
            self._start(message, message.pinned.host)
        return not (self._waiting or self._buffers_held)


class StagedReceives(StagedQueue):
    """A queue that receives each message in pinned host memory, and then copies it to the GPU."""

    def advance(self) -> bool:
        """Upload the messages that have arrived, and start further receives. Return whether all are complete."""
        while self._in_flight and self._in_flight[0].request.Test():
            arrived = self._in_flight.popleft()
            self._launch_copy(arrived)
            arrived.event.wait(self._device.communication_stream())  # later kernels wait for the copy
            self._complete(arrived, arrived.event)
        while message := self._next_with_buffer():
            self._start(message, message.pinned.host)
        return not (self._waiting or self._buffers_held)
