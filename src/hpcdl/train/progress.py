"""A run's position, and the results of a step, an epoch and the whole run."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from hpcdl.errors import HpcdlError

if TYPE_CHECKING:
    from torch import nn


class Figures(dict[str, Any]):
    """Named statistics, which can also be read as attributes."""

    def __or__(self, other: Mapping[str, Any]) -> Figures:  # type: ignore[override]
        return Figures({**self, **other})

    def __getattr__(self, name: str) -> Any:
        if name in self:
            return self[name]
        raise AttributeError(f"there is no {name}, but {', '.join(self)}")


@dataclass(slots=True)
class StepResult:
    """A strategy's report of one step. All fields except `sums` are the same on all ranks.

    - `samples`: the total over all ranks.
    - `sums`: this rank's contributions to the sums that `Strategy.figures` receives: `loss` (summed over the valid
      targets, unless the step was skipped), `counted` (the number of those targets), `seen` (samples), `seconds`,
      `waited_s` (the part of them spent waiting for other ranks), and any others.
    - `steps`, `skipped`: the number of optimiser steps that it represents, and how many of them the scaler skipped.
    - `ends_epoch`, `epoch`: whether the step ends an epoch, and that epoch's number from 1 if it is not the next one.
    - `is_sync_point`: whether the ranks can check for a stop request here without delaying any of them.
    - `lr`: the learning rate of the step, if it differs from the learner's.
    """

    samples: int
    sums: Mapping[str, float] = field(default_factory=dict)
    steps: int = 1
    skipped: int = 0
    ends_epoch: bool = False
    epoch: int | None = None
    is_sync_point: bool = True
    lr: float | None = None


class Interrupted(BaseException):
    """Abandons an evaluation or a long step after a signal, on all ranks. `except Exception` does not catch it."""


@dataclass
class Unfinished:
    """What a signal has left of the work between two steps, for the resumed run to complete.

    - `previous_step`, `stopped_by`: as in `Progress` and `Run`.
    - `metrics`: those of this step, if its evaluation is complete.
    - `result`, `notified`: the step, if some callbacks still await its `on_step`, and the names of the others.
    """

    previous_step: int
    stopped_by: str | None
    metrics: dict[str, float] | None
    result: StepResult | None = None
    notified: list[str] = field(default_factory=list)


@dataclass
class Result:
    """The outcome of a run.

    - `model`: the task's model, trained.
    - `history`: the statistics of each epoch. The last entry may cover a partial epoch.
    - `status`: 0 on success; 1 if the run failed, with the reason in `problem`; 75 if it was interrupted and can
      resume.
    - `stopped_by`: why it ended before its last step, if it did.
    - `lines`: a human-readable summary.
    """

    model: nn.Module
    history: list[Figures]
    status: int = 0
    problem: str | None = None
    stopped_by: str | None = None
    lines: list[str] = field(default_factory=list)

    def fail(self, problem: str | None) -> None:
        """Mark the run as failed, unless `problem` is None or empty. Only the first problem is kept."""
        if problem and not self.problem:
            self.status, self.problem = 1, problem


class TrainingError(HpcdlError):
    """A run has failed: it has diverged, has missed its target or could not save, say. `result` is its `Result`."""

    def __init__(self, problem: str, result: Result | None = None) -> None:
        super().__init__(problem)
        self.result = result


@dataclass(slots=True)
class Progress:
    """Where a run is, the same on all ranks.

    - `epochs`, `max_steps`: the run ends at whichever it reaches first; None is no limit.
    - `step`: steps so far, skipped ones included. `previous_step`: before the last `StepResult`.
    - `epoch`: epochs that are complete and evaluated. `ending_epoch`: the number of one that awaits its evaluation.
    - `samples`, `epoch_samples`, `skipped`: samples of all ranks so far; samples and skipped steps in this epoch.
    """

    epochs: int | None = None
    max_steps: int | None = None
    step: int = 0
    previous_step: int = 0
    epoch: int = 0
    ending_epoch: int | None = None
    samples: int = 0
    epoch_samples: int = 0
    skipped: int = 0

    @property
    def done(self) -> bool:
        """Whether a limit is reached."""
        by_steps = self.max_steps is not None and self.step >= self.max_steps
        return by_steps or (self.epochs is not None and self.epoch >= self.epochs)

    def crossed(self, every: int | None) -> bool:
        """Return whether the last result reached or passed a multiple of `every` steps; False for None or 0."""
        return bool(every and self.step // every > self.previous_step // every)

    def advance(self, result: StepResult) -> None:
        """Count a step."""
        self.previous_step = self.step
        self.step += result.steps
        self.samples += result.samples
        self.epoch_samples += result.samples
        self.skipped += result.skipped
        if result.ends_epoch:
            self.ending_epoch = result.epoch or self.epoch + 1

    def end_epoch(self) -> None:
        """Begin the epoch after `ending_epoch`."""
        assert self.ending_epoch is not None
        self.epoch, self.ending_epoch, self.epoch_samples, self.skipped = self.ending_epoch, None, 0, 0

    def state_dict(self) -> dict[str, Any]:
        """Return the position without the limits, which a resumed run may change."""
        return {name: getattr(self, name) for name in _POSITION}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a position."""
        for name in _POSITION:
            setattr(self, name, state[name])
        self.previous_step = self.step


_POSITION = ("step", "epoch", "ending_epoch", "samples", "epoch_samples", "skipped")


class Meter:
    """Accumulates this rank's sums over an epoch. `logged_sums` holds their values at the last log record."""

    def __init__(self, sums: Mapping[str, float] | None = None, logged_sums: Mapping[str, float] | None = None) -> None:
        self.sums = dict(sums or {})
        self.logged_sums = dict(self.sums if logged_sums is None else logged_sums)

    def add(self, terms: Mapping[str, float]) -> None:
        """Add terms by name."""
        sums = self.sums
        for name, value in terms.items():
            sums[name] = sums.get(name, 0.0) + float(value)

    def take_new(self) -> dict[str, float]:
        """Return what was added since the last call."""
        new = {name: value - self.logged_sums.get(name, 0.0) for name, value in self.sums.items()}
        self.logged_sums = dict(self.sums)
        return new


def added_by_name(sums: Iterable[Mapping[str, float]]) -> dict[str, float]:
    """Return the total of each name. A name that one of them lacks counts as 0 there."""
    total = Meter()
    for terms in sums:
        total.add(terms)
    return total.sums
