"""A worker: it fetches parameters, computes gradients and pushes them (Downpour; Dean et al. 2012, section 4.1)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import count
from time import perf_counter, process_time
from typing import NamedTuple

import torch
from torch import Tensor, nn

from hpcdl.compress.updates import UpdateCompression, on_host
from hpcdl.sgd.server.flat import Flat
from hpcdl.sgd.server.messages import STATE_TAG, Header, Kind, Link, server_lost
from hpcdl.sgd.server.pushes import Pushes
from hpcdl.sgd.server.serving import Report, Serving

type Loss = Callable[[int], tuple[Tensor, int] | None]
"""Given the number of a step, it returns the mean loss of some samples and their number, or None to end."""


class Computed(NamedTuple):
    """The statistics of the batch whose gradient is in the model."""

    samples: int = 0
    weight: float = 0.0  # what the loss is the mean over: the number of samples, or of their valid targets
    loss: float = 0.0  # the mean loss times the weight
    epoch_samples: int = 0  # the length of an epoch, for a server that cannot know it
    skipped: int = 0  # 1 if the gradient overflowed under loss scaling: then there is none, and the weight is 0


type Compute = Callable[[int], Computed | None]
"""Given the number of a step, it leaves the gradient of a mean loss in the model, or returns None to end."""


def backward_of(loss: Loss) -> Compute:
    """Return a `Compute` that evaluates `loss` and runs its backward pass."""

    def compute(step: int) -> Computed | None:
        result = loss(step)
        if result is None or not result[1]:
            return result and Computed()
        value, samples = result
        value.backward()  # type: ignore[no-untyped-call]
        return Computed(samples, samples, value.item() * samples)

    return compute


class Worker:
    """One worker, with a link to each server and the span of the vector that this server holds.

    Between two fetches it updates its own parameters by plain SGD, at the first server's learning rate.
    """

    def __init__(
        self,
        flat: Flat,
        links: Sequence[tuple[Link, slice]],
        rank: int,
        serving: Serving,
        compression: UpdateCompression | None,
    ) -> None:
        self.flat, self.links, self.rank, self.serving = flat, links, rank, serving
        self._pushes = compression and Pushes(compression, flat, [span for _, span in links], rank)
        self._push_count = 0
        self.steps = self.samples = 0
        self.lr = self.waited_s = 0.0
        self.versions = [0] * len(links)
        """For each server, the version of the parameters that were fetched from it."""
        self._start_time, self._cpu_s = perf_counter(), process_time()
        self._accumulated: Tensor | None = None
        """The sum of the gradients that are not pushed yet."""
        self._gradient_mask, self._base_versions, self._sums = flat.gradient_mask(), self.versions, Computed()
        """For that sum: the mask of used parameters, the versions that it started from, and its statistics."""

    def run(self, compute: Compute) -> tuple[Report, Header]:
        """Train until `compute` returns None or a server ends the run. Return the report, and rank 0's last message."""
        running = self._fetch(Kind(0))
        for step in count():
            if not running or not self._accumulate_gradient(compute, step):
                break
            push = (step + 1) % self.serving.n_push == 0
            fetch = (step + 1) % self.serving.n_fetch == 0
            if fetch:
                running = self._fetch(Kind.PUSH if push else Kind(0))
            else:
                self._local_update()
                if push:
                    self._send(Kind.PUSH)
        self._send(Kind.LAST | (Kind.PUSH if running and self._accumulated is not None else Kind(0)))
        first_link, _ = self.links[0]
        last_header = self._wait_for_reply(first_link)
        first_link.post_receive()
        return Report(
            self.steps, self.samples, perf_counter() - self._start_time, process_time() - self._cpu_s
        ), last_header

    def _accumulate_gradient(self, compute: Compute, step: int) -> bool:
        """Compute one gradient and add it to the sum for the next push. Return False if the data has ended."""
        self._answer_state_request()
        start_time = perf_counter()
        self.flat.model.zero_grad()
        computed = compute(self.versions[0] if self.serving.by_version else step)
        if computed is None:
            return False
        if self.serving.pace is not None:
            self.serving.pace.wait(self.rank, step, start_time)
        if self.serving.clip_norm:
            nn.utils.clip_grad_norm_(self.flat.model.parameters(), self.serving.clip_norm)
        gradient = self.flat.gradient()
        sums = self._sums
        if self._accumulated is None:
            self._accumulated = gradient
            self._gradient_mask = self.flat.gradient_mask()
            self._base_versions = list(self.versions)
        else:
            self._accumulated += gradient
            self._gradient_mask |= self.flat.gradient_mask()
        self.steps += 1
        self.samples += computed.samples
        added = {
            name: getattr(sums, name) + getattr(computed, name) for name in ("samples", "weight", "loss", "skipped")
        }
        self._sums = computed._replace(**added)
        return True

    @torch.no_grad()
    def _local_update(self) -> None:
        """Take a plain SGD step on this worker's copy of the parameters."""
        for parameter in self.flat.parameters:
            if parameter.grad is not None:
                parameter.add_(parameter.grad, alpha=-self.lr)

    def _encode(self, gradient: Tensor, header: Header) -> tuple[Header, list[int | None]]:
        """Write the gradient into the next message to each server, which `Server._decode` reads.

        Return the header with what it says about compression, and the length of each compressed message.
        """
        lengths: list[int | None] = [None] * len(self.links)
        if self._pushes:  # at weight 0 send nothing: whatever left the residual would be lost
            messages, fields = self._pushes.encode(gradient, self._gradient_mask * bool(header.weight))
            header = header._replace(**fields)
            lengths = [*map(len, messages)]
        for server, (link, span) in enumerate(self.links):
            if self._pushes:
                link.sent_packed[: lengths[server]].copy_(messages[server])
            else:
                link.sent.copy_(gradient[span])
            link.sent_extra.copy_(
                self._gradient_mask if server else torch.cat([self._gradient_mask, self.flat.read_buffers()])
            )
        return header, lengths

    def _send(self, kind: Kind, *, fetch: bool = False) -> None:
        """Send a message of this kind to all servers, and ask the first one for parameters if `fetch`."""
        for link, _ in self.links:
            link.wait(link.can_send, self._answer_state_request)
        if self.serving.stop():
            kind |= Kind.STOP
        header = Header(seconds=perf_counter() - self._start_time, waited_s=self.waited_s)
        lengths: list[int | None] = [None] * len(self.links)
        if kind & Kind.PUSH and self._accumulated is not None:
            header, lengths = self._encode(self._accumulated, header._replace(has_payload=1, **self._sums._asdict()))
            self._accumulated, self._sums, self._push_count = None, Computed(), self._push_count + 1
        for server, (link, _) in enumerate(self.links):
            message_kind = kind | Kind.FETCH if fetch and server == 0 else kind
            if message_kind:
                link.send(header._replace(kind=message_kind, version=self._base_versions[server]), lengths[server])

    def _answer_state_request(self) -> bool:
        """Send this worker's state if the first server asks for it. Return whether it did."""
        link = self.links[0][0]
        if not link.has_object(STATE_TAG) or (applied := link.receive_object(STATE_TAG)) is None:
            return False
        state = {"compression": on_host(self._pushes.state_dict(self._push_count - applied))} if self._pushes else {}
        link.send_object(state | self.serving.worker_state(), STATE_TAG)
        return True

    def _fetch(self, kind: Kind) -> bool:
        """Send a message of `kind`, then fetch the parameters from all servers. Return False if the run has ended.

        The first server is asked first, as only it can make a worker wait. The others' shards are then no older.
        """
        self._send(kind, fetch=True)
        began = perf_counter()
        running = self._receive_shard(0)
        if running:
            for link, _ in self.links[1:]:
                link.send(Header(Kind.FETCH))
            replies = [self._receive_shard(server) for server in range(1, len(self.links))]  # read every reply
            running = all(replies)
        if running:
            self.flat.bind_parameters()
        self.waited_s += perf_counter() - began
        return running

    def _receive_shard(self, server: int) -> bool:
        """Wait for a server's reply, and copy its parameters into the vector. Return False if it is the exit signal."""
        link, span = self.links[server]
        reply = self._wait_for_reply(link)
        if self._pushes and server == 0:
            self._pushes.answered(discarded=bool(reply.discarded))
        if reply.has_payload:
            self.flat.values[span].copy_(link.received)
            self.versions[server], self.lr = reply.version, reply.lr
            # With accumulated gradients, the buffers hold statistics that are still to be pushed.
            if server == 0 and self._accumulated is None:
                self.flat.write_buffers(link.received_extra[len(self.flat.parameters) :])
        link.post_receive()
        return bool(reply.has_payload)

    def _wait_for_reply(self, link: Link) -> Header:
        """Wait for a server's next message, and return its header. Raise RankFailedError if the server has failed."""
        link.wait(lambda: link.has_message() or link.lost, self._answer_state_request)
        if link.lost:
            raise server_lost(link.peer)
        return link.header
