"""The first server, on rank 0: it also holds the buffers, counts progress, drops workers and assembles the model."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import astuple, dataclass
from time import perf_counter, process_time
from typing import Any

from hpcdl.sgd.delays import poll_until
from hpcdl.sgd.server.flat import Flat
from hpcdl.sgd.server.messages import STATE_TAG, Header, Kind, Link, server_lost
from hpcdl.sgd.server.scheduling import Order
from hpcdl.sgd.server.servers import Push, Server
from hpcdl.sgd.server.serving import FINISHED, Report, Serving
from hpcdl.sgd.server.shard import Shard, States, join_states


@dataclass
class Updates:
    """Statistics summed over consecutive updates."""

    count: int = 0
    samples: int = 0
    loss: float = 0.0
    """The mean loss times the weight."""
    weight: float = 0.0
    late: int = 0
    """The discarded gradients."""
    seconds: float = 0.0
    worked_s: float = 0.0
    """The sum of the workers' elapsed times."""
    waited_s: float = 0.0
    """The part of it in which they waited for servers."""
    skipped: int = 0
    """The workers' steps whose gradients overflowed."""
    sent_bytes: int = 0
    """This and the next two fields count only compressed gradients."""
    dense_bytes: int = 0
    compressing_s: float = 0.0

    def __add__(self, other: Updates) -> Updates:
        return Updates(*(left + right for left, right in zip(astuple(self), astuple(other), strict=True)))


