"""The base class of layouts, which say where the parameters are. Its defaults are for a replicated model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from hpcdl.arrays.device import Device
from hpcdl.torch.gradients import Gradients
from hpcdl.torch.optim.scaler import GradScaler
from hpcdl.train.data import MicroBatch
from hpcdl.train.ranks.consistency import hash_line
from hpcdl.train.ranks.group import Group
from hpcdl.train.strategies.base import BeforeBackward, MakeModel, Strategy
from hpcdl.train.task.loss import Loss


class Layout:
    """Where the parameters are, and so how the model is run, evaluated and saved.

    The defaults are those of `Strategy`, whose `model`, `batches`, `loss` and `learner` a layout may use once built.
    """

    summary = ""
    """A description for the run's output; empty for a replicated model."""
    scaler_type = GradScaler
    divides_model = False
    """Whether the model is never run as a whole without exchanges between its blocks."""

    def __init__(self, strategy: Strategy) -> None:
        self.strategy, self.config, self.comm = strategy, strategy.config, strategy.comm

    @property
    def replicas(self) -> Group:
        """The ranks that divide a global batch."""
        return self.strategy.start_group

    @property
    def random_stream(self) -> int:
        """Ranks with different numbers here draw different random numbers."""
        return self.strategy.data_rank

    # ---- building ------------------------------------------------------------------------------------------------

    def setup(self, make_model: MakeModel, device: Device) -> nn.Module:
        """Set the strategy's `model`, and return the module that this rank trains."""
        return Strategy.setup(self.strategy, make_model, device)

    def make_loss(self) -> Loss:
        """Check the task's loss on this layout (a collective call)."""
        return Strategy.make_loss(self.strategy)

    def end_checks(self) -> None:
        """Drop what only the checks at the start need."""

    def optimizer(self, optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
        """Return the optimiser of the whole model as this rank is to step it. ValueError if it cannot."""
        return optimizer

    def gradients(self, optimizer: torch.optim.Optimizer) -> Gradients:
        """Return the gradients as the update is to see them, given what `optimizer` returned."""
        return Gradients(self.strategy.model)

    # ---- the step ------------------------------------------------------------------------------------------------

    @property
    def waited_s(self) -> float:
        """How long this rank has waited for the layout's own exchanges so far."""
        return 0.0

    def begin_step(self) -> None:
        """Prepare for a step, after the gradients are cleared and before the first forward pass."""

    def backward(self, micro: MicroBatch, samples: int, before_backward: BeforeBackward | None) -> tuple[Tensor, float]:
        """Run a micro-batch forward and backward, as `Strategy.backward` describes."""
        return Strategy.backward(self.strategy, micro, samples, before_backward)

    def settle(self) -> None:
        """Complete the exchanges after which all replicas have the same model."""

    def before_use(self) -> None:
        """Prepare the model to be evaluated or saved."""

    # ---- the whole model -----------------------------------------------------------------------------------------

    def evaluate(self) -> dict[str, float]:
        """Return the metrics on the test set (a collective call)."""
        return Strategy.evaluate(self.strategy)

    def try_evaluation(self, batches: int) -> dict[str, float]:
        """Return the metrics of a copy of the model on the first test batches (a collective call)."""
        return Strategy.try_evaluation(self.strategy, batches)

    def spread(self) -> float:
        """Return the largest difference of a parameter between replicas (a collective call)."""
        return Strategy.spread(self.strategy)

    def hash_line(self) -> str:
        """Return the line with the whole model's hash (a collective call)."""
        return hash_line(self.strategy.module)

    def stateful(self) -> dict[str, Any]:
        """Return what a checkpoint saves in place of the model and the optimiser, if they are divided."""
        return {}

    def saved(self, average: torch.optim.Optimizer) -> Any:
        """Return what a checkpoint saves for the moving average of the parameters."""
        return average

    def state(self) -> dict[str, Any]:
        """Return what else a checkpoint keeps; the same on all ranks."""
        return {}

    def load_state(self, per_rank: dict[str, Any] | None) -> None:
        """Resume from this rank's part of a checkpoint."""

    def export(self, directory: Path) -> None:
        """Write the whole model for use without hpcdl (a collective call)."""
        Strategy.export(self.strategy, directory)
