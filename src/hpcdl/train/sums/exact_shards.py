"""Exact sums of a sharded model: `fully_shard` gathers the parameters, and each rank keeps its rows of the sums."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from torch import Tensor, nn

from hpcdl.torch.exact.shards import ShardGradients
from hpcdl.train.config import SameResultConfig
from hpcdl.train.data import MicroBatch
from hpcdl.train.layouts.sharded_model.layout import ShardedModelLayout
from hpcdl.train.strategies.base import PASSES_BETWEEN_POLLS, Strategy
from hpcdl.train.sums.exact import ExactSums


class ExactShardSums(ExactSums):
    """The passes are collective, so a rank that has no micro-batch left joins in with a filler."""

    exact: ShardGradients

    def __init__(self, strategy: Strategy, mode: SameResultConfig, layout: ShardedModelLayout) -> None:
        super().__init__(strategy, mode)
        self.layout, self._passes = layout, 0

    def attach(self, module: nn.Module) -> nn.Module:
        """Return the module unchanged: the layout has already scattered rank 0's model."""
        return module

    def _make_exact(self, **options: Any) -> ShardGradients:
        strategy = self.strategy
        exact = ShardGradients(
            strategy.model, self.comm, lambda: self._collective_pass(strategy.batches.filler(), 1), **options
        )
        self.layout.sharded.divert_gradients(exact.take, exact.exchange)
        return exact

    def _polled(self, numbers: list[int]) -> Iterable[int]:
        """Do not poll here: `_collective_pass` does, as only there all ranks are at the same pass."""
        self._passes = 0
        return numbers

    def _backward(self, micro: MicroBatch, samples: int) -> tuple[Tensor, float]:
        self.exact.begin_pass()
        return self._collective_pass(micro, samples)

    def _collective_pass(self, micro: MicroBatch, samples: int) -> tuple[Tensor, float]:
        """Run one micro-batch or filler forward and backward, and exchange its gradient (a collective call)."""
        if self.strategy.poll and self._passes % PASSES_BETWEEN_POLLS == 0:
            self.strategy.poll()
        self._passes += 1
        result = self.strategy.backward(micro, samples)
        self.exact.exchange()
        return result
