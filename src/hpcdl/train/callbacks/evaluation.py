"""Evaluating by steps, and stopping when a metric no longer improves."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping
from difflib import get_close_matches
from typing import TYPE_CHECKING, Any

from hpcdl.train.callbacks.base import Callback
from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from hpcdl.train.callbacks.base import RunState
    from hpcdl.train.progress import StepResult


def require_test_set(run: RunState, option: str) -> None:
    """Raise ValueError if the task has no test set."""
    if run.task.test is None:
        raise ValueError(f"{option} requires a test set, but the task has none: return one from data()")


def missing_metric(option: str, name: str, names: Collection[str]) -> str:
    """Return the message for an option whose metric is not among these."""
    close = get_close_matches(re.sub(r"^(eval|val(id(ation)?)?)_", "test_", name), names, n=1)
    hint = f": did you mean {close[0]}?" if close else ""
    return f"{option} needs the metric {name}, but the task has only {', '.join(names)}{hint}"


class Evaluator(Callback):
    """Evaluate every `every` steps. The run itself evaluates after each epoch and at its end."""

    def __init__(self, every: int) -> None:
        self.every = every

    def on_setup(self, run: RunState) -> None:
        """Require a test set."""
        require_test_set(run, "--eval-every")

    def on_step(self, run: RunState, result: StepResult) -> None:
        """Evaluate if it is due."""
        if run.progress.crossed(self.every):
            run.evaluate(interruptible=True)


class Best:
    """The best value of a metric so far, and its step. `is_guessed`: the direction follows only from the name."""

    def __init__(self, metric: str, maximise: bool, option: str, *, is_guessed: bool = False) -> None:
        self.metric, self.maximise, self.option, self.is_guessed = metric, maximise, option, is_guessed
        self.value: float | None = None
        self.step = 0

    def __str__(self) -> str:
        return f"{self.metric} {self.value:.6g} at step {self.step}"

    @property
    def goal(self) -> str:
        """The goal in words, such as "the lowest test_loss"."""
        return f"the {'highest' if self.maximise else 'lowest'} {self.metric}"

    def announce(self) -> None:
        """Log whether the metric is minimised or maximised, and how to change that if it was guessed."""
        better, prefix = ("lower", "min") if self.maximise else ("higher", "max")
        hint = f": if {better} is better, pass --keep-best {prefix}:{self.metric}"
        is_obvious = self.metric in ("test_loss", "accuracy")
        logger.info("%s looks for %s%s", self.option, self.goal, hint if self.is_guessed and not is_obvious else "")

    def improves(self, run: RunState, metrics: Mapping[str, float]) -> bool:
        """Record an evaluation, and return whether it is the best so far. The run fails if it lacks the metric."""
        if self.metric not in metrics:
            run.fail(missing_metric(self.option, self.metric, metrics))
            return False
        value = metrics[self.metric]
        if math.isnan(value):
            return False
        is_better = self.value is None or (value > self.value if self.maximise else value < self.value)
        if not is_better:
            return False
        self.value, self.step = value, run.progress.step
        return True

    def state_dict(self) -> dict[str, Any]:
        """Return the metric, its direction, and its best value and step."""
        return {"metric": self.metric, "maximise": self.maximise, "value": self.value, "step": self.step}

    def load_state_dict(self, state: dict[str, Any]) -> bool:
        """Load the state, and return False if it is of another metric or direction. A guessed direction is replaced."""
        if self.is_guessed and state["metric"] == self.metric:
            self.maximise = state["maximise"]
        if (state["metric"], state["maximise"]) != (self.metric, self.maximise):
            return False
        self.value, self.step = state["value"], state["step"]
        return True


class EarlyStopping(Callback):
    """Stop after `patience` evaluations in a row that have not improved the metric."""

    def __init__(
        self, patience: int, metric: str = "test_loss", maximise: bool = False, *, is_guessed: bool = False
    ) -> None:
        self.patience, self.waited = patience, 0
        self.best = Best(metric, maximise, "--early-stopping", is_guessed=is_guessed)

    def on_setup(self, run: RunState) -> None:
        """Require a test set. A resumed run that had stopped early stops again, unless its patience is larger."""
        require_test_set(run, self.best.option)
        self._stop_if_due(run)

    def on_start(self, run: RunState) -> None:
        """Log the metric's direction, unless --keep-best does."""
        if run.is_main and not run.config.keep_best:
            self.best.announce()

    def on_evaluation(self, run: RunState, metrics: Mapping[str, float]) -> None:
        """Count the evaluations without improvement, and stop after `patience` of them."""
        if run.is_extra_evaluation and self.best.metric in metrics:
            return
        self.waited = 0 if self.best.improves(run, metrics) else self.waited + 1
        self._stop_if_due(run)

    def _stop_if_due(self, run: RunState) -> None:
        if self.waited >= self.patience:
            best = self.best.metric if self.best.value is None else self.best
            run.stop(f"early stopping, as {self.waited} evaluation{'s' * (self.waited > 1)} did not improve on {best}")

    def state_dict(self) -> dict[str, Any]:
        """Return the best value, and the evaluations since."""
        return self.best.state_dict() | {"waited": self.waited}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resume the count."""
        if self.best.load_state_dict(state):
            self.waited = state["waited"]
