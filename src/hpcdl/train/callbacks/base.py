"""What a run calls as it goes."""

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
    """Override the events that you need. All ranks of `run.strategy.group` get each, and may communicate.

    Print and write only where `run.is_main`, and ask at each event: where ranks may fail, that role can move.
    """

    def on_setup(self, run: RunState) -> None:
        """The run is built. This comes on every rank of `run.comm`: raise ValueError on all of them to refuse it."""

    def on_start(self, run: RunState) -> None:
        """The first step is next. A checkpoint has been loaded if there is one."""

    def on_step(self, run: RunState, result: StepResult) -> None:
        """A step was taken. An interval is due if `run.progress.crossed(every)`."""

    def on_log(self, run: RunState, figures: Figures) -> None:
        """Another `log_every` steps came to these figures."""

    def on_evaluation(self, run: RunState, metrics: Mapping[str, float]) -> None:
        """The test set was evaluated: by steps, or at the end of an epoch before `on_epoch`."""

    def on_epoch(self, run: RunState, figures: Figures) -> None:
        """An epoch has ended, or the run ends inside one. `figures` is `run.history[-1]`."""

    def on_change(self, run: RunState, change: Change) -> None:
        """Ranks have failed or joined. This may come in the middle of a step: make no collective call."""

    def on_end(self, run: RunState, result: Result) -> None:
        """The run has finished, failed or been interrupted. Call `result.fail` to make it a failure."""

    def close(self, error: BaseException | None) -> None:
        """Release what `on_start` has opened. It comes after every `on_end`, or with the run's exception."""

    def state_dict(self) -> dict[str, Any]:
        """Return what a checkpoint is to keep: tensors, DTensors, numbers, strings and their containers.

        If it differs between ranks, each gets its own back. On another number of ranks all get rank 0's, with a
        warning, unless the main rank alone has recorded anything.
        """
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resume from a `state_dict()` that was not empty."""
