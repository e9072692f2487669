"""Checks before training that a task's `measure` returns means, which do not depend on how the test set is split."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator
from contextlib import closing
from copy import deepcopy
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from torch import nn

from hpcdl.torch.random_states import seed_all
from hpcdl.train.data import Loading, MicroBatch
from hpcdl.train.data.batches import Probe
from hpcdl.train.data.indexed import IndexedBatches
from hpcdl.train.evaluation.evaluate import measure_batch, weighted_means
from hpcdl.train.task.checks import REPETITIONS, tolerances
from hpcdl.train.task.loss import Loss
from hpcdl.train.task.probing import Access, perturb, probing
from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from hpcdl.train.data.samples import Samples
    from hpcdl.train.task.definition import Task

PROBED_SAMPLES, PROBE_SAMPLES = 40, 8
"""At most this many test samples, in batches of at most this size, are compared with their parts."""
PERTURBATIONS, HEAD_NOISE = 4, 2.0
"""The last layer is perturbed this often and this much: where a model predicts one class, even F1 looks like a mean."""
NO_MEAN = (
    "compute {!r} of measure() in metrics(), which gets the whole test set, return (sum, count) for it, or fix the "
    "test batches by --eval-batch-size. It is no mean of the samples, so it would depend on the number of ranks"
)


def measure_problem(
    task: Task,
    model: nn.Module,
    loss: Loss,
    batch_size: int,
    move: Callable[[Any], Any],
    access: Access | None = None,
) -> str | None:
    """Return why a metric is no mean over the test samples; None if all are, or if that cannot be checked.

    `batch_size` is that of the evaluation, and `move` brings a batch to the model's device.
    """
    access = access or Access()
    test = task.test
    if test is None or test.is_stream or not task.has_own_measure:
        return None

    def measured(parts: list[tuple[int, Any]], seed: int = 0) -> dict[str, float]:
        seed_all(seed)
        micro_batches = [MicroBatch(0, samples, seed, deepcopy(data)) for samples, data in parts]
        return weighted_means([measure_batch(duplicate, copied_task, loss, micro, move) for micro in micro_batches])

    try:
        with warnings.catch_warnings(), probing(task) as copied_task, access.copied(model) as duplicate:
            warnings.simplefilter("ignore")  # such as that a metric is undefined on so few samples
            duplicate.eval()
            probes = cache(partial(_probes, test, batch_size))
            head = [parameter for parameter in access.parameters(duplicate) if parameter.requires_grad][-2:]
            tolerance = tolerances([*duplicate.parameters()])[1]
            for number in range(1 if task.train.has_first_checks else PERTURBATIONS + 1):
                names = [*_mismatches(probes, measured, tolerance, access.anywhere)]
                # Once, rounding may have changed a predicted class.
                repeated = [name for name in names if names.count(name) >= min(2, len(probes(0)))]
                if access.anywhere(bool(repeated)):
                    return next((NO_MEAN.format(name) for name in repeated), None)
                # Each noise is also tried with the other sign, as one may make all predictions wrong.
                perturb(head, len(head) * (number // 2), -2 * HEAD_NOISE if number % 2 else HEAD_NOISE)
    except Exception as error:  # the trial of the evaluation reports a real fault
        logger.debug("measure() could not be checked on small batches: %s", error)
    return None


def _probes(test: Samples, batch_size: int, variant: int) -> list[Probe]:
    """Return the first test batches, each with two parts. A collator of the task's gets whole batches as the parts."""
    size = max(2, min(batch_size, PROBE_SAMPLES, len(test)))
    parts = [batch_size] * 2 if test.has_own_collator else [size * 3 // 4, size - size * 3 // 4]
    count = min(max(PROBED_SAMPLES, 2 * sum(parts)), len(test)) // sum(parts)
    loading = Loading(lambda epoch: batch_size, is_training=False, keep_batches=False)
    with closing(IndexedBatches(test, loading)) as batches:
        return batches.load_probes([parts] * count or [[batch_size, len(test) - batch_size]], variant)


def _mismatches(
    probes: Callable[[int], list[Probe]],
    measured: Callable[..., dict[str, float]],
    tolerance: float,
    anywhere: Callable[[bool], bool],
) -> Iterator[str]:
    """Yield the metrics in which a probe differs from its parts, but for the loss and those that are random."""
    is_close = partial(math.isclose, rel_tol=tolerance, abs_tol=tolerance**2)
    for number, probe in enumerate(probes(0)):
        whole = measured([probe.full_batch])
        combined = measured(probe.parts)
        names = [name for name in combined if name != "test_loss" and math.isfinite(whole.get(name, math.nan))]
        names = [name for name in names if not is_close(whole[name], combined[name])]
        for variant in range(1, REPETITIONS + 1):
            if not anywhere(bool(names)):
                break
            again = probes(variant)[number]
            for first, batches in ((whole, [again.full_batch]), (combined, again.parts)):
                second = measured(batches, variant)
                names = [name for name in names if second.get(name) == first[name]]
        yield from names
