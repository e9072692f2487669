"""A trial of the evaluation before the first step, so that a wrong metric name or shape costs seconds."""

from __future__ import annotations

import re
import warnings
from collections.abc import Mapping
from time import perf_counter
from typing import TYPE_CHECKING

from hpcdl.train.callbacks.evaluation import Best, missing_metric
from hpcdl.train.config.fields import ConfigError
from hpcdl.train.evaluation.evaluate import TrialError
from hpcdl.train.optim.schedulers import OnPlateau
from hpcdl.train.ranks.group import CommGroup
from hpcdl.train.task.probing import ProbeError
from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from hpcdl.train.callbacks.base import RunState

BATCH_GROWTH, TIME_LIMIT_S = 4, 2.0
"""A failed trial is repeated on this many times as many batches, for this long: AUC, say, needs both classes."""
MAX_BATCHES = 2**20
NUMERIC_ERRORS = ("ZeroDivisionError", "OverflowError", "FloatingPointError")
"""Errors that the predictions of an untrained model may cause."""


def check_evaluation(run: RunState) -> None:
    """Send a test batch through `predict`, `measure` and `metrics` (a collective call).

    Raise ConfigError, on all ranks, if they fail or give no metric that an option needs. The model, the data and all
    random states stay as they are.
    """
    strategy = run.strategy
    test = run.task.test
    required = _required_metrics(run)
    if _has_custom_evaluation(run):
        return
    if test is None:
        if required:
            raise ConfigError(
                f"{next(iter(required))} requires a test set, but the task has none: return one from data()"
            )
        return
    group = CommGroup(strategy.start_comm)
    batch_size = min(group.gather(strategy.eval_batch_size))
    start_time = perf_counter()
    batches = 1
    while True:
        gathered = group.gather(
            (_run_trial(run, batches) if strategy.runs_callbacks else None, perf_counter() - start_time)
        )
        outcomes = [outcome for outcome, _ in gathered if outcome is not None]
        outcome = next((error for error in outcomes if isinstance(error, TrialError)), outcomes[0])
        if isinstance(outcome, list) and {*required.values()} <= {*outcome}:
            return
        covers_test_set = batches >= MAX_BATCHES or (not test.is_stream and batches * batch_size >= len(test))
        is_out_of_time = max(seconds for _, seconds in gathered) > TIME_LIMIT_S
        if covers_test_set or (isinstance(outcome, TrialError) and not outcome.in_metrics) or is_out_of_time:
            break
        batches *= BATCH_GROWTH
    if isinstance(outcome, list):
        _raise_for_missing_metrics(required, outcome, covers_test_set)
    elif outcome.kind in (*NUMERIC_ERRORS, ProbeError.__name__) or (
        outcome.kind == "ValueError" and outcome.in_metrics and not covers_test_set
    ):
        logger.info("the evaluation could not be checked before training (%s)", outcome)
    else:
        culprit = "model" if outcome.in_model else "evaluation"
        raise ConfigError(f"the {culprit} fails on the first test samples, so nothing was trained: {outcome}")


def _required_metrics(run: RunState) -> dict[str, str]:
    """Return the name of the metric that each option needs."""
    watched = [best for callback in run.callbacks if isinstance(best := getattr(callback, "best", None), Best)]
    needed = {best.option: best.metric for best in watched}
    if run.config.target_accuracy is not None:
        needed["--target-accuracy"] = "accuracy"
    if isinstance(run.learner.scheduler, OnPlateau) and run.task.test is not None:
        needed["the task's ReduceLROnPlateau"] = run.learner.scheduler.monitor
    return needed


def _has_custom_evaluation(run: RunState) -> bool:
    """Whether a user's strategy or trainer evaluates in its own way, with other metrics or another model."""
    strategy = run.strategy
    methods = [getattr(strategy, name) for name in ("evaluate", "evaluate_among", "consensus")]
    # A trainer's overrides are bound to the trainer.
    return not all(
        getattr(method, "__self__", None) is strategy and str(method.__module__).startswith("hpcdl.")
        for method in methods
    )


def _run_trial(run: RunState, batches: int) -> list[str] | TrialError:
    """Evaluate a copy of the model on the first `batches` test batches. Return the metrics' names, or the error."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # such as that a metric is undefined on so few samples
            return [*run.strategy.try_evaluation(batches)]
    except ProbeError as error:
        return TrialError(str(error), ProbeError.__name__)
    except TrialError as error:
        return error


def _raise_for_missing_metrics(required: Mapping[str, str], names: list[str], covers_test_set: bool) -> None:
    """Raise ConfigError for a missing metric, unless it is per class and its class may come later in the test set."""
    for option, name in required.items():
        by_class = re.fullmatch(r"(.*_)\d+", name)
        if by_class and not covers_test_set and any(known.startswith(by_class[1]) for known in names):
            continue  # that class may come later in the test set
        if name not in names:
            raise ConfigError(missing_metric(option, name, names))
