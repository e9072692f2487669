"""A trial of the evaluation before the first step, so that a wrong metric name or shape costs seconds."""

from __future__ import annotations

import re
import warnings
from collections.abc import Mapping
from time import perf_counter
from typing import TYPE_CHECKING, NamedTuple

from hpcdl.logs import logger
from hpcdl.train.callbacks.evaluation import Best, missing_metric
from hpcdl.train.config.fields import ConfigError
from hpcdl.train.data.randomness import own_generators, preserved
from hpcdl.train.evaluation.evaluate import TrialError
from hpcdl.train.optim.schedulers import OnPlateau
from hpcdl.train.ranks.group import CommGroup
from hpcdl.train.task.checks import eagerly, untouched

if TYPE_CHECKING:
    from hpcdl.train.callbacks.base import RunState

GROWTH, SECONDS = 4, 2.0
"""A failed trial is repeated on this many times as many batches, for this long: AUC, say, needs both classes."""
MOST_BATCHES = 2**20
NEEDS_VALUES = ("ZeroDivisionError", "OverflowError", "FloatingPointError")
"""Errors that the predictions of an untrained model may cause."""


class Outcome(NamedTuple):
    """What a trial came to: the metrics' names, or the task's error."""

    names: list[str]
    error: str | None = None
    kind: str = ""
    """The name of the error's class."""
    in_metrics: bool = False
    """Whether the error is of the whole set's metrics, and so may be gone with more samples."""
    in_model: bool = False


def check_evaluation(run: RunState) -> None:
    """Send a test batch through `predict`, `measure` and `metrics` (a collective call).

    Raise ConfigError, on all ranks, if they fail or give no metric that an option needs. The model, the data and all
    random states stay as they are.
    """
    strategy, test, needed = run.strategy, run.task.test, _needed(run)
    if _has_own_evaluation(run):
        return
    if test is None:
        if needed:
            raise ConfigError(
                f"{next(iter(needed))} requires a test set, but the task has none: return one from data()"
            )
        return
    group = CommGroup(strategy.start_comm)
    size, began, batches = min(group.gather(strategy.eval_batch_size)), perf_counter(), 1
    while True:
        every = group.gather((_try(run, batches) if strategy.runs_callbacks else None, perf_counter() - began))
        outcomes = [outcome for outcome, _ in every if outcome]
        outcome = next((each for each in outcomes if each.error), outcomes[0])
        missing = {option: name for option, name in needed.items() if name not in outcome.names}
        if not (outcome.error or missing):
            return
        is_whole = batches >= MOST_BATCHES or (not test.is_stream and batches * size >= len(test))
        if is_whole or (outcome.error and not outcome.in_metrics) or max(seconds for _, seconds in every) > SECONDS:
            break
        batches *= GROWTH
    if not outcome.error:
        _refuse_names(missing, outcome.names, is_whole)
    elif outcome.kind in NEEDS_VALUES or (outcome.kind == "ValueError" and outcome.in_metrics and not is_whole):
        logger.info("the evaluation could not be checked before training (%s)", outcome.error)
    else:
        what = "model" if outcome.in_model else "evaluation"
        raise ConfigError(f"the {what} fails on the first test samples, so nothing was trained: {outcome.error}")


def _needed(run: RunState) -> dict[str, str]:
    """Return the name of the metric that each option needs."""
    watched = [best for each in run.callbacks if isinstance(best := getattr(each, "best", None), Best)]
    needed = {best.option: best.metric for best in watched}
    if run.config.target_accuracy is not None:
        needed["--target-accuracy"] = "accuracy"
    if isinstance(run.learner.scheduler, OnPlateau) and run.task.test is not None:
        needed["the task's ReduceLROnPlateau"] = run.learner.scheduler.monitor
    return needed


def _has_own_evaluation(run: RunState) -> bool:
    """Whether a user's strategy or trainer evaluates in its own way, with other metrics or another model."""
    strategy = run.strategy
    methods = [getattr(strategy, name) for name in ("evaluate", "evaluate_among", "consensus")]
    # A trainer's overrides are bound to the trainer.
    return not all(
        getattr(each, "__self__", None) is strategy and str(each.__module__).startswith("hpcdl.") for each in methods
    )


def _try(run: RunState, batches: int) -> Outcome:
    strategy, task = run.strategy, run.strategy.host_task
    generators = own_generators(*strategy.model.modules(), task.loss, task.measure, task.predict, task.metrics)
    try:
        with warnings.catch_warnings(), eagerly(), preserved(generators), untouched(strategy.model):
            warnings.simplefilter("ignore")  # such as that a metric is undefined on so few samples
            return Outcome([*strategy.try_evaluation(batches)])
    except TrialError as error:
        return Outcome([], str(error), error.kind, error.in_metrics, error.in_model)


def _refuse_names(missing: Mapping[str, str], names: list[str], is_whole: bool) -> None:
    for option, name in missing.items():
        by_class = re.fullmatch(r"(.*_)\d+", name)
        if by_class and not is_whole and any(each.startswith(by_class[1]) for each in names):
            continue  # that class may come later in the test set
        raise ConfigError(missing_metric(option, name, names))
