"""The parts of a strategy with servers: a worker's step, a server's schedule, and signals.

A share is one worker's part of a global batch.
"""

from __future__ import annotations

import signal
import warnings
from collections.abc import Callable
from types import TracebackType
from typing import Any

from hpcdl.compress.updates import TENSOR_KEYS, UpdateCompression
from hpcdl.preemption import SIGNALS, Preemption
from hpcdl.sgd.server.worker import Computed
from hpcdl.torch.finite import is_finite
from hpcdl.torch.learner import Learner, Scheduler
from hpcdl.train.data import Batches, GlobalBatch
from hpcdl.train.layouts.base import Layout
from hpcdl.train.progress import Progress
from hpcdl.train.step import step
from hpcdl.train.strategies.base import Strategy
from hpcdl.train.strategies.server_epochs import Epochs
from hpcdl.train.sums.local import LocalSums, Share


class PushUpdate:
    """A worker's update: it unscales and clips the gradient, and leaves the optimiser's step to the servers."""

    def __init__(self, learner: Learner, *, has_gradient: bool) -> None:
        self._learner, self._has_gradient = learner, has_gradient

    def zero_grad(self) -> None:
        """Drop the model's gradients."""
        self._learner.model.zero_grad()

    def scale_gradients(self, factor: float) -> None:
        """Multiply the gradients."""
        self._learner.scale_gradients(factor)

    def update(self, loss: float) -> bool:
        """Unscale and clip the gradient for the push. After an overflow, drop it and return False."""
        learner = self._learner
        if not self._has_gradient:
            return True
        learner.prepare_gradients()
        if learner.scaler is None:
            return True
        learner.scaler.update()
        if not (are_finite := all(is_finite(gradient) for _, gradient in learner.gradients())):
            self.zero_grad()
        return are_finite


class WorkerStep:
    """Computes a worker's gradients from its shares of the global batches."""

    def __init__(
        self, strategy: Strategy, epochs: Epochs, compression: UpdateCompression | None, *, asynchronous: bool
    ) -> None:
        self.strategy, self._epochs, self._compression, self._asynchronous = strategy, epochs, compression, asynchronous
        self.batches: Batches = strategy.batches
        self._layout, self._sums = Layout(strategy), LocalSums(strategy, seeded=True)
        self._next_number = 0
        """The number of the next batch, counted from where `skip` has left the worker."""
        self._samples, self._epoch_samples = 0, epochs.length
        """The samples of all batches so far, and of the first epoch once that is known."""

    def skip(self, progress: Progress) -> None:
        """Seek to the first batch that the servers have not counted, to resume a run."""
        batches, steps = self.batches, 0
        # A stream is read from its start, so that its own state follows.
        if batches.samples.is_stream or not batches.steps_per_epoch:
            batches.load_state_dict({"epoch": 0, "step": 0})
        elif self._asynchronous:
            epoch, remainder = self._epochs.after_samples(progress.samples)
            size = self._epochs.growth.batch(epoch)
            index = 0 if self._epochs.has_own_batches else remainder // size
            batches.seek(epoch, index)
            self._samples = progress.samples - remainder + index * size
        else:
            batches.seek(*self._epochs.after_batches(steps := progress.step))
        while self._samples < progress.samples if self._asynchronous else steps < progress.step:
            self._next_batch()
            steps += 1
        self._next_number = 0

    def _next_batch(self) -> GlobalBatch:
        batch = next(self.batches)
        self._next_number, self._samples = self._next_number + 1, self._samples + batch.samples
        if batch.ends_epoch and not self._epoch_samples:
            self._epoch_samples = self._samples
        return batch

    def __call__(self, number: int) -> Computed | None:
        """Compute the next share's gradient in the model. Return None if this worker never gets a sample."""
        strategy = self.strategy
        batch = self._next_batch()
        if self._asynchronous:
            epoch = batch.epoch
            while not batch.own:  # an epoch's last batch may be too short
                if (batch := self._next_batch()).epoch > epoch + 1:
                    return None
        while not self._asynchronous and self._next_number <= number:  # it was late, and the servers have moved on
            batch = self._next_batch()
        samples = sum(batch.sizes[micro] for micro in batch.own)
        strategy.training_mode()
        if self._compression:
            self._compression.begin_epoch(batch.epoch)
        push = PushUpdate(strategy.learner, has_gradient=bool(batch.micro_batches))
        result = step(self._layout, self._sums, push, Share(batch.micro_batches, samples, samples))
        if result.skipped:
            return Computed(samples, epoch_samples=self._epoch_samples, skipped=1)
        return Computed(samples, result.sums["counted"], result.sums["loss"], self._epoch_samples)

    def state_dict(self) -> dict[str, Any]:
        """Return this worker's loss scale, if it has one."""
        scaler = self.strategy.learner.scaler
        return {"scaler": scaler.state_dict()} if scaler else {}


def redistribute_worker_states(
    saved: list[dict[str, Any]], workers: int, gradients_ratio: float
) -> list[dict[str, Any]]:
    """Return the state of each worker, given those of a checkpoint.

    Another number of workers divides the residuals evenly. If an update now averages `gradients_ratio` times as many
    gradients, the residuals are multiplied by that, so that they change the model as much as they would have.
    """
    if len(saved) == workers and gradients_ratio == 1:
        return saved
    merged = dict(next((state for state in saved if state), {}))
    if "compression" in merged:
        merged["compression"] = dict(merged["compression"])
        for kind in TENSOR_KEYS:
            sums: dict[str, Any] = {}
            merged["compression"][kind] = sums
            for state in filter(None, saved):
                for name, residual in state["compression"][kind].items():
                    sums[name] = sums.get(name, 0) + residual * (gradients_ratio / workers)
    return [merged] * workers


class BoundedSchedule:
    """A scheduler that starts after `done` steps, and stops advancing at the last of `total`.

    How many updates make an epoch depends on the workers' speeds, so a run may take a few more than planned.
    """

    def __init__(self, scheduler: Scheduler, total: int | None, done: int) -> None:
        self._scheduler, self._total, self._steps = scheduler, total, 0
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step")
            for _ in range(done):
                self.step()

    def step(self) -> None:
        """Go to the next step, if the schedule has one."""
        self._steps += 1
        if self._total is None or self._steps < self._total:
            self._scheduler.step()

    def state_dict(self) -> dict[str, Any]:
        """Return the scheduler's state."""
        return self._scheduler.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the scheduler's state."""
        self._scheduler.load_state_dict(state_dict)


class Signals(Preemption):
    """Catches the signals of `hpcdl.preemption` on this rank alone, as servers and workers share no collective call.

    `elsewhere` says whether another rank has reported one.
    """

    def __init__(self, elsewhere: Callable[[], bool] = lambda: False) -> None:
        super().__init__(None, SIGNALS)
        self._elsewhere = elsewhere

    def __enter__(self) -> Signals:
        self.reason, self._received = None, 0
        try:
            self._install()
        except BaseException:
            self._restore()
            raise
        return self

    def __call__(self) -> bool:
        """Return whether it is time to stop."""
        if self._received:
            self.reason = signal.Signals(self._received).name
        elif self._elsewhere():
            self.reason = "a signal to a worker"
        return self.reason is not None

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._restore()
