"""Synchronous data parallelism that gives the same bits on any number of ranks."""

from __future__ import annotations

from time import perf_counter
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from hpcdl.arrays.device import Device
from hpcdl.torch.exact import Among, ExactGradients
from hpcdl.torch.learner import Learner
from hpcdl.torch.objects import broadcast_parameters
from hpcdl.train.config import MICRO_BATCHES
from hpcdl.train.data import Batches, GlobalBatch, make_batches
from hpcdl.train.progress import StepResult
from hpcdl.train.ranks.consistency import hash_line
from hpcdl.train.ranks.placement import total_of
from hpcdl.train.strategies.algorithm import algorithm_state, allreduce_to_build
from hpcdl.train.strategies.base import MakeModel, State, Strategy
from hpcdl.train.strategies.rules import loss_scaler
from hpcdl.train.task.checks import check_task
from hpcdl.train.task.loss import Loss

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.config import TrainConfig
    from hpcdl.train.task.definition import Task


class ExactStrategy(Strategy):
    """`hpcdl.torch.ExactGradients` deals the micro-batches out, more to faster ranks, and sums them as integers."""

    name = "same-result"
    is_lockstep = True
    is_reproducible = True
    among: Among | None = None
    """Who takes part, if that may change."""

    def __init__(self, task: Task, config: TrainConfig, comm: MPI.Intracomm) -> None:
        super().__init__(task, config, comm)
        self.micro_batch = config.micro_batch or -(-self.batch_size // MICRO_BATCHES)
        self.summary = f"exact sums of micro-batches of {self.micro_batch}"
        self._pace = config.make_pace()

    @property
    def random_stream(self) -> int:
        """One for all ranks: each micro-batch has a seed of its own."""
        return 0

    def setup(self, make_model: MakeModel, device: Device) -> nn.Module:
        """Give all ranks rank 0's model."""
        self.model = make_model()
        broadcast_parameters(self.model, self.comm)
        return self.model

    def make_batches(self) -> Batches:
        """Any rank may be asked for any micro-batch."""
        options: dict[str, Any] = {"batch_size": self.run.growth.batch, "micro_batch": self.micro_batch}
        place, group = (self.data_rank, self.data_size), self.start_group
        return make_batches(self.task, self.config, *place, group=group, on_demand=True, **options)

    def make_loss(self) -> Loss:
        """Also check that the data is reproducible."""
        return check_task(self.task, self.model, self.batches, self.start_group, same_result=True)

    def make_learner(self, optimizer: torch.optim.Optimizer) -> Learner:
        """Add loss scaling."""
        learner = super().make_learner(optimizer)
        learner.scaler = loss_scaler(self.config, self.comm, device=self.run.device.type)
        return learner

    def start(self) -> None:
        """Make the sums."""
        audit = getattr(self.config.mode, "audit", 0.0)
        options: dict[str, Any] = {"seed": self.config.seed, "audit": audit, "among": self.among}
        self.algorithm = algorithm = "auto" if self.among else allreduce_to_build(self.config, self.comm)
        if algorithm != "auto":
            options["algorithm"] = algorithm
            self.summary += f" by {getattr(algorithm, '__name__', algorithm)}"
        self.exact = self.make_sums(**options)

    def make_sums(self, **options: Any) -> ExactGradients:
        """Return the sums, with these options of `ExactGradients`."""
        return ExactGradients(self.module, self.comm, **options)

    def step(self, batch: GlobalBatch) -> StepResult:
        """Compute the micro-batches that this rank is dealt, and update by the sum of all."""
        began, computed_s, exact, learner = perf_counter(), 0.0, self.exact, self.learner
        found = dict[int, tuple[Any, float]]()
        for number in exact.parts(range(len(batch.sizes))):
            ready = perf_counter()
            found[number] = self.backward(batch.micro_batch(number), batch.samples)
            exact.weigh(found[number][1])
            if self._pace.step_s:  # which is for an even part of a batch
                part = batch.sizes[number] * self.ranks / batch.samples
                self._pace.wait((self.among or self.comm).rank, learner.steps, ready, part)
            computed_s += perf_counter() - ready
        seconds, correction = perf_counter() - began, self.loss.correction(batch.samples, exact.weight)
        if correction != 1:
            learner.scale_gradients(correction)
        loss = total_of([found[number][0] for number in exact.counted]) * correction
        taken = learner.update(loss)
        sums = {
            "loss": loss * exact.weight if taken else 0.0,
            "counted": sum(found[number][1] for number in exact.counted) * taken,
            "seen": sum(batch.sizes[number] for number in exact.counted),
            "seconds": seconds,
            "waited_s": seconds - computed_s,
        }
        return StepResult(batch.samples, sums, skipped=not taken, ends_epoch=batch.ends_epoch)

    def report(self, seconds: float) -> tuple[list[str], str | None]:
        """Add a hash of the model, which is the same for any number of ranks."""
        lines, problem = super().report(seconds)
        return [*lines, self.hash_line()], problem

    def hash_line(self) -> str:
        """Return the line with the model's hash."""
        return hash_line(self.module)

    def settings(self, common: dict[str, Any]) -> dict[str, Any]:
        """The result depends on the micro-batches too."""
        return common | {"micro_batch": self.micro_batch}

    def state(self) -> State:
        """The fixed-point scales of the next step, and the all-reduce."""
        return State(self.exact.state_dict() | algorithm_state(self.algorithm), {})

    def load_state(self, replicated: dict[str, Any], per_rank: dict[str, Any] | None) -> None:
        """Resume to the same bits."""
        self.exact.load_state_dict(replicated)
