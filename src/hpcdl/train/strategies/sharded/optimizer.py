"""--shard optimizer: each rank updates one shard of the parameters, through `hpcdl.torch.ShardedOptimizer`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from hpcdl.arrays.device import Device
from hpcdl.torch.learner import Learner
from hpcdl.torch.objects import broadcast_parameters
from hpcdl.torch.sharded import ShardedOptimizer
from hpcdl.train.strategies.base import MakeModel, Strategy
from hpcdl.train.strategies.exact import ExactStrategy
from hpcdl.train.strategies.rules import learner_options, torch_dtype
from hpcdl.train.strategies.sharded.step import ShardedStrategy
from hpcdl.train.strategies.sync import SyncStrategy


class ShardedLearner(Learner):
    """Uses the gradients without gathering them."""

    optimizer: ShardedOptimizer

    def scale_gradients(self, factor: float) -> None:
        """Multiply this rank's term of the mean."""
        with self.optimizer.local_gradients():
            super().scale_gradients(factor)

    def clip_gradients(self) -> None:
        """Clip by the norm of all shards (a collective call)."""
        assert self.clip_norm
        self.optimizer.clip_grad_norm_(self.clip_norm)

    def gradients(self) -> Iterator[tuple[str, Tensor]]:
        """Yield this rank's own, which is not collective."""
        with self.optimizer.local_gradients():
            yield from super().gradients()


class ShardedOptimizerStrategy(ShardedStrategy):
    """Backward passes communicate nothing, and the optimiser's step reduces, updates and shares in one pass."""

    def setup(self, make_model: MakeModel, device: Device) -> nn.Module:
        """Give all ranks rank 0's buffers; the optimiser does so with the parameters."""
        self.model = make_model()
        broadcast_parameters([*self.model.named_buffers()], self.comm)
        return self.model

    def make_learner(self, optimizer: torch.optim.Optimizer) -> Learner:
        """Shard the optimiser."""
        options: dict[str, Any] = {"algorithm": self.algorithm, "wire_dtype": torch_dtype(self.wire_dtype)}
        self._optimizer = _sharded(self, optimizer, broadcast_buffers=False, **options)
        self.what_is_sharded = _words(self._optimizer)
        return ShardedLearner(self.model, self._optimizer, self.task.mean_loss, **learner_options(self.config))

    def set_algorithm(self, algorithm: str) -> None:
        """Tell the optimiser."""
        self._optimizer.set_algorithm(algorithm)
        self._optimizer.set_wire_dtype(torch_dtype(self.wire_dtype))


class AllReducedStrategy(SyncStrategy):
    """The gradients are all-reduced in buckets, which may be compressed or overlapped; only the update is sharded."""

    def make_learner(self, optimizer: torch.optim.Optimizer) -> Learner:
        """Shard the optimiser."""
        self._optimizer = _sharded(self, optimizer, reduced=True)
        return super().make_learner(self._optimizer)

    def _describe(self) -> None:
        super()._describe()
        self.summary = f"{_words(self._optimizer)}, {self.summary}"


class ShardedExactStrategy(ExactStrategy):
    """Every rank has the whole exact sum and updates its shard by it, to the bits of the unsharded run."""

    def make_learner(self, optimizer: torch.optim.Optimizer) -> Learner:
        """Shard the optimiser, without the master weights that the unsharded run does not have."""
        sharded = _sharded(self, optimizer, reduced=True, master_weights=False)
        self.summary = f"{_words(sharded)}, {self.summary}"
        return super().make_learner(sharded)


def _sharded(strategy: Strategy, optimizer: torch.optim.Optimizer, **options: Any) -> ShardedOptimizer:
    try:
        return ShardedOptimizer(optimizer, strategy.model, comm=strategy.comm, **options)
    except TypeError as error:  # on all ranks
        raise ValueError(f"--shard optimizer: {error}") from error


def _words(optimizer: ShardedOptimizer) -> str:
    kind = "optimiser whole on every rank" if optimizer.is_replicated else "sharded optimiser"
    return f"{kind}{', one copy of the parameters per node' * optimizer.shares_parameters}"
