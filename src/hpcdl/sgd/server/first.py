"""The first server, on rank 0: it also holds the buffers, counts progress, drops workers and assembles the model."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import astuple, dataclass
from time import perf_counter, process_time
from typing import Any

from hpcdl.sgd.pace import until
from hpcdl.sgd.server.flat import Flat
from hpcdl.sgd.server.messages import STATE_TAG, Header, Kind, Line, server_lost
from hpcdl.sgd.server.order import Order
from hpcdl.sgd.server.servers import Push, Server
from hpcdl.sgd.server.serving import FINISHED, Report, Serving
from hpcdl.sgd.server.shard import Shard, States, joined


@dataclass
class Updates:
    """Sums over some updates."""

    count: int = 0
    samples: int = 0
    loss: float = 0.0
    """The mean loss times the weight."""
    weight: float = 0.0
    late: int = 0
    """The gradients that did not count."""
    seconds: float = 0.0
    worked_s: float = 0.0
    """The time of all workers."""
    waited_s: float = 0.0
    """The part of it in which they waited for servers."""
    skipped: int = 0
    """The workers' steps whose gradients overflowed."""
    sent_bytes: int = 0
    """Of compressed gradients, as are the next two."""
    dense_bytes: int = 0
    compressing_s: float = 0.0

    def __add__(self, other: Updates) -> Updates:
        return Updates(*(mine + theirs for mine, theirs in zip(astuple(self), astuple(other), strict=True)))


