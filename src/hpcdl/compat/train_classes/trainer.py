"""The released class interface of the trainer: a facade over `Run`, whose methods a subclass may override."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
import torch
from torch import nn

from hpcdl.compat.train_classes.overrides import connect, is_overridden
from hpcdl.data import Share
from hpcdl.moved import old_names
from hpcdl.sgd.delays import Pace
from hpcdl.torch.learner import Learner
from hpcdl.train.callbacks import Callback
from hpcdl.train.checkpoint.description import describe_run
from hpcdl.train.config import CustomConfig, ModeConfig, TrainConfig
from hpcdl.train.config.recipe import Recipe
from hpcdl.train.data import GlobalBatch, make_batches
from hpcdl.train.loop import Result, Run, prepare_task
from hpcdl.train.progress import Figures as Figures
from hpcdl.train.progress import StepResult
from hpcdl.train.strategies.base import Strategy
from hpcdl.train.task.definition import BATCH_SIZE, Numbers, Task

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.torch.checkpoint import Checkpoint
    from hpcdl.train.callbacks.base import RunState


class Teller(Protocol):
    """What `Trainer.run` reports to. All ranks call it alike."""

    def step(self, samples: int) -> bool:
        """A step was taken on this many samples of all ranks. Return True to end the run."""

    def epoch(self, epoch: Figures) -> bool:
        """An epoch came to these figures. Return True to end the run."""

    def end(self) -> int:
        """Return the exit status."""


class OfStrategy:
    """An attribute that reads the strategy's, unless an instance or a subclass sets its own."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __get__(self, trainer: Trainer | None, kind: type) -> Any:
        return self if trainer is None else getattr(trainer.strategy, self.name)


