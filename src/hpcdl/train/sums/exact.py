"""Gradients are summed as integers, which gives the same bits on any number of ranks."""

from __future__ import annotations

from collections.abc import Iterable
from time import perf_counter
from typing import Any

from torch import Tensor, nn

from hpcdl.torch.exact import ExactGradients
from hpcdl.torch.objects import broadcast_parameters
from hpcdl.train.config import MICRO_BATCHES, SameResultConfig
from hpcdl.train.data import GlobalBatch, MicroBatch
from hpcdl.train.ranks.placement import sum_losses
from hpcdl.train.strategies.base import State, Strategy
from hpcdl.train.sums.algorithm import algorithm_state, initial_allreduce, name_of
from hpcdl.train.sums.base import Sums, Totals


def exact_micro_batch(strategy: Strategy) -> int:
    """Return the size of the micro-batches of a reproducible run, which must not depend on the ranks."""
    return strategy.config.micro_batch or -(-strategy.batch_size // MICRO_BATCHES)


class ExactSums(Sums[GlobalBatch]):
    """`hpcdl.torch.ExactGradients` deals the micro-batches out, more to faster ranks, and sums their gradients."""

    exact: ExactGradients

    def __init__(self, strategy: Strategy, mode: SameResultConfig) -> None:
        super().__init__(strategy)
        self.mode, self._pace, strategy.micro_batch = mode, self.config.make_pace(), exact_micro_batch(strategy)
        self.summary = f"exact sums of micro-batches of {strategy.micro_batch}"

    def attach(self, module: nn.Module) -> nn.Module:
        """Give all ranks rank 0's model."""
        broadcast_parameters(module, self.comm)
        return module

    def start(self) -> None:
        """Create the exact reduction, with the resumed run's algorithm if there is one."""
        among = self.strategy.among
        options: dict[str, Any] = {"seed": self.strategy.config.seed, "audit": self.mode.audit, "among": among}
        self.algorithm = "auto" if among else initial_allreduce(self.config, self.comm)
        if self.algorithm != "auto":
            options["algorithm"] = self.algorithm
            self.summary += f" by {name_of(self.algorithm)}"
        self.exact = self._make_exact(**options)
        self.exact.between = self._polled

    def _polled(self, numbers: list[int]) -> Iterable[int]:
        return self.strategy.polled(numbers, slowest=min)  # the slowest rank is dealt the fewest

    def _make_exact(self, **options: Any) -> ExactGradients:
        return ExactGradients(self.strategy.module, self.comm, **options)

    def _backward(self, micro: MicroBatch, samples: int) -> tuple[Tensor, float]:
        return self.strategy.backward(micro, samples)

    def accumulate(self, batch: GlobalBatch) -> Totals:
        """Compute the micro-batches that this rank is dealt, and repeat them if the exact sums require it."""
        start_time = perf_counter()
        computed_s = 0.0
        exact = self.exact
        strategy = self.strategy
        results = dict[int, tuple[Any, float]]()
        for number in exact.parts(range(len(batch.sizes))):
            pass_start = perf_counter()
            results[number] = self._backward(batch.micro_batch(number), batch.samples)
            exact.weigh(results[number][1])
            if self._pace.step_s:  # the time of a step on an even share of the batch
                fraction = batch.sizes[number] * strategy.ranks / batch.samples
                self._pace.wait((strategy.among or self.comm).rank, strategy.learner.steps, pass_start, fraction)
            computed_s += perf_counter() - pass_start
        self._waited_s += perf_counter() - start_time - computed_s
        correction = strategy.loss.correction(batch.samples, exact.weight)
        loss = sum_losses([results[number][0] for number in exact.counted]) * correction
        targets = sum(results[number][1] for number in exact.counted)
        return Totals(
            correction, loss, loss * exact.weight, targets, sum(batch.sizes[number] for number in exact.counted)
        )

    def settings(self) -> dict[str, Any]:
        """Return the micro-batch size, on which the bits depend."""
        return {"micro_batch": self.strategy.micro_batch}

    def state(self) -> State:
        """Return the fixed-point scales of the next step, and the algorithm."""
        return State(self.exact.state_dict() | algorithm_state(self.algorithm), {})

    def load_state(self, replicated: dict[str, Any], per_rank: dict[str, Any] | None) -> None:
        """Load the fixed-point scales."""
        self.exact.load_state_dict(replicated)
