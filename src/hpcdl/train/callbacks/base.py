"""The interface of callbacks, and their view of the run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Protocol

from hpcdl.train.strategies.base import RunProgress, Strategy

if TYPE_CHECKING:
    from pathlib import Path

    from mpi4py import MPI
    from torch import nn

    from hpcdl.torch.checkpoint import Checkpoint
    from hpcdl.torch.learner import Learner
    from hpcdl.train.config import TrainConfig
    from hpcdl.train.data import Batches
    from hpcdl.train.data.guard import DataGuard
    from hpcdl.train.progress import Figures, Result, StepResult, Unfinished
    from hpcdl.train.ranks.members import Change
    from hpcdl.train.task.definition import Task


class RunState(RunProgress, Protocol):
    """What callbacks and checkpoints see of a `Run`, which documents the members."""

    batches: Batches
    callbacks: list[Callback]
    comm: MPI.Intracomm
    config: TrainConfig
    ends_inside_epoch: bool
    extra_settings: dict[str, Any]
    frozen_parameters: int
    data_checksums: dict[str, str]
    data_guard: DataGuard
    initial_groups: list[dict[str, Any]]
    is_extra_evaluation: bool
    is_interrupted: bool
    last_checkpoint: Path | None
    last_lr: float
    learner: Learner
    optimizer_summary: str
    resumed_from: Checkpoint | None
    stopped_by: str | None
    strategy: Strategy
    task: Task
    unfinished: Unfinished | None
    went_back: dict[str, Any] | None

    @property
    def model(self) -> nn.Module: ...

    @property
    def is_main(self) -> bool: ...

    @property
    def settings(self) -> dict[str, Any]: ...

    def hyperparameters(self) -> dict[str, float]: ...

    def stop(self, reason: str) -> None: ...

    def interrupt(self, reason: str) -> None: ...

    def suspend(self, folder: str | Path, reason: str) -> None: ...

    def evaluate(self, *, interruptible: bool = False) -> dict[str, float]: ...

    def save(self, folder: str | Path) -> Path: ...

    def start_saving(self, folder: str | Path) -> None: ...

    def finish_saving(self, *, waits: bool = True) -> None: ...

    def resume(self, folder: str | Path) -> Checkpoint | None: ...

    def export(self, directory: str | Path) -> None: ...


class Callback:
    """The base class of training callbacks. Override the methods for the events that you need.

    Each is called on all ranks of `run.strategy.group`, so it may communicate. Print and write files only if
    `run.is_main`, and check that at every event: if ranks may fail, the main rank can change.
    """

    def on_setup(self, run: RunState) -> None:
        """Called on every rank of `run.comm` once the run is built. To reject it, raise ValueError on all ranks."""

    def on_start(self, run: RunState) -> None:
        """Called before the first step, after any checkpoint has been loaded."""

    def on_step(self, run: RunState, result: StepResult) -> None:
        """Called after each step. Use `run.progress.crossed(every)` to act at intervals."""

    def on_log(self, run: RunState, figures: Figures) -> None:
        """Called every `log_every` steps, with the statistics of those steps."""

    def on_evaluation(self, run: RunState, metrics: Mapping[str, float]) -> None:
        """Called after each evaluation on the test set. At the end of an epoch this precedes `on_epoch`."""

    def on_epoch(self, run: RunState, figures: Figures) -> None:
        """Called when an epoch ends, or the run ends within one. `figures` is `run.history[-1]`."""

    def on_change(self, run: RunState, change: Change) -> None:
        """Called when ranks have failed or joined. This may happen within a step, so make no collective call."""

    def on_end(self, run: RunState, result: Result) -> None:
        """Called when the run has finished, failed or been interrupted. `result.fail` marks it as failed."""

    def close(self, error: BaseException | None) -> None:
        """Release what `on_start` has opened. Called after all calls of `on_end`, or with the run's exception."""

    def state_dict(self) -> dict[str, Any]:
        """Return the state to save in a checkpoint: tensors, DTensors, numbers, strings and their containers.

        If it differs between ranks, each rank's is restored to that rank. A resume on a different number of ranks is
        then refused, unless only the main rank had any state. With `--allow data` or `--survive`, all get rank 0's.
        """
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a saved `state_dict()`. Not called if that was empty."""
