"""What both kinds of sharding share: a synchronous step without DistributedDataParallel."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from time import perf_counter
from typing import TYPE_CHECKING, Any

import numpy as np

import hpcdl
from hpcdl.comm.channel import channel
from hpcdl.torch.ddp.buffers import Buffers
from hpcdl.torch.ddp.changes import Wrapped
from hpcdl.torch.ddp.hooks import has_a_wire
from hpcdl.train.config import SyncConfig
from hpcdl.train.data import GlobalBatch, MicroBatch
from hpcdl.train.progress import StepResult
from hpcdl.train.ranks.placement import total_of
from hpcdl.train.strategies.algorithm import algorithm_of, algorithm_state, resumed_algorithm
from hpcdl.train.strategies.base import State, Strategy
from hpcdl.train.strategies.rules import gradient_dtype, loss_scaler, report_idle_ranks

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.config import TrainConfig
    from hpcdl.train.task.definition import Task


def wants_overlap(mode: SyncConfig, comm: MPI.Intracomm) -> bool:
    """Return whether the exchanges are to overlap computation. By default they do between nodes."""
    return has_a_wire(comm) if mode.overlap == "auto" else mode.overlap in ("on", True)


class ShardedStrategy(Strategy):
    """The ranks' gradients are averaged into shards. Checkpoints are interchangeable with those of `SyncStrategy`."""

    name = "sync"
    is_lockstep = True
    what_is_sharded: str
    """In words, for the summary."""

    def __init__(self, task: Task, config: TrainConfig, comm: MPI.Intracomm) -> None:
        super().__init__(task, config, comm)
        self.mode = config.mode if isinstance(config.mode, SyncConfig) else SyncConfig()
        self.algorithm = algorithm_of(self.mode.algorithm)
        self.wire_dtype = gradient_dtype(config)
        self.scaler = loss_scaler(config, comm)

    def start(self) -> None:
        """Turn on loss scaling and pacing, and say if ranks will be idle."""
        self.describe()
        self.learner.scaler = self.scaler
        self._buffers = Buffers(Wrapped({"module": self.model}, ()), channel(self.comm).wire)
        self._pace = self.config.make_pace()
        report_idle_ranks(self.batch_size, self.micro_batch, self.comm.size)

    def passes(self, batch: GlobalBatch) -> Sequence[MicroBatch]:
        """Return the micro-batches that this rank runs forward and backward."""
        return batch.micro_batches

    def accumulating(self) -> AbstractContextManager[object]:
        """Return the context of all passes but the last."""
        return nullcontext()

    def waited_s(self) -> float:
        """Return how long this rank has waited for overlapped exchanges so far."""
        return 0.0

    def step(self, batch: GlobalBatch) -> StepResult:
        """Accumulate this rank's micro-batches, make the gradient the mean over all valid targets, and update."""
        began, learner, size = perf_counter(), self.learner, self.comm.size
        waited_s = -self.waited_s()
        learner.optimizer.zero_grad()
        # Losses are weighted to be summed, and the ranks' gradients are averaged. Multiplying the loss makes up for
        # that at no cost, but float16 would overflow sooner than in the unsharded run.
        factor = 1 if self.scaler else size
        found, passes = [], self.passes(batch)
        for number, micro in enumerate(passes, 1):
            with self.accumulating() if number < len(passes) else nullcontext():
                found.append(self.backward(micro, batch.samples, lambda value, _: value * factor))
        counted, seen = sum(count for _, count in found), sum(each.samples for each in batch.micro_batches)
        if self._pace.step_s:
            self._pace.wait(self.comm.rank, learner.steps, began)
        computed = perf_counter()
        targets = self._meet(counted, seen)
        waited_s += perf_counter() - computed
        correction = self.loss.correction(batch.samples, targets)
        if (rest := correction * (size // factor)) != 1:
            learner.scale_gradients(rest)
        loss = total_of([value for value, _ in found]) * correction / factor
        taken = learner.update(loss)
        sums = {"loss": loss * targets if taken else 0.0, "counted": counted * taken, "seen": seen}
        sums |= {"seconds": perf_counter() - began, "waited_s": waited_s + self.waited_s()}
        return StepResult(batch.samples, sums, skipped=not taken, ends_epoch=batch.ends_epoch)

    def _meet(self, counted: float, seen: int) -> float:
        """Return the valid targets of all ranks, and give all the buffers of the first that has seen samples."""
        words = np.zeros((3, self.comm.size))
        words[:, self.comm.rank] = counted, seen > 0, self._buffers.checksum()
        counts, have_seen, checksums = hpcdl.allreduce(words, self.comm)
        self._buffers.root = int(have_seen.argmax())
        self._buffers.broadcast(alike=bool((checksums == checksums[0]).all()))
        return float(counts.sum())

    def settings(self, common: dict[str, Any]) -> dict[str, Any]:
        """A run with compression cannot resume without its residuals."""
        return common | {"compression": None}

    def state(self) -> State:
        """The algorithm, which a resumed run keeps."""
        return State(algorithm_state(self.algorithm) | {"bucket_cap_mb": None}, {})

    def load_state(self, replicated: dict[str, Any], per_rank: dict[str, Any] | None) -> None:
        """Keep the run's algorithm, on whose order of additions the bits depend, unless another was asked for."""
        algorithm = replicated.get("algorithm", "auto")
        if kept := resumed_algorithm(self.mode.algorithm, self.algorithm, algorithm, self._use, "algorithm"):
            self.algorithm = kept
            self.describe()

    def _use(self, algorithm: str) -> None:
        """Reduce as if the algorithm had been named, so in 16 bits only if that was asked for."""
        before, self.wire_dtype = self.wire_dtype, gradient_dtype(self.config, algorithm)
        try:
            self.set_algorithm(algorithm)
        except Exception:
            self.wire_dtype = before
            raise

    def set_algorithm(self, algorithm: str) -> None:
        """Have later steps use this reduce-scatter and all-gather, and `wire_dtype` (a collective call)."""
        raise NotImplementedError

    def describe(self) -> None:
        """Set the `summary`."""
        narrow = f", gradients in {self.wire_dtype} between nodes" if self.wire_dtype else ""
        self.summary = (
            f"{self.what_is_sharded}{narrow}, reduce-scatter {getattr(self.algorithm, '__name__', self.algorithm)}"
        )
