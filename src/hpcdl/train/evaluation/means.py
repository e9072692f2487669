"""Checks before training that a task's `measure` returns means, which do not depend on how the test set is split."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator
from contextlib import closing
from copy import deepcopy
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn

from hpcdl.torch.random_states import seed_all
from hpcdl.train.data import Loading, MicroBatch, slices
from hpcdl.train.data.batches import Probe
from hpcdl.train.data.indexed import IndexedBatches
from hpcdl.train.data.randomness import find_generators, preserving_generators
from hpcdl.train.evaluation.evaluate import measure_batch, weighted_means
from hpcdl.train.task.checks import can_run, probing_model, tolerances, without_compile
from hpcdl.train.task.loss import Loss
from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from hpcdl.train.data.samples import Samples
    from hpcdl.train.task.definition import Task

PROBED_SAMPLES, PROBE_SAMPLES = 40, 8
"""At most this many test samples, in batches of at most this size, are compared with their parts."""


class _Centring:
    """A forward hook that subtracts the first batch's mean scores from all scores.

    An untrained model often predicts one class for all samples, and then even F1 is the same for a batch and its parts.
    """

    def __init__(self) -> None:
        self._offset: Tensor | None = None

    def __call__(self, model: nn.Module, inputs: Any, output: Any) -> Any:
        if not (isinstance(output, Tensor) and output.is_floating_point() and output.ndim in (1, 2)):
            return output
        if self._offset is None:  # a loss may refuse negative values if the model gives none, such as probabilities
            self._offset = output.mean(0) * (output.min() < 0)
        return output - self._offset if output.shape[1:] == self._offset.shape else output


def measure_problem(
    task: Task, model: nn.Module, loss: Loss, batch_size: int, move: Callable[[Any], Any]
) -> str | None:
    """Return why a metric is no mean over the test samples; None if all are, or if that cannot be checked.

    Forward passes have at most `batch_size` samples, or two, which `move` brings to the model's device. Neither the
    model nor any random state changes.
    """
    test = task.test
    if test is None or test.is_stream:
        return None
    if not (task.has_own_measure and can_run(model)):
        return None

    def measured(parts: list[tuple[int, Any]], seed: int = 0) -> dict[str, float]:
        seed_all(seed)
        micro_batches = [MicroBatch(0, samples, seed, deepcopy(data)) for samples, data in parts]
        return weighted_means([measure_batch(model, task, loss, micro, move) for micro in micro_batches])

    generators = find_generators(*model.modules(), task.loss, task.measure)
    try:
        with warnings.catch_warnings(), without_compile(), preserving_generators(generators), probing_model(model):
            warnings.simplefilter("ignore")  # such as that a metric is undefined on so few samples
            probes = _probes(test, max(2, min(batch_size, PROBE_SAMPLES)))
            with model.register_forward_hook(_Centring()):
                names = [*_mismatches(probes, measured, tolerances([*model.parameters()])[1])]
    except Exception as error:  # the trial of the evaluation reports a real fault
        logger.debug("measure() could not be checked on small batches: %s", error)
        return None
    for name in names:
        if names.count(name) >= min(2, len(probes)):  # once, rounding may have changed a predicted class
            return (
                f"{name!r} of measure() is no mean of the samples, so it would depend on the number of ranks and on "
                "the micro-batch size. Compute it in metrics(), which gets the whole test set, return (sum, count) "
                "for it, or fix the test batches by --eval-batch-size"
            )
    return None


def _probes(test: Samples, size: int) -> list[Probe]:
    """Return the first test batches, each with two parts that hold the same values."""

    def first_batches(micro_batch: int) -> Iterator[list[tuple[int, Any]]]:
        loading = Loading(lambda epoch: size, micro_batch=micro_batch, is_training=False, keep_batches=False)
        with closing(IndexedBatches(test, loading)) as batches:
            for batch in batches:
                yield [(micro.samples, micro.data) for micro in batch.micro_batches]
                if batch.ends_epoch or batch.step + 1 == PROBED_SAMPLES // size:
                    break
            batches.rewind()

    wholes = [*first_batches(size)]
    splits = [*first_batches(size * 3 // 4)]
    probes = [Probe(whole, parts) for (whole,), parts in zip(wholes, splits, strict=True) if len(parts) > 1]
    return [probe for probe in probes if not slices.is_random(probe)]


def _mismatches(probes: list[Probe], measured: Callable[..., dict[str, float]], tolerance: float) -> Iterator[str]:
    """Yield the metrics in which a probe differs from its parts, but for the loss and those that are random."""
    for probe in probes:
        wholes = measured([probe.full_batch])
        again = measured([probe.full_batch], seed=1)
        for name, combined in measured(probe.parts).items():
            whole = wholes.get(name, math.nan)
            is_comparable = name != "test_loss" and math.isfinite(whole) and again.get(name) == whole
            if is_comparable and not math.isclose(whole, combined, rel_tol=tolerance, abs_tol=tolerance**2):
                yield name