class First(Server):
    """The first server, driven by its caller: `advance` serves up to the next update and pauses.

    The caller may then `gather` the model of that update. If it works on that for long, it calls `serve_ahead` now and
    then, so that the workers continue.
    """

    def __init__(
        self,
        flat: Flat,
        shard: Shard,
        policy: Order,
        links: Sequence[Link],
        server_links: Sequence[Link],
        serving: Serving,
    ) -> None:
        super().__init__(flat, shard, policy, links, serving.timeout_s)
        self.server_links, self.serving = server_links, serving
        self.accepted_samples = serving.seen
        self.last_lr = shard.lr
        """The learning rate of the last update."""
        self.states: States = {}
        """The optimiser state from the last `gather(states=True)`."""
        self.worker_states: dict[int, dict[str, Any]] = {}
        """The latest state that `gather_workers` has received from each worker."""
        self._state_requests: set[int] = set()
        """The workers that have not answered a request for their state yet."""
        self._has_worker_states = False
        self._buffers = self._gathered_buffers = flat.read_buffers()
        self._unreported = Updates()
        """The updates that `advance` has not returned yet."""
        self._last_totals = (0, self._start_time, 0.0, 0.0)
        """The late gradients, the time, and the workers' time and waits, at the last update."""
        self._is_gathered = False
        self._pause_if: Callable[[Updates], bool] = lambda updates: True
        self._paused_at: tuple[float, float] | None = None
        self._paused_s = self._paused_cpu_s = 0.0
        """The time that the caller has spent between two calls of `advance`."""
        for worker in policy.workers:
            policy.hear(worker, self.now())

    def now(self) -> float:
        """Return the clock for worker time-outs. It stops while the server is paused, as messages may be unread."""
        return (self._paused_at[0] if self._paused_at else time.monotonic()) - self._paused_s

    def advance(self) -> Updates | None:
        """Serve until there is an update, and return the statistics since the last call; None if no worker is left."""
        self._end_pause()
        self.paused, self._pause_if = False, lambda updates: True
        poll_until(lambda: bool(self._unreported.count) or not self.policy.workers, self.serve)
        updates, self._unreported = self._unreported, Updates()
        self.paused, self._paused_at = True, (time.monotonic(), process_time())
        if not updates.count:
            return None
        self._is_gathered = self._has_worker_states = False
        return updates

    def _end_pause(self) -> None:
        """Add the time since `advance` returned to the paused totals."""
        if self._paused_at:
            self._paused_s += time.monotonic() - self._paused_at[0]
            self._paused_cpu_s += process_time() - self._paused_at[1]
            self._paused_at = None

    def serve_ahead(self, limit: Callable[[Updates], bool]) -> None:
        """Serve once without changing the gathered model, unless the updates since `advance` have reached `limit`."""
        if self._is_gathered:
            self.paused, self._pause_if = bool(self._unreported.count) and limit(self._unreported), limit
            self.serve()

    def gather(self, *, states: bool = False) -> None:
        """Put the parameters and buffers of the update that `advance` last returned into the model."""
        if not self._is_gathered:
            self._gather_shards(states)
            self._is_gathered, self._gathered_buffers = True, self._buffers
        self.flat.write_buffers(self._gathered_buffers)
        self.flat.bind_parameters()

    def gather_workers(self) -> None:
        """Collect the workers' states, once for each update. A worker answers between two steps, or is dropped."""
        if self._has_worker_states or self._deadline:
            return
        self._has_worker_states, deadline = True, time.monotonic() + self.timeout_s
        for worker in self.policy.workers:
            applied_pushes = self._push_counts[worker] - (worker in self._discarded)
            self.links[worker].send_object(applied_pushes, STATE_TAG)
            self._state_requests.add(worker)
        poll_until(
            lambda: self._state_requests.isdisjoint(self.policy.workers) or time.monotonic() > deadline,
            self._receive_states,
        )
        for worker in sorted(self._state_requests):
            self._drop_silent(worker)

    def _receive_states(self) -> bool:
        """Store the workers' states that have arrived. Return whether any worker has answered or was lost."""
        answered = [
            worker
            for worker in self._state_requests
            if self.links[worker].has_object(STATE_TAG) or self.links[worker].lost
        ]
        for worker in answered:
            self._state_requests.remove(worker)
            if (state := self.links[worker].receive_object(STATE_TAG)) is not None:
                self.worker_states[worker] = state
        return bool(answered)

    def collect(self) -> tuple[int, ...]:
        """Tell the workers to exit, and wait for their last messages. Drop and return those that send none."""
        absent = super().collect()
        for worker in absent:
            self._drop_silent(worker)
        return absent

    def _awaited_workers(self) -> set[int]:
        return super()._awaited_workers() | self._state_requests

    def _drop_silent(self, worker: int) -> None:
        self.leave(worker, f"was silent for {self.timeout_s:g} s")

    def _gather_shards(self, states: bool) -> None:
        """Fetch all servers' parameters into `flat.values`, and with `states` their optimiser states too."""
        for link in self.server_links:
            link.send(Header(Kind.FETCH | (Kind.STATE if states else Kind(0)), number=self.received))
        slices = self.flat.slices(1 + len(self.server_links))
        values = self.flat.values
        values[slices[0]].copy_(self.shard.to_vector())
        shards = [self.shard.states()] if states else []
        for link, span in zip(self.server_links, slices[1:], strict=True):
            link.wait(lambda link=link: link.has_message() or link.lost)  # type: ignore[misc]
            if states:
                shards.append(link.receive_object())
            if link.lost:
                raise server_lost(link.peer)
            values[span].copy_(link.received)
            link.post_receive()
        self.states = join_states(shards, self.flat.shapes)

    def serve(self) -> bool:
        """Serve the workers once, and drop silent ones. Return whether anything happened. Raise if a server failed."""
        progressed = super().serve()
        for link in self.server_links:
            link.has_message()  # MPI reports a failed rank only when a request is tested
            if link.lost:
                raise server_lost(link.peer)
        if not self.paused:
            for worker in self.policy.silent(self.now(), self.timeout_s):
                self._drop_silent(worker)
        return self._receive_states() or progressed

    def leave(self, worker: int, reason: str) -> None:
        """Remove a worker. Unless it has finished normally, notify the other servers and `serving.on_leave`."""
        if worker in self.policy.workers and reason != FINISHED:
            for link in self.server_links:
                link.send(Header(Kind.DROP, number=worker))
            self.serving.on_leave(worker, reason)
        super().leave(worker, reason)

    def write_reply(self, link: Link) -> None:
        """Write the shard and the buffers into the next message."""
        super().write_reply(link)
        link.sent_extra[len(self.flat.parameters) :].copy_(self._buffers)

    def after_update(self, pushes: Sequence[Push], lr: float) -> None:
        """Average the workers' buffers, add the update to the statistics, and pause at the caller's limit."""
        if pushes:
            self._buffers = self.flat.mean_buffers([push.buffers for push in pushes])
        updates, self.last_lr = self._unreported, lr
        updates.count += 1
        for push in pushes:
            updates.samples += push.header.samples
            updates.loss += push.header.loss
            updates.weight += push.header.weight
            updates.skipped += push.header.skipped
            updates.sent_bytes += push.header.sent_bytes
            updates.dense_bytes += push.header.dense_bytes
            updates.compressing_s += push.header.compressing_s
        worked_s, waited_s = map(sum, zip(*self.times.values(), strict=True))
        late = sum(self.policy.late.values())
        now = perf_counter()
        last_late, last_time, last_worked_s, last_waited_s = self._last_totals
        self._last_totals = late, now, worked_s, waited_s
        updates.late += late - last_late
        updates.seconds += now - last_time
        updates.worked_s += worked_s - last_worked_s
        updates.waited_s += waited_s - last_waited_s
        self.paused = self._pause_if(updates)

    def report(self) -> Report:
        """Return the server's statistics up to the last update, without the CPU time of the caller's work."""
        self._end_pause()
        report = super().report()
        seconds = self._last_totals[1] - self._start_time if self.policy.version else report.seconds
        return report._replace(seconds=seconds, cpu_s=report.cpu_s - self._paused_cpu_s)
