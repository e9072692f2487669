"""--shard model with --same-result: `fully_shard` gathers the parameters, and exact sums take the gradients."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from hpcdl.arrays.device import Device
from hpcdl.torch.exact.shards import ShardGradients
from hpcdl.torch.learner import Learner
from hpcdl.train.config import SyncConfig, TrainConfig
from hpcdl.train.data import MicroBatch
from hpcdl.train.layouts.sharded_model.exact_update import ExactShardLearner, whole
from hpcdl.train.ranks.consistency import hash_line
from hpcdl.train.strategies.base import MakeModel
from hpcdl.train.strategies.exact import ExactStrategy
from hpcdl.train.strategies.rules import learner_options
from hpcdl.train.strategies.sharded.model import ShardedModelStrategy
from hpcdl.train.task.loss import Loss

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.task.definition import Task


class ExactShardedModelStrategy(ExactStrategy, ShardedModelStrategy):
    """The step and the checkpoints of `ExactStrategy`, with the model of `ShardedModelStrategy`."""

    exact: ShardGradients

    def __init__(self, task: Task, config: TrainConfig, comm: MPI.Intracomm) -> None:
        super().__init__(task, config, comm)
        self.mode = SyncConfig(algorithm=getattr(config.mode, "algorithm", None), overlap="off")
        self.wire_dtype = None  # the sums are integers

    def setup(self, make_model: MakeModel, device: Device) -> nn.Module:
        """Shard the model."""
        ShardedModelStrategy.setup(self, make_model, device)
        self.summary = f"{self.what_is_sharded}, {self.summary}"
        return self.model

    def make_loss(self) -> Loss:
        """Check it on the sharded model."""
        return self.sharded.run(super().make_loss)

    def make_learner(self, optimizer: torch.optim.Optimizer) -> Learner:
        """Clip and step with the roundings of whole tensors."""
        options = learner_options(self.config)
        return ExactShardLearner(self.model, optimizer, self.task.mean_loss, scaler=self.scaler, **options)

    def make_sums(self, **options: Any) -> ShardGradients:
        """Keep only this rank's rows of them."""
        exact = ShardGradients(self.model, self.comm, lambda: self._pass(self.batches.filler(), 1), **options)
        self.sharded.divert_gradients(exact.take, exact.exchange)
        return exact

    def backward(
        self, micro: MicroBatch, samples: int, before: Callable[[Tensor, float], Tensor] | None = None
    ) -> tuple[Tensor, float]:
        """Add a micro-batch's gradient to the sums. Ranks that have none left join in."""
        self.exact.begin_pass()
        return self._pass(micro, samples, before)

    def _pass(self, *arguments: Any) -> tuple[Tensor, float]:
        found = super().backward(*arguments)
        self.exact.exchange()
        return found

    def hash_line(self) -> str:
        """Gather one tensor at a time (a collective call)."""
        return hash_line(self.model, whole)
