"""Parameter servers: they take gradients as they arrive and hand out parameters, and never wait for one worker."""

from __future__ import annotations

import math
import time
from collections import Counter, deque
from collections.abc import Sequence
from time import perf_counter, process_time
from typing import NamedTuple

import torch
from torch import Tensor

from hpcdl.sgd.pace import until
from hpcdl.sgd.server.flat import Flat
from hpcdl.sgd.server.messages import Header, Kind, Line, server_lost
from hpcdl.sgd.server.order import Order
from hpcdl.sgd.server.serving import FINISHED, Report
from hpcdl.sgd.server.shard import Gradient, Shard


class Push(NamedTuple):
    """A gradient that counts, with the rest of its message."""

    gradient: Gradient
    header: Header
    buffers: Tensor


class Server:
    """One server: its shard of the parameters, its decisions and a line to each worker, in one loop (`serve`)."""

    def __init__(self, flat: Flat, shard: Shard, order: Order, lines: Sequence[Line], timeout_s: float) -> None:
        self.flat, self.shard, self.order, self.timeout_s = flat, shard, order, timeout_s
        self.lines = {line.peer: line for line in lines}
        self.stopping = False
        """Whether the run is over: gradients no longer count, and workers are told to end."""
        self.paused = False
        """While it is set, `serve` reads and answers nothing."""
        self.stop_requested = False
        """Whether a worker was asked to stop."""
        self.left: dict[int, str] = {}
        self.received = 0
        """The gradients that have arrived, whether they counted or not: every server gets its shard of each."""
        self.counted = 0
        """The samples whose gradients counted."""
        self.epoch_samples = 0
        """The length of an epoch, if a worker has reported it."""
        self.not_finite: tuple[int, int] | None = None
        self.times: dict[int, tuple[float, float]] = {}
        """Each worker's seconds, and how many of them it has waited."""
        self._group: list[Push] = []
        self._pushes = Counter[int]()
        """How many gradients of each worker have arrived."""
        self._discarded: set[int] = set()
        """The workers whose last gradient did not count, until they are told."""
        self._round_robin = deque(lines)
        self._disconnected: set[int] = set()
        """The workers from which nothing more comes."""
        self._deadline: float | None = None
        """Until when `collect` waits, however often it is called."""
        self._began, self._cpu_s = perf_counter(), process_time()

    def now(self) -> float:
        """Return the time by which workers are found to be silent."""
        return time.monotonic()

    def serve(self) -> bool:
        """Read what has arrived and answer the workers that may continue. Return whether anything happened."""
        happened, now = False, self.now()
        for _ in range(len(self._round_robin)):
            if self.paused:
                return happened
            line = self._round_robin[0]
            self._round_robin.rotate(-1)  # after a pause, it is the next worker's turn
            if line.arrived():
                self._read(line, now)
                line.next()
                happened = True
            if line.lost and line.peer not in self._disconnected:
                self._disconnected.add(line.peer)
                self.leave(line.peer, "was lost")
        for worker in () if self.paused else list(self.order.waiting) if self.stopping else self.order.ready():
            self._send_parameters(self.lines[worker])
            self.order.answer(worker)
            self.order.hear(worker, now)
            happened = True
        return happened

    def _read(self, line: Line, now: float) -> None:
        worker, header = line.peer, line.header
        self.order.hear(worker, now)
        self.stop_requested |= bool(header.kind & Kind.ENOUGH)
        self.epoch_samples = self.epoch_samples or header.epoch_samples
        if header.kind & Kind.PUSH:
            self.received += 1
            self._pushes[worker] += 1
            self.times[worker] = header.seconds, header.waited_s
            staleness = self.order.version - header.version
            if not self.stopping and self.order.push(worker, header.version):
                self._accept(self._decode(line, staleness))
            else:
                self._discarded.add(worker)
        if header.kind & Kind.BYE:
            self._disconnected.add(worker)
            self.leave(worker, FINISHED)
        elif header.kind & Kind.FETCH:
            if worker in self.order.workers:
                self.order.ask(worker)
            else:
                line.send(self._empty_reply(worker))  # it was dropped

    def _decode(self, line: Line, staleness: int) -> Push:
        """Return the gradient that `Worker._encode` wrote into the message."""
        values, header, extra = line.received, line.header, line.received_extra.clone()
        used, buffers = extra[: len(self.flat.parameters)], extra[len(self.flat.parameters) :]
        if self.shard.compression:
            values = torch.zeros_like(values)
            named = self.flat.named(values, self.shard.where, used * bool(header.weight))
            self.shard.compression.add(line.received_packed, named)
        if self.shard.compensate:  # the worker computed it from the last parameters that it was sent
            values = self.shard.compensate(values, self.shard.gathered(), line.sent)
        return Push(Gradient(line.peer, values, header.weight, staleness, used), header, buffers)

    def _accept(self, push: Push) -> None:
        self._group.append(push)
        gradient = push.gradient
        self.counted += push.header.samples
        if not math.isfinite(push.header.loss) and self.not_finite is None:
            self.not_finite = self.order.version, gradient.worker
        if not self._update():  # its memory is that of the next message
            self._group[-1] = push._replace(gradient=gradient._replace(values=gradient.values.clone()))

    def _update(self) -> bool:
        """Update the parameters if there are enough gradients. Return whether there were."""
        if self.stopping or not self.order.full:
            return False
        # In the order of the ranks, so that the sum does not depend on that of arrival.
        pushes, self._group = sorted(self._group, key=lambda each: each.gradient.worker), []
        pushes = [each for each in pushes if each.header.samples]
        lr = self.shard.lr
        if pushes:
            self.shard.learn([each.gradient for each in pushes])
        self.order.update()
        self.updated(pushes, lr)
        return True

    def updated(self, pushes: Sequence[Push], lr: float) -> None:
        """Called after each update, with what went into it."""

    def leave(self, worker: int, why: str) -> None:
        """Continue without a worker."""
        if worker not in self.order.workers:
            return
        if worker in self.order.waiting:
            self.lines[worker].send(Header())
        self.order.leave(worker)
        if why != FINISHED or not self.stopping:
            self.left[worker] = why
        self._update()

    def _send_parameters(self, line: Line) -> None:
        if self.stopping:
            line.send(self._empty_reply(line.peer))
        else:
            self.fill(line)
            line.send(self._empty_reply(line.peer)._replace(version=self.order.version, lr=self.shard.lr, filled=1))

    def _empty_reply(self, worker: int) -> Header:
        """Return an empty answer, which tells a worker whether its last gradient was discarded."""
        header = Header(discarded=worker in self._discarded)
        self._discarded.discard(worker)
        return header

    def fill(self, line: Line) -> None:
        """Write what a worker fetches into the next message."""
        self.shard.gathered(line.room())

    def report(self) -> Report:
        """Return what this server has seen so far."""
        order = self.order
        return Report(
            order.version,
            self.counted,
            perf_counter() - self._began,
            process_time() - self._cpu_s,
            staleness=dict(sorted(order.staleness.items())),
            late=dict(sorted(order.late.items())),
            left=self.left,
            not_finite=self.not_finite,
        )

    def collect(self) -> tuple[int, ...]:
        """Tell the workers to end, and wait for their last messages. Return those that send none in `timeout_s`."""
        self._deadline = end = self._deadline or time.monotonic() + self.timeout_s
        self.stopping, self.paused = True, False
        until(lambda: not self._awaited() or time.monotonic() > end, self.serve)
        return tuple(sorted(self._awaited()))

    def _awaited(self) -> set[int]:
        """Return the workers from which a message is still to come."""
        return self.lines.keys() - self._disconnected