class First(Server):
    """The first server, driven by its caller: `advance` serves up to the next update and pauses.

    The caller may then `gather` the model of that update. If it works on that for long, it calls `serve_ahead` now and
    then, so that the workers continue.
    """

    def __init__(
        self, flat: Flat, shard: Shard, order: Order, lines: Sequence[Line], others: Sequence[Line], serving: Serving
    ) -> None:
        super().__init__(flat, shard, order, lines, serving.timeout_s)
        self.others, self.serving = others, serving
        self.counted = serving.seen
        self.last_lr = shard.lr
        """The learning rate of the last update."""
        self.states: States = {}
        """The optimiser state that `gather` was last asked for."""
        self.worker_states: dict[int, dict[str, Any]] = {}
        """The last state that `gather_workers` has of each worker."""
        self._asked: set[int] = set()
        """The workers whose state is still to come."""
        self._has_worker_states = False
        self._buffers = self._gathered_buffers = flat.read_buffers()
        self._new = Updates()
        """The updates that `advance` has not returned yet."""
        self._before = (0, self._began, 0.0, 0.0)
        """The late gradients, the time, and the workers' time and waits, at the last update."""
        self._gathered = False
        self._pause_if: Callable[[Updates], bool] = lambda new: True
        self._left_at: tuple[float, float] | None = None
        self._away_s = self._away_cpu_s = 0.0
        """The time that the caller has spent between two calls of `advance`."""
        for worker in order.workers:
            order.hear(worker, self.now())

    def now(self) -> float:
        """Return a time that stands still while the caller works: messages may be waiting to be read."""
        return (self._left_at[0] if self._left_at else time.monotonic()) - self._away_s

    def advance(self) -> Updates | None:
        """Serve until there is an update, and return all since the last call. Return None if no worker is left."""
        self._come_back()
        self.paused, self._pause_if = False, lambda new: True
        until(lambda: bool(self._new.count) or not self.order.workers, self.serve)
        new, self._new = self._new, Updates()
        self.paused, self._left_at = True, (time.monotonic(), process_time())
        self._gathered &= not new.count
        self._has_worker_states &= not new.count
        return new if new.count else None

    def _come_back(self) -> None:
        if self._left_at:
            self._away_s += time.monotonic() - self._left_at[0]
            self._away_cpu_s += process_time() - self._left_at[1]
            self._left_at = None

    def serve_ahead(self, limit: Callable[[Updates], bool]) -> None:
        """Serve once without changing the gathered model, unless the updates since `advance` have reached `limit`."""
        if self._gathered:
            self.paused, self._pause_if = bool(self._new.count) and limit(self._new), limit
            self.serve()

    def gather(self, *, states: bool = False) -> None:
        """Put the parameters and buffers of the update that `advance` last returned into the model."""
        if not self._gathered:
            self._collect_shards(states)
            self._gathered, self._gathered_buffers = True, self._buffers
        self.flat.write_buffers(self._gathered_buffers)
        self.flat.hand_over()

    def gather_workers(self) -> None:
        """Collect the workers' states, once for each update. A worker answers between two steps, or is dropped."""
        if self._has_worker_states or self._deadline:
            return
        self._has_worker_states, end = True, time.monotonic() + self.timeout_s
        for worker in self.order.workers:
            self.lines[worker].send_object(self._pushes[worker] - (worker in self._discarded), STATE_TAG)
            self._asked.add(worker)
        until(lambda: self._asked.isdisjoint(self.order.workers) or time.monotonic() > end, self._receive_states)
        for worker in sorted(self._asked):
            self._drop_silent(worker)

    def _receive_states(self) -> bool:
        answered = [each for each in self._asked if self.lines[each].has_object(STATE_TAG) or self.lines[each].lost]
        for worker in answered:
            self._asked.remove(worker)
            if (state := self.lines[worker].receive_object(STATE_TAG)) is not None:
                self.worker_states[worker] = state
        return bool(answered)

    def collect(self) -> tuple[int, ...]:
        """Tell the workers to end, and wait for their last messages. Drop and return those that send none."""
        absent = super().collect()
        for worker in absent:
            self._drop_silent(worker)
        return absent

    def _awaited(self) -> set[int]:
        return super()._awaited() | self._asked

    def _drop_silent(self, worker: int) -> None:
        self.leave(worker, f"was silent for {self.timeout_s:g} s")

    def _collect_shards(self, states: bool) -> None:
        for line in self.others:
            line.send(Header(Kind.FETCH | (Kind.STATE if states else Kind(0)), number=self.received))
        slices, values = self.flat.slices(1 + len(self.others)), self.flat.values
        values[slices[0]].copy_(self.shard.gathered())
        shards = [self.shard.states()] if states else []
        for line, where in zip(self.others, slices[1:], strict=True):
            line.wait(lambda line=line: line.arrived() or line.lost)  # type: ignore[misc]
            shards += [line.receive_object()] if states else []
            if line.lost:
                raise server_lost(line.peer)
            values[where].copy_(line.received)
            line.next()
        self.states = joined(shards, self.flat.shapes)

    def serve(self) -> bool:
        """Serve the workers, and drop those that are silent."""
        happened = super().serve()
        for line in self.others:
            line.arrived()  # MPI reports a failed rank to whoever tests a request
            if line.lost:
                raise server_lost(line.peer)
        for worker in () if self.paused else self.order.silent(self.now(), self.timeout_s):
            self._drop_silent(worker)
        return self._receive_states() or happened

    def leave(self, worker: int, why: str) -> None:
        """Tell the other servers and the caller, and continue without the worker."""
        if worker in self.order.workers and why != FINISHED:
            for line in self.others:
                line.send(Header(Kind.DROP, number=worker))
            self.serving.on_leave(worker, why)
        super().leave(worker, why)

    def fill(self, line: Line) -> None:
        """Write the shard and the buffers into the next message."""
        super().fill(line)
        line.sent_extra[len(self.flat.parameters) :].copy_(self._buffers)

    def updated(self, pushes: Sequence[Push], lr: float) -> None:
        """Take over the workers' buffers, add the update to the sums, and pause if the caller wants it."""
        if pushes:
            self._buffers = self.flat.mean_buffers([each.buffers for each in pushes])
        new, self.last_lr = self._new, lr
        new.count += 1
        for each in pushes:
            new.samples += each.header.samples
            new.loss += each.header.loss
            new.weight += each.header.weight
            new.skipped += each.header.skipped
            new.sent_bytes += each.header.sent_bytes
            new.dense_bytes += each.header.dense_bytes
            new.compressing_s += each.header.compressing_s
        worked_s, waited_s = map(sum, zip(*self.times.values(), strict=True))
        before, self._before = self._before, (sum(self.order.late.values()), perf_counter(), worked_s, waited_s)
        new.late += self._before[0] - before[0]
        new.seconds += self._before[1] - before[1]
        new.worked_s += worked_s - before[2]
        new.waited_s += waited_s - before[3]
        self.paused = self._pause_if(new)

    def report(self) -> Report:
        """Return what the server has seen up to the last update; the caller's work is not in its CPU time."""
        self._come_back()
        report = super().report()
        seconds = self._before[1] - self._began if self.order.version else report.seconds
        return report._replace(seconds=seconds, cpu_s=report.cpu_s - self._away_cpu_s)