class Trainer(Learner):
    """One rank's part in a run. `fit()` trains to the end, and `train()` yields after each epoch.

    - `task`, `model`: the task, and the model to train (by default the task builds a new one).
    - `comm`: an mpi4py communicator, COMM_WORLD by default.
    - `batch_size`: the global batch size; 128 by default, also for a task with a DataLoader.
    - `device`: as in `TrainConfig`, but by default the model stays where it is.
    - `callbacks`, and the other keywords: as in `hpcdl.train.fit` and `TrainConfig`.

    A direct subclass defines `step`. New code should subclass `Strategy` or `Callback` instead.
    """

    mode: Any = OfStrategy("name")
    how: Any = OfStrategy("summary")
    remark: Any = OfStrategy("remark")
    alone: Any = OfStrategy("fails_alone")
    per_rank: Any = OfStrategy("needs_same_ranks")
    ranks: Any = OfStrategy("ranks")
    speaks: Any = OfStrategy("is_main")
    parameters: Any = OfStrategy("parameters")
    compression: Any = None
    met = True
    """Whether the last step was a sync point."""

    def __init__(
        self,
        task: Task,
        comm: MPI.Intracomm | None = None,
        model: nn.Module | None = None,
        /,
        *,
        recipe: Recipe | None = None,
        batch_size: int | None = None,
        micro_batch: int | None = None,
        seed: int = 0,
        precision: str = "fp32",
        clip_norm: float | None = None,
        pace: Pace | None = None,
        device: str | torch.device | None = None,
        mode: ModeConfig | None = None,
        callbacks: tuple[Callback, ...] | list[Callback] = (),
        **options: Any,
    ) -> None:
        from mpi4py import MPI

        if recipe and not recipe.max_steps:  # its default number of epochs holds, not the task's
            recipe = replace(recipe, epochs=int(recipe.epochs))
        self.task, self.seed, self.pace = task, seed, pace or Pace()
        recipe = recipe or Recipe()
        mode = mode or CustomConfig(Strategy)
        batch_size = BATCH_SIZE if batch_size is None else batch_size
        self.config = config = TrainConfig(
            recipe=recipe,
            mode=mode,
            pace=self.pace,
            batch_size=batch_size,
            micro_batch=micro_batch or None,
            seed=seed,
            precision=precision,
            clip_norm=clip_norm or None,
            device=None if device is None else str(device),
            **options,
        ).for_task(task)
        comm = comm or MPI.COMM_WORLD
        self.task = task = prepare_task(task, config, comm)
        self.strategy = strategy = self._make_strategy(comm)
        self.comm, self.recipe, self.micro_batch = strategy.comm, strategy.recipe, strategy.micro_batch
        self.growth = self.recipe.growth(strategy.batch_size)
        self._batch: tuple[Numbers, GlobalBatch] | None = None
        """While the loop calls `step`: the indices that it has passed, and their batch."""
        self._result: StepResult | None = None
        self._is_ahead = False
        """Whether steps were taken outside the loop, which the batches do not know of."""
        self._step_callback = _StepCallback()
        connect(self, Trainer)
        self._run = run = Run(task, config, model=model, callbacks=[*callbacks, self._step_callback], strategy=strategy)
        self.task, self.device, self.epochs, self.stepping = run.task, run.device, run.history, run.optimizer_summary

    def _make_strategy(self, comm: MPI.Intracomm) -> Any:
        return self.config.mode.strategy_class()(self.task, self.config, comm)

    def _default(self, name: str, *arguments: Any) -> Any:
        """Call the strategy's own method, not an override that is connected to it."""
        return getattr(type(self.strategy), name)(self.strategy, *arguments)

    # ---- training ------------------------------------------------------------------------------------------------

    def fit(self) -> Result:
        """Train to the end, and return the result."""
        self._catch_up()
        return self._run.fit()

    def train(
        self, epochs: int | None = None, on_step: Callable[[int], bool | None] = lambda samples: None
    ) -> Iterator[Figures]:
        """Train while being iterated, and yield each epoch's statistics, up to `epochs` or the recipe's last epoch.

        `on_step` is called with each step's number of samples. Returning True on all ranks ends the training there.
        """
        return _Epochs(self._train(epochs, on_step))

    def _train(self, epochs: int | None, on_step: Callable[[int], bool | None]) -> Generator[Figures, None, None]:
        run = self._run
        self._catch_up()
        limit, self._step_callback.call = run.progress.epochs, on_step
        run.progress.epochs = limit if epochs is None else epochs
        try:
            yield from run.train()
        finally:
            run.progress.epochs, self._step_callback.call = limit, None
            if self._step_callback.has_stopped:
                run.is_interrupted, run.stopped_by, self._step_callback.has_stopped = False, None, False

    def run(self, teller: Teller) -> int:
        """Train, report each step and epoch to `teller`, and return the exit status from `teller.end()`."""
        for epoch in self.train(None, teller.step):
            if teller.epoch(epoch):
                break
        return teller.end()

    def step(self, mine: Numbers, total: int) -> None:
        """Take one step. `mine` holds this rank's sample indices, and `total` is the size of the global batch."""
        if self._batch and self._batch[0] is mine and not is_overridden(self, Trainer, "pieces"):
            batch = self._batch[1]
        else:
            batch = self._batch_of(np.asarray(mine), total)
        self._result = result = self._default("step", batch)
        self.met = result.is_sync_point
        if self._batch is None:
            self._run.count(result)
            self._is_ahead = True

    def _batch_of(self, local_indices: Numbers, total: int) -> GlobalBatch:
        batch: GlobalBatch = self.strategy.batches.batch_of(local_indices, total)
        if not (len(local_indices) and is_overridden(self, Trainer, "pieces")):
            return batch
        pieces = self.pieces(local_indices)
        sizes = [*map(len, pieces), *batch.sizes[len(batch.own) :]]
        cut: dict[str, Any] = {"sizes": sizes, "own": range(len(pieces)), "indices": np.concatenate(pieces)}
        return replace(batch, load=lambda number: self.task.train(pieces[number]), **cut)

    def _catch_up(self) -> None:
        if self._is_ahead or self.steps != self._run.progress.step:
            self._run.progress.step, self._is_ahead = self.steps, False
            self.strategy.locate()

    def shares(self) -> Iterator[Share]:
        """Yield this rank's part of each batch of this epoch."""
        own = self.strategy.batches
        options: dict[str, Any] = {"batch_size": own.loading.batch_size, "micro_batch": own.loading.micro_batch}
        batches = make_batches(
            self.task, replace(self.config, workers=0), own.loading.rank, own.loading.size, **options
        )
        batches.min_samples = own.min_samples
        batches.seek(self._run.progress.epoch, 0)
        for batch in batches:
            yield Share(self._indices_of(batch), batch.samples)
            if batch.ends_epoch:
                return

    def _indices_of(self, batch: GlobalBatch) -> Any:
        return batch.indices if self.strategy.batches.loading.on_demand else batch.own_indices

    def pieces(self, mine: Numbers) -> list[Numbers]:
        """Split this rank's sample indices of a step into micro-batches. There is always at least one."""
        size = self.micro_batch or max(1, len(mine))
        return [mine[start : start + size] for start in range(0, max(1, len(mine)), size)]

    def wrap(self, model: nn.Module) -> Any:
        """Return the module that this rank trains: the model, a wrapper or a stage of it."""
        return self._default("setup", lambda place=True: model, self.strategy.run.device)

    def optimizer_of(self, module: nn.Module) -> Any:
        """Return a new optimiser for a module's parameters."""
        return self._default("make_optimizer", module)

    def updates(self, epochs: float) -> Any:
        """Return the number of steps in the first `epochs` epochs."""
        return self._default("steps_in", epochs)

    @property
    def seen(self) -> int:
        """The samples of this epoch so far."""
        return self._run.progress.epoch_samples

    def begin(self) -> None:
        """Prepare for an epoch that begins or is resumed."""
        self._default("begin_epoch", self._run.progress.epoch)

    def settle(self) -> None:
        """Give all ranks the same parameters at the end."""
        self._default("settle")

    def judged(self) -> AbstractContextManager[Any]:
        """Return a context in which the model is the consensus of all ranks, for evaluation and saving."""
        return self._default("consensus")  # type: ignore[no-any-return]

    # ---- figures -------------------------------------------------------------------------------------------------

    def add(self, **values: float) -> None:
        """Add values to this rank's sums for the epoch, under the names that `StepResult.sums` uses."""
        self._run.meter.add(values)

    def summed(self, mine: Mapping[str, float]) -> Any:
        """Return the sums over the ranks by name (a collective call)."""
        return self._default("summed", mine)

    def figures(self, sums: Mapping[str, float]) -> Any:
        """Return the statistics (mean loss, speed, fraction of time waiting) for sums over all ranks."""
        return self._default("figures", sums)

    def measure(self) -> Any:
        """Return the statistics of the steps since the last call (a collective call)."""
        return self.strategy.recent_figures(self._run.meter.take_new())

    def evaluate(self) -> Any:
        """Return the metrics on the test set (a collective call)."""
        return self._default("evaluate")

    def state(self) -> dict[str, float]:
        """Return the values that change during training: learning rate, batch size and any loss scale."""
        return self._run.hyperparameters()

    def spread(self) -> Any:
        """Return the largest difference of a parameter between ranks (a collective call)."""
        return self._default("spread")

    def first_not_finite(self) -> Any:
        """Describe the step and rank of the first non-finite loss, or return None (a collective call)."""
        return self._default("first_not_finite")

    def besides(self) -> Any:
        """Return the text that follows the number of steps in the run's summary."""
        return self._default("step_notes")

    def told(self, seconds: float) -> Any:
        """Return the summary lines of a run that took `seconds`, and its reason for failure or None.

        This is a collective call.
        """
        self._catch_up()
        if self.remark != self.strategy.remark:
            self.strategy.remark = self.remark
        return self._default("report", seconds)

    def outcome(self) -> Any:
        """Return the numbers of the log's "end" record."""
        return self._default("outcome")

    # ---- checkpoints ---------------------------------------------------------------------------------------------

    @property
    def settings(self) -> Any:
        """The settings that must match when resuming."""
        return self._default("settings", describe_run(self.strategy.run) | {"mode": self.mode})

    @property
    def parts(self) -> Any:
        """The objects that are saved by their state dicts."""
        return self._default("stateful")

    def common(self) -> Any:
        """Return the additional checkpoint state that is the same on all ranks."""
        return self._default("state").replicated

    def own(self) -> Any:
        """Return the additional checkpoint state that differs between ranks."""
        return self._default("state").per_rank

    def restore(self, common: dict[str, Any], own: dict[str, Any] | None) -> None:
        """Restore the results of `common()` and `own()` from a checkpoint.

        `common["ranks"]` is the number of ranks that saved it. If that number has changed, `own` is None.
        """
        self._default("load_state", common, own)

    def save(self, folder: str | Path) -> Path:
        """Write a checkpoint, and return its path (a collective call)."""
        self._catch_up()
        return self._run.save(folder)

    def resume(self, folder: str | Path) -> Checkpoint | None:
        """Load the newest complete checkpoint, or return None if there is none. See `Run.resume`."""
        self.strategy.needs_same_ranks, self._is_ahead = bool(self.per_rank), False
        checkpoint = self._run.resume(folder)
        self.task = self._run.task
        return checkpoint


class _Epochs(Generator[Figures, None, None]):
    """The generator of `Trainer.train`, which warns if it is dropped without having been iterated."""

    def __init__(self, epochs: Generator[Figures, None, None]) -> None:
        self._epochs, self._is_used = epochs, False

    def send(self, value: None) -> Figures:
        self._is_used = True
        return self._epochs.send(value)

    def throw(self, *error: Any) -> Figures:
        self._is_used = True
        return self._epochs.throw(*error)

    def __del__(self) -> None:
        if not self._is_used:
            message = "train() took no step, as its result was never iterated: call fit(), or loop over train()"
            warnings.warn(message, RuntimeWarning, stacklevel=2)


class _StepCallback(Callback):
    """Calls the `on_step` of `Trainer.train`."""

    call: Callable[[int], bool | None] | None = None
    has_stopped = False

    def on_step(self, run: RunState, result: StepResult) -> None:
        if self.call and self.call(result.samples):
            self.has_stopped = True
            run.interrupt("on_step")


__getattr__ = old_names(__name__)
