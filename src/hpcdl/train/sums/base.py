"""The base class of the sums, which run a step's passes and reduce the gradients over the replicas."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from time import perf_counter
from typing import Any, NamedTuple

import torch
from torch import nn

from hpcdl.train.strategies.base import State, Strategy


class Totals(NamedTuple):
    """The result of a step's passes. Over the ranks, `loss`, `targets` and `samples` add up to the batch's."""

    correction: float
    """The factor that turns the accumulated gradient into that of the mean over all valid targets."""
    mean_loss: float
    """This rank's term of the mean loss."""
    loss: float
    targets: float
    samples: int


class Sums[B_contra]:
    """Decides which micro-batches this rank computes, and sums their gradients over the replicas.

    A constructor may set the strategy's `recipe`, `micro_batch` and `needs_same_ranks`.
    """

    summary = ""
    """A description of the reduction, for the run's output."""

    def __init__(self, strategy: Strategy) -> None:
        self.strategy, self.config, self.comm = strategy, strategy.config, strategy.comm
        self._waited_s = 0.0

    # ---- building ------------------------------------------------------------------------------------------------

    def attach(self, module: nn.Module) -> nn.Module:
        """Return the layout's module, or a wrapper of it that sums the gradients."""
        return module

    def adjust(self, optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
        """Change a new optimiser's groups as a compression method needs, and return it."""
        return optimizer

    def start(self) -> None:
        """Finish building: the strategy has all its attributes."""

    # ---- the step ------------------------------------------------------------------------------------------------

    def begin_epoch(self, epoch: int) -> None:
        """Prepare for an epoch, counted from 0, that begins or is resumed."""

    def accumulate(self, batch: B_contra) -> Totals:
        """Run the passes of a batch through `strategy.backward`, and leave the sum of their gradients.

        A signal can end it in `strategy.polled`, so it must not change its `state` before that has finished.
        """
        raise NotImplementedError

    def end_step(self, is_applied: bool) -> dict[str, float]:
        """Finish a step whose update was applied or skipped. Return further terms for `StepResult.sums`."""
        return {}

    @property
    def waited_s(self) -> float:
        """How long this rank has waited for others so far."""
        return self._waited_s

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the time inside as a wait for other ranks."""
        start_time = perf_counter()
        yield
        self._waited_s += perf_counter() - start_time

    # ---- figures and checkpoints ---------------------------------------------------------------------------------

    def figures(self, sums: Mapping[str, float]) -> dict[str, float]:
        """Return further figures, given the totals of `end_step`."""
        return {}

    def epoch_figures(self) -> dict[str, float]:
        """Return further figures of the epoch that has just ended (a collective call)."""
        return {}

    def verdict(self) -> str:
        """Return a line for the end of the run, or nothing."""
        return ""

    def settings(self) -> dict[str, Any]:
        """Return what must be the same to resume."""
        return {}

    def state(self) -> State:
        """Return what a checkpoint keeps."""
        return State({}, {})

    def load_state(self, replicated: dict[str, Any], per_rank: dict[str, Any] | None) -> None:
        """Resume (a collective call)."""
