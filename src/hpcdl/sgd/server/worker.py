"""A worker: it fetches parameters, computes gradients and pushes them (Downpour; Dean et al. 2012, section 4.1)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import count
from time import perf_counter, process_time
from typing import NamedTuple, TypeAlias

import torch
from torch import Tensor, nn

from hpcdl.compress.updates import UpdateCompression, on_host
from hpcdl.sgd.server.flat import Flat
from hpcdl.sgd.server.messages import STATE_TAG, Header, Kind, Line, server_lost
from hpcdl.sgd.server.pushes import Pushes
from hpcdl.sgd.server.serving import Report, Serving

Loss: TypeAlias = Callable[[int], tuple[Tensor, int] | None]
"""Given the number of a step, it returns the mean loss of some samples and their number, or None to end."""


class Computed(NamedTuple):
    """What the gradient in the model was computed from."""

    samples: int = 0
    weight: float = 0.0  # what the loss is the mean over: the number of samples, or of their valid targets
    loss: float = 0.0  # the mean loss times the weight
    epoch_samples: int = 0  # the length of an epoch, for a server that cannot know it
    skipped: int = 0  # 1 if the gradient overflowed under loss scaling: then there is none, and the weight is 0


Compute: TypeAlias = Callable[[int], Computed | None]
"""Given the number of a step, it leaves the gradient of a mean loss in the model, or returns None to end."""


def backward_of(loss: Loss) -> Compute:
    """Return the function that runs the backward pass of that loss."""

    def compute(step: int) -> Computed | None:
        found = loss(step)
        if found is None or not found[1]:
            return found and Computed()
        value, samples = found
        value.backward()  # type: ignore[no-untyped-call]
        return Computed(samples, samples, value.item() * samples)

    return compute


class Worker:
    """One worker, with its line to each server and the shard of the vector that is there.

    Between two fetches it updates its own parameters by plain SGD, at the first server's learning rate.
    """

    def __init__(
        self,
        flat: Flat,
        lines: Sequence[tuple[Line, slice]],
        rank: int,
        serving: Serving,
        compression: UpdateCompression | None,
    ) -> None:
        self.flat, self.lines, self.rank, self.serving = flat, lines, rank, serving
        self._pushes = compression and Pushes(compression, flat, [where for _, where in lines], rank)
        self._pushed = 0
        self.steps = self.samples = 0
        self.lr = self.waited_s = 0.0
        self.versions = [0] * len(lines)
        """For each server, the version of the parameters that were fetched from it."""
        self._began, self._cpu_s = perf_counter(), process_time()
        self._held: Tensor | None = None
        """The sum of the gradients that are not pushed yet."""
        self._used, self._since, self._sums = flat.used(), self.versions, Computed()
        """The parameters that these are of, the versions that the first was computed from, and their sums."""

    def run(self, compute: Compute) -> tuple[Report, Header]:
        """Work until there is nothing to do or a server says so. Return the report, and rank 0's last message."""
        going = self._fetch(Kind(0))
        for step in count():
            if not going or not self._step(compute, step):
                break
            push, fetch = (step + 1) % self.serving.n_push == 0, (step + 1) % self.serving.n_fetch == 0
            if fetch:
                going = self._fetch(Kind.PUSH if push else Kind(0))
            else:
                self._descend()
                if push:
                    self._send(Kind.PUSH)
        self._send(Kind.BYE | (Kind.PUSH if going and self._held is not None else Kind(0)))
        end = self._answer(self.lines[0][0])
        self.lines[0][0].next()
        return Report(self.steps, self.samples, perf_counter() - self._began, process_time() - self._cpu_s), end

    def _step(self, compute: Compute, step: int) -> bool:
        """Compute one gradient and add it to those that are to be pushed. Return False if there is none."""
        self._attend()
        began = perf_counter()
        self.flat.model.zero_grad()
        done = compute(self.versions[0] if self.serving.by_version else step)
        if done is None:
            return False
        if self.serving.pace is not None:
            self.serving.pace.wait(self.rank, step, began)
        if self.serving.clip_norm:
            nn.utils.clip_grad_norm_(self.flat.model.parameters(), self.serving.clip_norm)
        gradient, sums = self.flat.gradient(), self._sums
        if self._held is None:
            self._held, self._used, self._since = gradient, self.flat.used(), list(self.versions)
        else:
            self._held += gradient
            self._used |= self.flat.used()
        self.steps += 1
        self.samples += done.samples
        added = {name: getattr(sums, name) + getattr(done, name) for name in ("samples", "weight", "loss", "skipped")}
        self._sums = done._replace(**added)
        return True

    @torch.no_grad()
    def _descend(self) -> None:
        for each in self.flat.parameters:
            if each.grad is not None:
                each.add_(each.grad, alpha=-self.lr)

    def _encode(self, gradient: Tensor, header: Header) -> tuple[Header, list[int | None]]:
        """Write the gradient into the next message to each server, which `Server._decode` reads.

        Return the header with what it says about compression, and the length of each compressed message.
        """
        lengths: list[int | None] = [None] * len(self.lines)
        if self._pushes:  # with a weight of 0, what it took from the residual would be lost
            messages, fields = self._pushes.encode(gradient, self._used * bool(header.weight))
            header, lengths = header._replace(**fields), [*map(len, messages)]
        for number, (line, where) in enumerate(self.lines):
            if self._pushes:
                line.sent_packed[: lengths[number]].copy_(messages[number])
            else:
                line.sent.copy_(gradient[where])
            line.sent_extra.copy_(self._used if number else torch.cat([self._used, self.flat.read_buffers()]))
        return header, lengths

    def _send(self, kind: Kind, *, fetch: bool = False) -> None:
        """Send a message of this kind to all servers, and ask the first one for parameters if `fetch`."""
        for line, _ in self.lines:
            line.wait(line.has_room, self._attend)
        if self.serving.stop():
            kind |= Kind.ENOUGH
        header = Header(seconds=perf_counter() - self._began, waited_s=self.waited_s)
        lengths: list[int | None] = [None] * len(self.lines)
        if kind & Kind.PUSH and self._held is not None:
            header, lengths = self._encode(self._held, header._replace(filled=1, **self._sums._asdict()))
            self._held, self._sums, self._pushed = None, Computed(), self._pushed + 1
        for number, (line, _) in enumerate(self.lines):
            if asked := kind | Kind.FETCH if fetch and number == 0 else kind:
                line.send(header._replace(kind=asked, version=self._since[number]), lengths[number])

    def _attend(self) -> bool:
        """Send this worker's state if the first server asks for it. Return whether it did."""
        line = self.lines[0][0]
        if not line.has_object(STATE_TAG) or (used := line.receive_object(STATE_TAG)) is None:
            return False
        own = {"compression": on_host(self._pushes.state_dict(self._pushed - used))} if self._pushes else {}
        line.send_object(own | self.serving.worker_state(), STATE_TAG)
        return True

    def _fetch(self, kind: Kind) -> bool:
        """Push or not, and fetch parameters from the first server and then from the others. Return False at the end.

        Only the first one makes a worker wait, so what the others hand out afterwards is no older.
        """
        self._send(kind, fetch=True)
        began = perf_counter()
        going = self._take(0)
        if going:
            for line, _ in self.lines[1:]:
                line.send(Header(Kind.FETCH))
            answers = [self._take(number) for number in range(1, len(self.lines))]  # all, also after a refusal
            going = all(answers)
        if going:
            self.flat.hand_over()
        self.waited_s += perf_counter() - began
        return going

    def _take(self, number: int) -> bool:
        line, where = self.lines[number]
        answer = self._answer(line)
        if self._pushes and number == 0:
            self._pushes.answered(discarded=bool(answer.discarded))
        if answer.filled:
            self.flat.values[where].copy_(line.received)
            self.versions[number], self.lr = answer.version, answer.lr
            if number == 0 and self._held is None:  # else the buffers hold statistics that are still to be pushed
                self.flat.write_buffers(line.received_extra[len(self.flat.parameters) :])
        line.next()
        return bool(answer.filled)

    def _answer(self, line: Line) -> Header:
        """Wait for a server's next message."""
        line.wait(lambda: line.arrived() or line.lost, self._attend)
        if line.lost:
            raise server_lost(line.peer)
        return line.header
