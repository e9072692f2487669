"""Parameter servers: they apply gradients as these arrive and send back parameters, without blocking on any worker."""

from __future__ import annotations

import math
import time
from collections import Counter, deque
from collections.abc import Sequence
from time import perf_counter, process_time
from typing import NamedTuple

import torch
from torch import Tensor

from hpcdl.sgd.delays import poll_until
from hpcdl.sgd.server.flat import Flat
from hpcdl.sgd.server.messages import Header, Kind, Link, server_lost
from hpcdl.sgd.server.scheduling import Order
from hpcdl.sgd.server.serving import FINISHED, Report
from hpcdl.sgd.server.shard import Gradient, Shard


class Push(NamedTuple):
    """An accepted gradient, with its message's header and the worker's model buffers."""

    gradient: Gradient
    header: Header
    buffers: Tensor


class Server:
    """A parameter server: a shard of the parameters, a scheduling policy, and a connection to each worker.

    Call `serve` repeatedly to run it.
    """

    def __init__(self, flat: Flat, shard: Shard, policy: Order, links: Sequence[Link], timeout_s: float) -> None:
        """Create the server of `shard`, with a link to each worker. `timeout_s` limits the wait for a silent one."""
        self.flat, self.shard, self.policy, self.timeout_s = flat, shard, policy, timeout_s
        self.links = {link.peer: link for link in links}
        self.stopping = False
        """Whether the run is over: gradients are discarded, and workers are sent the signal to exit."""
        self.paused = False
        """While this is set, `serve` neither reads nor answers messages."""
        self.stop_requested = False
        """Whether a worker has passed on a request to stop."""
        self.left: dict[int, str] = {}
        """The workers that left before the end, each with the reason."""
        self.received = 0
        """The number of gradients received, accepted or not. Every server receives its shard of each gradient."""
        self.accepted_samples = 0
        """The number of samples in the accepted gradients."""
        self.epoch_samples = 0
        """The length of an epoch, if a worker has reported it."""
        self.not_finite: tuple[int, int] | None = None
        self.times: dict[int, tuple[float, float]] = {}
        """For each worker: its elapsed seconds, and how many of them it spent waiting."""
        self._pending: list[Push] = []
        """The gradients accepted for the next update."""
        self._push_counts = Counter[int]()
        """The number of gradients received from each worker."""
        self._discarded: set[int] = set()
        """The workers whose last gradient was discarded and that have not been notified yet."""
        self._round_robin = deque(links)
        self._disconnected: set[int] = set()
        """The workers that have failed or sent their last message."""
        self._deadline: float | None = None
        """The time at which `collect` stops waiting. Its first call sets it."""
        self._start_time, self._cpu_s = perf_counter(), process_time()

    def now(self) -> float:
        """Return the current time on the clock that is used for worker time-outs."""
        return time.monotonic()

    def serve(self) -> bool:
        """Poll each worker once, then answer the pending requests for parameters that the policy allows.

        When the run is stopping, answer all of them. Return whether any message was read or sent.
        """
        progressed = False
        now = self.now()
        for _ in range(len(self._round_robin)):
            if self.paused:
                return progressed
            link = self._round_robin[0]
            self._round_robin.rotate(-1)  # if the server pauses, it resumes with the next worker
            if link.has_message():
                self._read(link, now)
                link.post_receive()
                progressed = True
            if link.lost and link.peer not in self._disconnected:
                self._disconnected.add(link.peer)
                self.leave(link.peer, "was lost")
        if self.paused:
            return progressed
        to_answer = list(self.policy.waiting) if self.stopping else self.policy.ready()
        for worker in to_answer:
            self._send_parameters(self.links[worker])
            self.policy.answer(worker)
            self.policy.hear(worker, now)  # restart its time-out
            progressed = True
        return progressed

    def _read(self, link: Link, now: float) -> None:
        """Handle a worker's message: a gradient, a request for parameters or a sign-off, or several of these."""
        worker, header = link.peer, link.header
        self.policy.hear(worker, now)
        self.stop_requested |= bool(header.kind & Kind.STOP)  # the worker was asked to stop the run
        self.epoch_samples = self.epoch_samples or header.epoch_samples
        if header.kind & Kind.PUSH:
            self.received += 1
            self._push_counts[worker] += 1
            self.times[worker] = header.seconds, header.waited_s
            staleness = self.policy.version - header.version
            if not self.stopping and self.policy.push(worker, header.version):
                self._accept(self._decode(link, staleness))
            else:
                self._discarded.add(worker)
        if header.kind & Kind.LAST:
            self._disconnected.add(worker)
            self.leave(worker, FINISHED)
        elif header.kind & Kind.FETCH:
            if worker in self.policy.workers:
                self.policy.ask(worker)
            else:
                link.send(self._empty_reply(worker))  # the worker was dropped; this makes it exit

    def _decode(self, link: Link, staleness: int) -> Push:
        """Unpack the gradient in the message just received on `link`, which `Worker._encode` has written.

        Decompress it and apply delay compensation, if these are configured.
        """
        values = link.received
        header = link.header
        extra = link.received_extra.clone()
        # The extra bytes are one flag per parameter (whether it has a gradient), followed by the model's buffers.
        gradient_mask = extra[: len(self.flat.parameters)]
        buffers = extra[len(self.flat.parameters) :]
        if self.shard.compression:
            values = torch.zeros_like(values)
            views = self.flat.views_by_name(
                values, self.shard.span, gradient_mask * bool(header.weight)
            )  # views to decompress into
            self.shard.compression.add(link.received_packed, views)
        if self.shard.compensate:  # the worker computed it from the last parameters that it was sent
            values = self.shard.compensate(values, self.shard.to_vector(), link.sent)
        return Push(Gradient(link.peer, values, header.weight, staleness, gradient_mask), header, buffers)

    def _accept(self, push: Push) -> None:
        """Add a gradient to the pending group, and update the parameters if the group is complete.

        Also count its samples, and record the first loss that is NaN or infinite.
        """
        self._pending.append(push)
        gradient = push.gradient
        self.accepted_samples += push.header.samples
        if not math.isfinite(push.header.loss) and self.not_finite is None:
            self.not_finite = self.policy.version, gradient.worker
        if not self._update():  # copy the gradient: the next message will overwrite the receive buffer
            self._pending[-1] = push._replace(gradient=gradient._replace(values=gradient.values.clone()))

    def _update(self) -> bool:
        """Apply the pending gradients in one optimiser step, if the policy has enough. Return whether it had."""
        if self.stopping or not self.policy.full:
            return False
        # Sort by rank, so that the rounding of the sum does not depend on the order of arrival.
        pushes, self._pending = sorted(self._pending, key=lambda push: push.gradient.worker), []
        pushes = [push for push in pushes if push.header.samples]  # a worker may push without any samples
        lr = self.shard.lr
        if pushes:
            self.shard.apply_gradients([push.gradient for push in pushes])
        self.policy.update()
        self.after_update(pushes, lr)
        return True

    def after_update(self, pushes: Sequence[Push], lr: float) -> None:
        """A hook for subclasses, called after each update with the gradients and the learning rate that it used."""

    def leave(self, worker: int, reason: str) -> None:
        """Remove a worker from the run, and record the reason unless it finished at the regular end.

        If it is waiting for parameters, send it an empty reply, which makes it exit. Then try an update, which may have
        been waiting only for this worker.
        """
        if worker not in self.policy.workers:
            return
        if worker in self.policy.waiting:
            self.links[worker].send(Header())
        self.policy.leave(worker)
        if reason != FINISHED or not self.stopping:
            self.left[worker] = reason
        self._update()

    def _send_parameters(self, link: Link) -> None:
        """Reply with the shard's parameters, version and learning rate; if the run is over, with no payload."""
        if self.stopping:
            link.send(self._empty_reply(link.peer))
        else:
            self.write_reply(link)
            header = self._empty_reply(link.peer)
            link.send(header._replace(version=self.policy.version, lr=self.shard.lr, has_payload=1))

    def _empty_reply(self, worker: int) -> Header:
        """Return a reply header without a payload. It notifies the worker, once, if its last gradient was discarded."""
        header = Header(discarded=worker in self._discarded)
        self._discarded.discard(worker)
        return header

    def write_reply(self, link: Link) -> None:
        """Write this server's shard of the parameters into the link's send buffer."""
        self.shard.to_vector(link.send_buffer())

    def report(self) -> Report:
        """Return this server's statistics for the run so far."""
        policy = self.policy
        return Report(
            policy.version,
            self.accepted_samples,
            perf_counter() - self._start_time,
            process_time() - self._cpu_s,
            staleness=dict(sorted(policy.staleness.items())),
            late=dict(sorted(policy.late.items())),
            left=self.left,
            not_finite=self.not_finite,
        )

    def collect(self) -> tuple[int, ...]:
        """Shut down the workers: answer each with the exit signal, and wait up to `timeout_s` for its last message.

        Return the workers that did not send one.
        """
        self._deadline = deadline = self._deadline or time.monotonic() + self.timeout_s
        self.stopping, self.paused = True, False
        poll_until(lambda: not self._awaited_workers() or time.monotonic() > deadline, self.serve)
        return tuple(sorted(self._awaited_workers()))

    def _awaited_workers(self) -> set[int]:
        """Return the workers that have neither failed nor sent their last message."""
        return self.links.keys() - self._disconnected


