"""Evaluation on the test set: means weighted by valid targets, and metrics of the whole set."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from hpcdl.torch.random_states import keeping_random_states, seed_all
from hpcdl.train.data import Batches, Loading, MicroBatch, open_batches
from hpcdl.train.evaluation.metrics import WholeSetMetrics
from hpcdl.train.evaluation.predictions import on_host
from hpcdl.train.task.labels import usual_labels
from hpcdl.train.task.loss import (
    Loss,
    accuracy,
    cross_entropy,
    is_value_and_count,
    shallow_copy,
    with_gradients_if_needed,
)
from hpcdl.train.task.mistakes import explain_model_error, failed_function, failed_layer, location
from hpcdl.train.task.options import SIGNATURES
from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from hpcdl.train.ranks.group import Group
    from hpcdl.train.task.definition import Task

MAX_BATCH = 250
"""The most samples of a forward pass by default."""


def eval_batch_size(task: Task, config: Any, batches: Batches, *, as_one_process: bool = False) -> int:
    """Return the samples of one forward pass: as configured, else the test DataLoader's, else as in training."""
    loading = replace(batches.loading, rank=0, size=1) if as_one_process else batches.loading
    loader_size = task.test and task.test.local_batch_size
    if loader_size:
        return int(config.eval_batch_size or min(loader_size, config.micro_batch or loader_size))
    return int(
        config.eval_batch_size or min(MAX_BATCH, loading.micro_batch or -(-loading.batch_size(0) // loading.size))
    )


def evaluate(
    model: Any,
    task: Task,
    group: Group,
    *,
    batch_size: int = MAX_BATCH,
    loss: Loss | None = None,
    within: Callable[[], AbstractContextManager[Any]] = nullcontext,
    move: Callable[[Any], Any] = lambda data: data,
    equal_passes: bool = False,
    workers: int | None = None,
    trial: int = 0,
    on_predictions: Callable[[Any, int], object] | None = None,
    poll: Callable[[], None] | None = None,
) -> dict[str, float]:
    """Return the task's metrics on its test set, with the loss as "test_loss"; a collective call.

    Each sample counts once, and the result does not depend on the number of ranks. Without a test set it is empty.

    - `batch_size`: the samples of one forward pass.
    - `loss`: what `check_task` returned; by default the usual labels are counted.
    - `within`, `move`: the context of forward passes, and what brings a batch to the model's device.
    - `equal_passes`: all ranks run the same number of forward passes, as a sharded model needs.
    - `workers`: processes that load batches; by default those of the test DataLoader.
    - `trial`: each rank takes only this many batches from the start. If a task's function fails, raise TrialError.
    - `on_predictions`: gets the output of `predict` and the number of samples, for all ranks' batches in their order.
    - `poll`: is called on all ranks before each of their batches, and may raise on all to abandon the evaluation.
    """
    test = task.test
    if test is None:
        return {}
    # A DataLoader's drop_last refers to its own batches.
    global_batch_size = test.batch_size if test.drop_last and test.batch_size else batch_size * group.size
    loading = Loading(
        lambda epoch: global_batch_size,
        group.rank,
        group.size,
        batch_size,
        is_training=False,
        drop_last=test.drop_last and global_batch_size == test.batch_size,
        workers=test.workers if workers is None else workers,
    )
    if trial:
        loading = replace(loading, batch_size=lambda epoch: batch_size, rank=0, size=1)
        loading = replace(loading, drop_last=loading.drop_last and batch_size <= global_batch_size)
    failures = _Failures(group, task, is_trial=bool(trial))
    whole_set_metrics = None
    with failures.catching("metrics()"):
        whole_set_metrics = WholeSetMetrics(task.metrics) if task.metrics else None
    measurements: list[tuple[tuple[int, int], dict[str, tuple[float, float]]]] = []
    with _evaluation_mode(model), closing(open_batches(test, loading, group, lockstep=False, notes=False)) as batches:
        try:
            for batch in batches:
                if poll:
                    poll()
                micro_batches, outputs = batch.micro_batches, []
                if equal_passes:
                    missing = max(group.gather(len(micro_batches))) - len(micro_batches)
                    micro_batches = micro_batches + [batches.filler() for _ in range(missing)]
                for micro in micro_batches:
                    seed_all(micro.seed)
                    output = None
                    with within():
                        if whole_set_metrics or on_predictions:
                            with failures.catching("predict()"):
                                output = on_host(task.predict(model, move(shallow_copy(micro.data))))
                        with failures.catching("measure() or loss()"):
                            measured = measure_batch(model, task, loss, micro, move)
                            measurements += [((batch.step, micro.number), measured)] if micro.samples else []
                    outputs += [(output, micro.samples)] if micro.samples else []
                failures.raise_on_all_ranks()
                all_outputs = group.gather(outputs) if whole_set_metrics or on_predictions else []
                if on_predictions:
                    for prediction in chain(*all_outputs):
                        on_predictions(*prediction)
                if whole_set_metrics:
                    with failures.catching("metrics()"):
                        for prediction in chain(*all_outputs[: 1 if trial and not batches.is_sharded else None]):
                            whole_set_metrics.update(*prediction)
                if batch.ends_epoch or batch.step + 1 == trial:
                    break
        finally:
            if trial:
                batches.rewind()
        metrics = weighted_means([row for _, row in sorted(chain(*group.gather(measurements)), key=lambda row: row[0])])
        with failures.catching("metrics()"):
            metrics |= whole_set_metrics.compute() if whole_set_metrics else {}
        failures.raise_on_all_ranks()
        return metrics


class TrialError(Exception):
    """A task's function has failed in a trial of the evaluation; raised on all ranks of its group.

    `kind` is the name of the error's class. One that is `in_metrics` of the whole set may be gone with more samples.
    """

    def __init__(self, text: str, kind: str, in_metrics: bool = False, in_model: bool = False) -> None:
        super().__init__(text, kind, in_metrics, in_model)
        self.kind, self.in_metrics, self.in_model = kind, in_metrics, in_model

    def __str__(self) -> str:
        return str(self.args[0])


class _Failures:
    """In a trial, keeps the first error of a task's function until the ranks can raise it together."""

    def __init__(self, group: Group, task: Task, *, is_trial: bool) -> None:
        self._group, self._task, self._is_trial = group, task, is_trial
        self._error: Exception | None = None
        self._report: TrialError | None = None

    @contextmanager
    def catching(self, function: str) -> Iterator[None]:
        """In a trial, record an error of the named task function instead of raising it."""
        try:
            yield
        except Exception as error:
            if not self._is_trial:
                raise
            error_type = type(error).__name__
            text = f"{location(error, self._task)}{error_type} in {function}: {' '.join(str(error).split())}"
            text += failed_layer(error)
            if (name := failed_function(error, self._task)) and name in self._task.functions:
                text += f"; hpcdl calls {SIGNATURES[name]}"
            if self._error is None:
                model_error = explain_model_error(error, self._task) if self._task.path else None
                self._error = error
                self._report = TrialError(model_error or text, error_type, function == "metrics()", bool(model_error))

    def raise_on_all_ranks(self) -> None:
        if self._is_trial and (report := next(filter(None, self._group.gather(self._report)), None)):
            raise report from self._error


@contextmanager
def _evaluation_mode(model: Any) -> Iterator[None]:
    """Inside, the model is in evaluation mode without gradients. Its modes and the random states are restored."""
    modes = [(module, module.training) for module in model.modules()] if isinstance(model, nn.Module) else []
    if modes:
        model.eval()
    try:
        with torch.no_grad(), keeping_random_states():
            yield
    finally:
        if modes:
            model.train(modes[0][1])
        for module, training in modes:
            module.training = training


def measure_batch(
    model: Any, task: Task, loss: Loss | None, micro: MicroBatch, move: Callable[[Any], Any]
) -> dict[str, tuple[float, float]]:
    """Return the mean and the weight of the loss and of each metric on one micro-batch."""
    loss = loss or Loss(task.loss, usual_labels(micro.data, model))
    label_count = loss.count(micro.data)
    data = move(micro.data)
    has_only_a_loss = task.measure is accuracy and task.loss is not cross_entropy
    try:
        measured, loss_call = loss.observe(with_gradients_if_needed, task.measure, model, data)
    except Exception as error:
        if not has_only_a_loss:
            raise
        logger.debug("the default accuracy does not apply to this task: %s", error)
        measured, loss_call = {}, None
    if not isinstance(measured, Mapping):
        raise TypeError(f"measure() must return a dict of metrics, got {type(measured).__name__}")
    measured = dict(measured)
    if "loss" not in measured or has_only_a_loss:
        measured["loss"], loss_call = loss.observe(with_gradients_if_needed, task.loss, model, data)
    mean, count = loss.unpack(measured.pop("loss"), micro.samples if label_count is None else label_count, loss_call)
    metrics = {"test_loss": (float(mean), count)}
    if loss_call:  # class weights apply to the loss alone
        count = loss_call.valid
    for name, value in measured.items():
        if hasattr(value, "compute"):
            raise TypeError(f"measure() must return numbers, got an object for {name!r}: return it from metrics()")
        if is_value_and_count(value):
            total, weight = map(float, value)
            metrics[name] = total / weight if weight else 0.0, weight
        else:
            metrics[name] = float(value), count
    return metrics


def weighted_means(rows: list[dict[str, tuple[float, float]]]) -> dict[str, float]:
    """Return each metric's weighted mean, given its (mean, weight) in each micro-batch."""
    means = {}
    for name in dict.fromkeys(name for row in rows for name in row):
        pairs = [row[name] for row in rows if name in row and row[name][1]]
        total = sum(weight for _, weight in pairs)
        means[name] = sum(mean * weight for mean, weight in pairs) / total if total else math.nan
    return means