class Further(Server):
    """A server other than the first, which asks it for its shard and tells it who is dropped and when to end."""

    def __init__(
        self, flat: Flat, shard: Shard, order: Order, lines: Sequence[Line], first: Line, timeout_s: float
    ) -> None:
        super().__init__(flat, shard, order, lines, timeout_s)
        self.first = first
        self._end: Header | None = None
        self._request: tuple[Header, float] | None = None
        """The first server's request for this shard, and when it arrived."""

    def serve(self) -> bool:
        """Serve the workers and the first server."""
        happened = super().serve()
        if self._end is not None:
            return happened
        if self.first.lost:
            raise server_lost(self.first.peer)
        if self.first.arrived():
            header, happened = self.first.header, True
            self.first.next()
            if header.kind & Kind.DROP:
                self.leave(header.number, "was dropped by the first server")
            if header.kind & Kind.FETCH:
                self._request = header, self.now()
            if header.kind & Kind.BYE:
                self._end = header
        if self._request and self._has_caught_up(*self._request) and self.first.has_room():
            self._send_parameters(self.first)
            if self._request[0].kind & Kind.STATE:
                self.first.send_object(self.shard.states())
            self._request = None
        return happened

    def _has_caught_up(self, request: Header, since: float) -> bool:
        # A shard of a failed or silent worker's last gradient may never arrive.
        dropped = any(each != FINISHED for each in self.left.values())
        return self.received >= request.number or dropped or self.now() - since > self.timeout_s

    def run(self) -> tuple[Report, Header]:
        """Serve until the first server ends the run. Return the report, and that server's last message."""
        self.first.wait(lambda: self._end is not None, self.serve)
        assert self._end is not None
        return self.report(), self._end
