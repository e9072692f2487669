"""Synchronous data parallelism: the ranks sum their gradients, and take the step of one process on the global batch."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from time import perf_counter
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import nn

import hpcdl
from hpcdl.arrays.device import Device
from hpcdl.torch.ddp.buckets import FIXED_MB
from hpcdl.torch.ddp.hooks import AllReduce, has_a_wire
from hpcdl.torch.ddp.parallel import DistributedDataParallel
from hpcdl.torch.learner import Learner
from hpcdl.torch.optim.scaler import GradScaler
from hpcdl.train.config import SyncConfig
from hpcdl.train.data import GlobalBatch
from hpcdl.train.progress import Figures, StepResult
from hpcdl.train.ranks.placement import total_of
from hpcdl.train.strategies import compression_rules
from hpcdl.train.strategies.algorithm import RELEASED, algorithm_of, algorithm_state, resumed_algorithm
from hpcdl.train.strategies.base import MakeModel, State, Strategy
from hpcdl.train.strategies.compressed import Compressed
from hpcdl.train.strategies.rules import gradient_dtype, loss_scaler, report_idle_ranks, torch_dtype

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.config import TrainConfig
    from hpcdl.train.task.definition import Task


class SyncStrategy(Strategy):
    """Each rank runs forward and backward on its micro-batches, under `hpcdl.torch.DistributedDataParallel`."""

    name = "sync"
    is_lockstep = True
    module: Any

    def __init__(self, task: Task, config: TrainConfig, comm: MPI.Intracomm) -> None:
        super().__init__(task, config, comm)
        self.mode = mode = config.mode if isinstance(config.mode, SyncConfig) else SyncConfig()
        self.method = config.make_compression()
        self.compressed: Compressed | None = None
        self.algorithm = algorithm_of(mode.algorithm)
        self.wire_dtype = gradient_dtype(config)
        self.recipe = compression_rules.recipe_for(self.method, self.recipe)
        self._sign_rate = compression_rules.sign_rate(self.method, config, comm)
        self.needs_same_ranks = self.method is not None  # error-feedback residuals are each rank's own
        self._scaler: GradScaler | None = None
        self._targets = self._correction = self._waited_s = 0.0

    def setup(self, make_model: MakeModel, device: Device) -> nn.Module:
        """Wrap the model. Each loss is weighted by its part of the global batch, so gradients are summed."""
        self.model, mode = make_model(), self.mode
        self._scaler = loss_scaler(self.config, self.comm)
        return DistributedDataParallel(
            self.model,
            self.comm,
            average=False,
            algorithm=self.algorithm,
            bucket_cap_mb=mode.bucket_cap_mb,
            overlap={"on": True, "off": False}.get(str(mode.overlap), mode.overlap),
            wire_dtype=torch_dtype(self.wire_dtype),
            scaler=self._scaler,
        )

    @property
    def optimized(self) -> nn.Module:
        """The model itself, so that the task's optimiser sees the parameters' own names."""
        return self.model

    def make_optimizer(self, module: nn.Module) -> torch.optim.Optimizer:
        """Follow the compression method's rules."""
        optimizer = compression_rules.adjusted(self.method, self.recipe, super().make_optimizer(module))
        return compression_rules.for_signs(self._sign_rate, self.recipe, optimizer)

    def make_learner(self, optimizer: torch.optim.Optimizer) -> Learner:
        """Add loss scaling."""
        learner = super().make_learner(optimizer)
        learner.scaler, learner.clip_norm = self._scaler, compression_rules.clip_norm(self.method, learner.clip_norm)
        return learner

    def start(self) -> None:
        """Turn on compression and pacing, and say if ranks will be idle."""
        if self.method:
            self.compressed = Compressed(self, self.method, self.mode.exchange)
        self._describe()
        report_idle_ranks(self.batch_size, self.micro_batch, self.comm.size)
        if (pace := self.config.make_pace()).step_s:
            count = -(-self.batch_size // (self.micro_batch or 1))
            mine = len(range(self.comm.rank, count, self.comm.size)) if self.micro_batch else 1
            pace.hold(self.model, self.comm.rank, passes=max(1, mine))

    def _describe(self) -> None:
        name = getattr(self.algorithm, "__name__", self.algorithm)
        narrow = self.wire_dtype and f"in {self.wire_dtype}{'' if self.compressed else ' between nodes'}"
        how = " ".join(str(each) for each in (self.compressed, narrow) if each)
        self.reduction = f"{name} {how}" if how and name != "auto" else how or str(name)
        reducer = self.module.reducer
        buckets = f"buckets of {reducer.bucket_cap_mb or FIXED_MB:g} MiB"
        if reducer.bucket_cap_mb is None and has_a_wire(self.comm):
            buckets = f"{len(reducer.buckets)} bucket{'s' * (len(reducer.buckets) != 1)}"
        self.summary = f"all-reduce {self.reduction}, {buckets}, overlap {'on' if reducer.overlap else 'off'}"

    # ---- the step ------------------------------------------------------------------------------------------------

    def begin_epoch(self, epoch: int) -> None:
        """Tell the compression method."""
        super().begin_epoch(epoch)
        if self.compressed:
            self.compressed.begin_epoch(epoch)

    def step(self, batch: GlobalBatch) -> StepResult:
        """Accumulate this rank's micro-batches, reduce during the last one's backward pass, and update."""
        began, reducer, learner = perf_counter(), self.module.reducer, self.learner
        self._waited_s = -reducer.waited_s
        learner.optimizer.zero_grad()
        *earlier, last = batch.micro_batches or [self.batches.filler()]
        seen = sum(each.samples for each in batch.micro_batches)
        # The task's functions get the model itself, so what the wrapper does before a forward pass is done here.
        reducer.settle()
        if reducer.changes.may_have_new():
            reducer.refresh()
        losses, counted = [], 0.0
        if earlier:
            with self.module.no_sync():
                for micro in earlier:
                    value, count = self.backward(micro, batch.samples, self._begin_backward)
                    losses.append(value)
                    counted += count
        value, count = self.backward(last, batch.samples, partial(self._weigh, batch.samples, seen, counted))
        loss = total_of([each * self._correction for each in losses] + [value])
        taken = learner.update(loss)
        sums = {"loss": loss * self._targets if taken else 0.0, "counted": (counted + count) * taken, "seen": seen}
        sums |= {"seconds": perf_counter() - began, "waited_s": self._waited_s + reducer.waited_s}
        if self.compressed:
            sums |= self.compressed.sums()
        return StepResult(batch.samples, sums, skipped=not taken, ends_epoch=batch.ends_epoch)

    def _begin_backward(self, value: torch.Tensor, count: float) -> torch.Tensor:
        """Tell the reducer from the outermost backward pass: reentrant checkpoints run passes of their own."""
        if not value.requires_grad:
            raise TypeError("the loss does not depend on a trainable parameter: is it detached, or under no_grad()?")
        value.register_hook(self.module.reducer.begin)  # type: ignore[no-untyped-call]
        return value

    def _weigh(self, samples: int, seen: int, counted: float, value: torch.Tensor, count: float) -> torch.Tensor:
        """Before the last backward pass, when all valid targets are counted: make the gradient their mean.

        The reduction then gets the true gradient, which compression and loss scaling need.
        """
        self._targets, self._correction = samples, 1.0
        if not self.loss.counts_samples or self.task.train.is_stream:  # of indexed data rank 0 always has some
            began, words = perf_counter(), np.zeros(1 + self.comm.size)
            words[0], words[1 + self.comm.rank] = counted + count, seen > 0
            hpcdl.allreduce(words, self.comm)
            self._waited_s += perf_counter() - began
            self._targets = float(words[0])
            self._correction = self.loss.correction(samples, self._targets)
            if buffers := self.module.reducer.buffers:  # an idle rank's running statistics have not seen this batch
                buffers.root = int(words[1:].argmax())
        if self._correction != 1:
            self.learner.scale_gradients(self._correction)
            value = value * self._correction
        return self._begin_backward(value, count)

    # ---- figures and checkpoints ---------------------------------------------------------------------------------

    def figures(self, sums: Mapping[str, float]) -> Figures:
        """Add those of compression."""
        return super().figures(sums) | (Compressed.figures(sums) if "sent" in sums else {})

    def epoch_figures(self, mine: Mapping[str, float]) -> Figures:
        """Add the error of compression."""
        figures = super().epoch_figures(mine)
        return Figures(self.compressed.errors()) | figures if self.compressed else figures

    def report(self, seconds: float) -> tuple[list[str], str | None]:
        """Say whether compression has saved time."""
        lines, problem = super().report(seconds)
        return [*filter(None, [Compressed.verdict(self.run.history)]), *lines], problem

    def settings(self, common: dict[str, Any]) -> dict[str, Any]:
        """Add the compression, and the size of buckets if its residuals are kept by bucket."""
        cap = (self.mode.bucket_cap_mb or FIXED_MB) if self.compressed and self.mode.exchange == "by_node" else None
        return common | {"compression": self.compressed and self.compressed.settings(), "bucket_cap_mb": cap}

    def state(self) -> State:
        """The all-reduce, and the residuals of compression."""
        signs = {} if self._sign_rate is None else {"sign_rate": self._sign_rate}
        buckets = {"bucket_cap_mb": self.module.reducer.bucket_cap_mb}
        return State(
            algorithm_state(self.algorithm) | signs | buckets, self.compressed.state_dict() if self.compressed else {}
        )

    def load_state(self, replicated: dict[str, Any], per_rank: dict[str, Any] | None) -> None:
        """Keep the run's all-reduce and buckets, on which the bits depend, unless others were asked for."""
        if self.compressed and per_rank and "compression" in per_rank:  # --shard model has no such state
            self.compressed.load_state_dict(per_rank)
        reducer = self.module.reducer
        if reducer.bucket_cap_mb is None and (cap := replicated.get("bucket_cap_mb", FIXED_MB)) is not None:
            reducer.resize(cap)
            self._describe()
        # The releases ran no schedule with compression or with 16 bits.
        is_plain = reducer.hook is reducer.allreduce and not reducer.allreduce.wire_dtype
        algorithm = replicated.get("algorithm", RELEASED if is_plain else "auto")
        if kept := resumed_algorithm(self.mode.algorithm, self.algorithm, algorithm, self._use, "all-reduce"):
            self.algorithm = kept
            self._describe()

    def _use(self, algorithm: str) -> None:
        """Reduce as if the algorithm had been named, so in 16 bits only if that was asked for."""
        reducer, dtype = self.module.reducer, gradient_dtype(self.config, algorithm)
        if self.compressed:
            self.compressed.compression.use(algorithm)
        elif reducer.hook is reducer.allreduce:
            made = AllReduce(reducer.comm, algorithm, torch_dtype(dtype), average=reducer.average)
            made.bind(reducer.buckets)
            self.wire_dtype, reducer.allreduce, reducer.hook = dtype, made, made


__import__("hpcdl.compat.train_strategies_sync")  # wraps `setup`, for task functions that say `model.module`
