"""Synchronous training: all replicas take the step of one process on the global batch, in any layout.

The layout says where the parameters are, and the sums reduce the gradients.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from hpcdl.arrays.device import Device
from hpcdl.torch.learner import Learner
from hpcdl.torch.norm import without_own_samples
from hpcdl.torch.optim.average import MovingAverage
from hpcdl.torch.optim.fast_import import light
from hpcdl.train.config import ConfigError, PipelineConfig, SameResultConfig, SyncConfig
from hpcdl.train.data import Batches, GlobalBatch, MicroBatch, make_batches
from hpcdl.train.parts import make_parts
from hpcdl.train.progress import Figures, StepResult
from hpcdl.train.step import step
from hpcdl.train.strategies.base import BeforeBackward, MakeModel, State, Strategy
from hpcdl.train.sums.rules import loss_scaler
from hpcdl.train.task.batch_norm import global_statistics, local_norms, norm_problem
from hpcdl.train.task.loss import Loss

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.config import TrainConfig
    from hpcdl.train.task.definition import Task


class SyncStrategy(Strategy):
    """Joins a `layout` and `sums`, which the options choose. A subclass works with all of them."""

    name = "sync"
    is_lockstep = True
    takes_sync_options = True
    _polls_in_step = True
    module: Any
    _built_in_ema: MovingAverage | None = None
    """The moving average of --ema. It is evaluated and exported, while `model` keeps the trained values."""

    def __init__(self, task: Task, config: TrainConfig, comm: MPI.Intracomm) -> None:
        super().__init__(task, config, comm)
        options = config.mode_options
        self.mode = mode = (
            options if isinstance(options, SyncConfig | SameResultConfig | PipelineConfig) else SyncConfig()
        )
        self.is_reproducible = self.is_reproducible or isinstance(mode, SameResultConfig)
        if self.name == SyncStrategy.name:
            names = ["same-result"] if isinstance(mode, SameResultConfig) else []
            if isinstance(mode, PipelineConfig):
                names.append("pipeline")
            self.name = " ".join(names) or self.name
        self.layout, self.sums = make_parts(self, mode)
        self.divides_model = self.layout.divides_model
        self._norms: dict[str, nn.Module] = {}
        """The batch norm layers that are to see the global batch in this epoch."""

    # ---- building ------------------------------------------------------------------------------------------------

    def setup(self, make_model: MakeModel, device: Device) -> nn.Module:
        """Build the model in its layout, and attach the sums to it."""
        module = self.layout.setup(make_model, device)
        self.scaler = loss_scaler(self.config, self.comm, self.layout.scaler_type)
        return self.sums.attach(module)

    def make_batches(self) -> Batches:
        """Return the batches. With exact sums, any replica may be asked for any micro-batch."""
        options: dict[str, Any] = {"batch_size": self.run.growth.batch, "micro_batch": self.micro_batch}
        options |= {"group": self.layout.replicas, "on_demand": isinstance(self.mode, SameResultConfig)}
        return make_batches(self.task, self.config, self.data_rank, self.data_size, **options)

    def make_loss(self) -> Loss:
        """Check the loss on the layout."""
        return self.layout.make_loss()

    @property
    def optimized(self) -> nn.Module:
        """The whole model, so that the task's optimiser sees the same names and groups in any layout."""
        return self.model

    def make_optimizer(self, module: nn.Module) -> torch.optim.Optimizer:
        """Return a new optimiser, adjusted to the compression of the sums."""
        return self.sums.adjust(super().make_optimizer(module))

    def make_learner(self, optimizer: torch.optim.Optimizer) -> Learner:
        """Return the learner, with the layout's optimiser and its view of the gradients."""
        optimizer = self.layout.optimizer(optimizer)
        learner = super().make_learner(optimizer)
        learner.gradient_view = self.layout.gradients(optimizer)
        return learner

    def start(self) -> None:
        """Start the sums and the moving average."""
        self.sums.start()
        if self.config.ema:
            self._built_in_ema = light(MovingAverage)(self.model.parameters(), self.config.ema)
        self.summary = self._parts_summary()

    def refusal(self) -> str | None:
        """Also refuse a batch norm that cannot see the global batch."""
        self.layout.end_checks()
        if layers := self._global_norms():
            self.training_mode()  # the model's `train` may freeze layers
            return norm_problem(layers, self._cut_by, self.loss.separate_norms) or super().refusal()
        return super().refusal()

    @property
    def _cut_by(self) -> str | None:
        """The option other than --micro-batch that cuts each batch into micro-batches, if one does."""
        if isinstance(self.mode, PipelineConfig):
            return "--mode pipeline"
        return "--same-result" if self.micro_batch else None

    @property
    def joins_norms(self) -> bool:
        """Whether the ranks join their calls of a batch norm."""
        return bool(self._global_norms()) and not self._cut_by

    def _global_norms(self) -> dict[str, nn.Module]:
        """Return the batch norm layers that a split batch would change. --micro-batch asks for smaller batches."""
        if self.config.micro_batch or "batch-norm" in self.allowed or not self.splits_batches:
            return {}
        return local_norms(self.module if isinstance(self.mode, PipelineConfig) else self.model)

    def _parts_summary(self) -> str:
        return ", ".join(filter(None, [self.layout.summary, self.sums.summary]))

    @property
    def random_stream(self) -> int:
        """The layout's stream; with exact sums the same for all ranks, as each micro-batch has its own seed."""
        return 0 if isinstance(self.mode, SameResultConfig) else self.layout.random_stream

    # ---- training ------------------------------------------------------------------------------------------------

    def begin_epoch(self, epoch: int) -> None:
        """Also pass the epoch to the sums."""
        super().begin_epoch(epoch)
        self.sums.begin_epoch(epoch)
        self._norms = self._global_norms()

    def step(self, batch: GlobalBatch) -> StepResult:
        """Take one step on a global batch."""
        norms = {name: layer for name, layer in self._norms.items() if layer.training}
        if problem := norm_problem(norms, self._cut_by, self.loss.separate_norms):  # it was frozen at the start
            raise ConfigError(problem)
        self.shares_statistics = bool(norms)
        with global_statistics(norms, self.comm) if norms else nullcontext():
            result = step(self.layout, self.sums, self.learner, batch)
        if self._built_in_ema and not result.skipped:
            self._built_in_ema.step()
        return result

    def backward(self, micro: MicroBatch, samples: int, before: BeforeBackward | None = None) -> tuple[Tensor, float]:
        """Run a micro-batch forward and backward on the layout."""
        with nullcontext() if micro.samples else without_own_samples(self.model):  # backward may recompute a filler
            return self.layout.backward(micro, samples, before)

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Inside, all replicas have the same model."""
        self.layout.before_use()
        yield

    def settle(self) -> None:
        """Complete the layout's exchanges."""
        self.layout.settle()

    # ---- figures -------------------------------------------------------------------------------------------------

    def evaluate(self) -> dict[str, float]:
        """Evaluate on the layout."""
        with self._ema_applied():
            return self.layout.evaluate()

    def _ema_applied(self) -> AbstractContextManager[object]:
        return self._built_in_ema.applied() if self._built_in_ema else nullcontext()

    def try_evaluation(self, batches: int) -> dict[str, float]:
        """Evaluate the first batches on the layout."""
        return self.layout.try_evaluation(batches)

    def figures(self, sums: Mapping[str, float]) -> Figures:
        """Add the statistics of the sums, such as the compression ratio."""
        return super().figures(sums) | self.sums.figures(sums)

    def epoch_figures(self, mine: Mapping[str, float]) -> Figures:
        """Add the statistics of the sums, such as the compression error."""
        figures = super().epoch_figures(mine)
        return Figures(self.sums.epoch_figures()) | figures

    def spread(self) -> float:
        """Return the largest difference of a parameter between replicas."""
        return self.layout.spread()

    def report(self, seconds: float) -> tuple[list[str], str | None]:
        """Add the sums' verdict, and with exact sums a hash of the model that is the same on any ranks."""
        lines, problem = super().report(seconds)
        digest = self.layout.hash_line() if isinstance(self.mode, SameResultConfig) else ""
        return [*filter(None, [self.sums.verdict(), *lines, digest])], problem

    # ---- files ---------------------------------------------------------------------------------------------------

    def settings(self, common: dict[str, Any]) -> dict[str, Any]:
        """Add the settings of the sums."""
        return common | self.sums.settings()

    def stateful(self) -> dict[str, Any]:
        """Add the layout's sharded forms of the model and the optimiser, and the moving average."""
        parts = super().stateful() | self.layout.stateful()
        if self._built_in_ema:
            parts["optimizer"] = [parts["optimizer"], self.layout.saved(self._built_in_ema)]
        return parts

    def state(self) -> State:
        """Return the state of the sums and the layout."""
        replicated, per_rank = self.sums.state()
        return State(replicated | self.layout.state(), per_rank)

    def load_state(self, replicated: dict[str, Any], per_rank: dict[str, Any] | None) -> None:
        """Load the state of the sums and the layout, which may take over the saved algorithm and buckets."""
        before = self._parts_summary()
        self.sums.load_state(replicated, per_rank)
        self.layout.load_state(per_rank)
        self.summary = self.summary.replace(before, self._parts_summary())

    def export(self, directory: Path) -> None:
        """Write the whole model."""
        with self._ema_applied():
            self.layout.export(directory)