class SecondaryServer(Server):
    """A secondary server. The first server fetches its shard, notifies it of dropped workers, and ends its run."""

    def __init__(
        self, flat: Flat, shard: Shard, policy: Order, links: Sequence[Link], first_link: Link, timeout_s: float
    ) -> None:
        """Create a secondary server; see `Server` for the arguments."""
        super().__init__(flat, shard, policy, links, timeout_s)
        self.first_link = first_link
        self._last_header: Header | None = None
        """The first server's last message, once it has arrived."""
        self._request: tuple[Header, float] | None = None
        """The first server's request for this shard, and when it arrived."""

    def serve(self) -> bool:
        """Poll the workers, then handle the first server's messages: drop a worker, fetch this shard, or end the run.

        Return whether any message was handled. Raise RankFailedError if the first server has failed.
        """
        progressed = super().serve()
        if self._last_header is not None:
            return progressed
        if self.first_link.lost:
            raise server_lost(self.first_link.peer)
        if self.first_link.has_message():
            header, progressed = self.first_link.header, True
            self.first_link.post_receive()
            if header.kind & Kind.DROP:
                self.leave(header.number, "was dropped by the first server")
            if header.kind & Kind.FETCH:
                self._request = header, self.now()
            if header.kind & Kind.LAST:
                self._last_header = header
        if self._request and self._has_caught_up(*self._request) and self.first_link.can_send():
            self._send_parameters(self.first_link)
            if self._request[0].kind & Kind.STATE:
                self.first_link.send_object(self.shard.states())
            self._request = None
        return progressed

    def _has_caught_up(self, request: Header, arrival_time: float) -> bool:
        """Return whether to answer the first server's request for this shard.

        To keep the shards consistent, wait until this server has received as many gradients as the first one had
        (`request.number`), unless a worker was dropped or the request has timed out.
        """
        # A shard of a failed or silent worker's last gradient may never arrive.
        has_dropped_worker = any(reason != FINISHED for reason in self.left.values())
        return self.received >= request.number or has_dropped_worker or self.now() - arrival_time > self.timeout_s

    def run(self) -> tuple[Report, Header]:
        """Serve until the first server ends the run. Return this server's statistics, and that last message."""
        self.first_link.wait(lambda: self._last_header is not None, self.serve)
        assert self._last_header is not None
        return self.report(), self._last_header
