"""The checks at the start of a run: how the loss is to be weighted, and what will differ from a one-process loop."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from copy import deepcopy
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor, nn

from hpcdl.data import DataError
from hpcdl.logs import logger
from hpcdl.torch.random_states import keeping_random_states, seed_all
from hpcdl.train.data.fingerprint import digest
from hpcdl.train.data.indexed import IndexedBatches
from hpcdl.train.data.samples import READY_BATCHES
from hpcdl.train.task.labels import IGNORE_INDEX, LABEL_KEYS, Labels, possible_labels
from hpcdl.train.task.loss import Loss, cross_entropy, is_counted, loss_in, preserved_buffers
from hpcdl.train.task.loss_calls import CrossEntropies, Mean
from hpcdl.train.task.training_mode import frozen_modules

if TYPE_CHECKING:
    from hpcdl.train.data import Batches
    from hpcdl.train.ranks.group import Group
    from hpcdl.train.task.definition import Task

BATCH_NORMS = (
    nn.BatchNorm1d,
    nn.BatchNorm2d,
    nn.BatchNorm3d,
    nn.LazyBatchNorm1d,
    nn.LazyBatchNorm2d,
    nn.LazyBatchNorm3d,
)
ROUNDING, TOLERANCE = 2e-6, 1e-4
"""Relative differences of float32 losses: the first is surely rounding, and one above the second is reported."""
COARSE_TOLERANCE = 2e-2
"""The same for 16-bit parameters, whose rounding error is up to 2**-8."""
GPU_TOLERANCE = 1e-3
"""The same on a GPU, where convolutions run in TF32."""
RETURN_A_COUNT = (
    "If it is a mean over tokens or other targets, or has weights, return (sum, count) from loss(). "
    "If the samples of a batch interact, as with in-batch negatives, each sees only those of its micro-batch"
)


class _Pass(NamedTuple):
    """A small batch, and what the loss function returned for it."""

    samples: int
    data: Any
    returned: Any
    seen: Mean | None = None
    """Its call of torch's cross-entropy, if it made exactly one."""


def check_task(
    task: Task, model: nn.Module, batches: Batches, group: Group, *, same_result: bool = False, run_model: bool = True
) -> Loss:
    """Return how to weight the task's loss, and log what cannot equal a one-process loop; a collective call.

    It compares the loss of a few samples with that of their parts, in evaluation mode, and changes neither the model
    nor any random state. It refuses only ready batches. Without `run_model` only the labels are looked at.
    """
    loading = batches.loading
    largest = min(loading.micro_batch or math.inf, loading.batch_size(0))
    is_split = loading.size > 1 or largest < loading.batch_size(0)
    _check_batch_norm(model, batches, is_split)
    if same_result:
        _check_repeatable(batches)
    probes = [[probe.whole, *probe.parts] for probe in batches.probes]
    choices = _label_choices(task, model, [data for probe in probes for _, data in probe])
    loss, warning = Loss(task.loss, choices[0]), None
    passes = [[_Pass(samples, data, None) for samples, data in probe] for probe in probes]
    if run_model and _can_run(model):
        try:
            passes, is_random = _run(task, model, probes)
            loss, warning = _choose(task, model, passes, choices, is_random)
        except Exception as error:  # the loss may need training mode, gradients or a certain batch size
            if batches.samples.is_unbatched:
                raise DataError(f"{READY_BATCHES} ({type(error).__name__} in the loss: {error})") from error
            loss = replace(loss, failed_check=True)
            if is_split:
                note = "the loss could not be checked on a small batch (%s: %s)"
                logger.info(note, type(error).__name__, error, extra={"may_recur": True})
    wholes = [probe[0] for probe in passes]
    per_sample = sum(_weigh(loss, each)[1] for each in wholes) / sum(each.samples for each in wholes)
    loss = replace(loss, targets_per_sample=per_sample or 1.0)
    # Ranks may round differently, or see other samples of a stream.
    agreed, warning, needs_pairs = group.gather((vars(loss) | {"function": None}, warning, _needs_pairs(passes)))[0]
    if warning and needs_pairs:
        batches.min_samples, batches.loading = (
            2,
            replace(loading, micro_batch=loading.micro_batch and max(2, loading.micro_batch)),
        )
        warning += ". The loss of a single sample is 0, so micro-batches get at least two"
    if warning and is_split and group.rank == 0:
        logger.warning("%s", warning)
    return Loss(**agreed | {"function": task.loss})


def recurring_error(task: Task, model: nn.Module, batches: Batches) -> Exception | None:
    """Return the loss's error in training mode, if it is of a kind that no other batch size would avoid."""
    try:
        copied, data = deepcopy((model, batches.probes[0].whole[1]))
    except Exception:
        return None
    with suppress(Exception), eagerly(), keeping_random_states():
        try:
            task.loss(copied.train(), data)
        except (TypeError, AttributeError, NameError) as error:
            return error
    return None


def _check_batch_norm(model: nn.Module, batches: Batches, is_split: bool) -> None:
    name = next((name for name, module in model.named_modules() if isinstance(module, BATCH_NORMS)), None)
    if name is None:
        return
    batches.min_samples = 2
    if is_split and not _has_fixed_statistics(model):
        logger.info(
            "batch norm (%s) takes its statistics from each micro-batch, so a step differs from one process's on "
            "the whole batch; GroupNorm and LayerNorm do not",
            name or "the model",
        )
    length, batch = batches.samples.length, batches.loading.batch_size(0)
    if length and length % batch == 1 and not batches.loading.drop_last:
        logger.info("the last batch of an epoch has one sample, which batch norm may refuse: --drop-last skips it")


def _has_fixed_statistics(model: nn.Module) -> bool:
    frozen = {*frozen_modules(model, notes=False)}
    norms = [each for each in model.modules() if isinstance(each, BATCH_NORMS)]
    return all(each in frozen and each.track_running_stats for each in norms)


def _check_repeatable(batches: Batches) -> None:
    if not isinstance(batches, IndexedBatches):
        return
    if batches.samples.generators:
        logger.info("the dataset's own random generator is seeded again for each sample, to be the same on any rank")
    if digest(batches.probes) != digest(batches.load_probes()):
        logger.warning(
            "the dataset returns other values each time a sample is loaded, so the result will not be reproducible: "
            "draw random numbers from the global generator of torch, NumPy or random"
        )


def _label_choices(task: Task, model: nn.Module, data: list[Any]) -> list[Labels | None]:
    """Return what the loss may be a mean over, the likeliest first; None stands for samples."""
    choices: list[Labels | None] = [*possible_labels(data, model), None]
    first = choices[0]
    if first and first.key not in LABEL_KEYS and getattr(task.loss, "func", task.loss) is not cross_entropy:
        # Integers of varying shape without padding may be anything, such as the edges of graphs.
        values = [each for each in map(first.of, data) if each is not None]
        if len({each.shape[1:] for each in values}) > 1 and not any((each == IGNORE_INDEX).any() for each in values):
            choices.insert(0, choices.pop())
    return choices


def _can_run(model: nn.Module) -> bool:
    """Whether a forward pass is possible and leaves the parameters as they are."""
    tensors = chain(model.parameters(), model.buffers())
    if any(nn.parameter.is_lazy(each) or each.is_meta for each in tensors):
        return False
    return not any(isinstance(each, nn.Embedding | nn.EmbeddingBag) and each.max_norm for each in model.modules())


@contextmanager
def untouched(model: nn.Module) -> Iterator[None]:
    """Inside, the model is in evaluation mode. Afterwards its attributes, buffers and the random state are restored."""
    attributes = [(module, dict(vars(module))) for module in model.modules()]
    try:
        with keeping_random_states(), preserved_buffers(model), torch.no_grad():
            for module, _ in attributes:
                module.training = False
                for name in ("train", "eval"):  # an override may merge weights, which rounds them
                    if getattr(type(module), name) is not getattr(nn.Module, name):
                        vars(module)[name] = partial(getattr(nn.Module, name), module)
                if isinstance(module, nn.Embedding | nn.EmbeddingBag):  # which would renormalise its weights
                    module.max_norm = None
            yield
    finally:
        for module, saved in attributes:
            vars(module).clear()
            vars(module).update(saved)


def eagerly() -> AbstractContextManager[Any]:
    """Return a context without torch.compile, which would take long and count towards the limit of recompilations."""
    return torch.compiler.set_stance("force_eager") if "torch._dynamo" in sys.modules else nullcontext()


def _run(task: Task, model: nn.Module, probes: list[list[tuple[int, Any]]]) -> tuple[list[list[_Pass]], bool]:
    """Return the passes of the probes, and whether the loss draws random numbers."""

    def run(samples: int, data: Any, seed: int = 0) -> _Pass:
        seed_all(seed)
        copied = deepcopy(data)  # it may change its batch
        with (calls := CrossEntropies()):
            returned = loss_in(task.loss(model, copied))
        returned = tuple(map(float, returned)) if is_counted(returned) else float(returned)
        return _Pass(samples, data, returned, calls.means[0] if len(calls.means) == 1 else None)

    with eagerly(), untouched(model):
        passes = [[run(*each) for each in probes[0]]]
        is_random = str(run(*probes[0][0], seed=1).returned) != str(passes[0][0].returned)
        for probe in probes[1:]:
            try:
                passes.append([run(*each) for each in probe])
            except Exception as error:  # it has a part of one sample, which not every model takes
                logger.debug("the loss fails on a part of %d sample(s): %s", probe[1][0], error)
    return passes, is_random


def _weigh(loss: Loss, one: _Pass) -> tuple[Any, float]:
    count = loss.count(one.data)
    return loss.unpack(one.returned, one.samples if count is None else count, one.seen)


def _needs_pairs(passes: list[list[_Pass]]) -> bool:
    """Whether the loss is 0 for single samples only, so that micro-batches of one would learn nothing."""
    every = [each for probe in passes for each in probe]
    return any(each.samples == 1 for each in every) and all(
        (each.returned == 0) == (each.samples == 1) for each in every
    )


def _compare(loss: Loss, passes: list[list[_Pass]]) -> tuple[float, float, float]:
    """Return the largest relative difference between a batch's loss and its weighted parts', with both values."""
    found = [(0.0, 0.0, 0.0)]
    for probe in passes:
        (whole, _), *parts = (_weigh(loss, each) for each in probe)
        total = sum(count for _, count in parts)
        if total and math.isfinite(whole):
            joined = sum(mean * count for mean, count in parts if count) / total
            error = abs(joined - whole) / (max(abs(joined), abs(whole)) or 1.0)
            found.append((error if math.isfinite(error) else math.inf, whole, joined))
    return max(found)


def _choose(
    task: Task, model: nn.Module, passes: list[list[_Pass]], choices: list[Labels | None], is_random: bool
) -> tuple[Loss, str | None]:
    """Return the likeliest weighting under which the parts give the whole, and a warning if there is none."""
    is_pair = is_counted(passes[0][0].returned)
    if is_pair:
        losses = [Loss(task.loss, None, True, returns_sum) for returns_sum in (True, False)]
    else:
        losses = [Loss(task.loss, labels, False) for labels in choices]
    errors = [_compare(loss, passes)[0] for loss in losses]
    rounding, tolerance = _tolerances([*model.parameters()])
    if is_pair:  # a sum and a mean differ by a factor of about 2, which shows even through noise
        chosen = losses[errors[0] > tolerance and errors[1] < errors[0] / 3]
        if not chosen.returns_sum:
            logger.info("loss() returns (mean, count) and not (sum, count): it is weighted as a mean")
    elif is_random or min(errors) > tolerance:
        chosen = losses[0]
    else:
        good = min(tolerance, max(rounding, 3 * min(errors)))
        chosen = next(loss for loss, error in zip(losses, errors, strict=True) if error <= good)
    if not is_pair:
        chosen = _by_cross_entropy(losses, passes, max(rounding, min(tolerance, *errors))) or chosen
    error, whole, joined = _compare(chosen, passes)
    if is_random or error <= tolerance:
        return chosen, None
    warning = (
        f"the loss of a small batch is {whole:.6g}, but the weighted mean of its parts is {joined:.6g}, so training "
        "depends on the number of ranks and on the micro-batch size. "
    )
    first, *parts = (each.returned for each in passes[0])
    if is_pair and not math.isclose(first[1], sum(count for _, count in parts), rel_tol=0.01):
        return chosen, warning + "The second value that loss() returns is taken for a count, but it is not one"
    if not is_pair and math.isclose(first, sum(parts), rel_tol=tolerance):
        return chosen, warning + "It is a sum: return a mean, or (sum, count), from loss()"
    return chosen, warning + RETURN_A_COUNT


def _by_cross_entropy(losses: list[Loss], passes: list[list[_Pass]], tolerance: float) -> Loss | None:
    """Return the weighting of the loss's one cross-entropy, if it fits: that also holds for padding not yet seen."""
    every = [each for probe in passes for each in probe]
    means = [each.seen for each in every if each.seen]
    if len(means) < len(every):
        return None
    observing = Loss(losses[0].function, None, False, observes=True)
    is_the_loss = all(str(each.returned) == str(float(mean.value)) for each, mean in zip(every, means, strict=True))
    if not is_the_loss and _compare(observing, passes)[0] > tolerance:
        return None
    if all(mean.weight is None and mean.ignore_index == IGNORE_INDEX for mean in means):
        counts = [mean.divisor for mean in means]
        for loss in sorted(losses, key=lambda loss: loss.labels is None):  # which need not watch every operation
            if [_weigh(loss, each)[1] for each in every] == counts:
                return loss
    return observing


def _tolerances(parameters: list[Tensor] | list[nn.Parameter]) -> tuple[float, float]:
    if any(each.is_floating_point() and each.element_size() < 4 for each in parameters):
        return COARSE_TOLERANCE, COARSE_TOLERANCE
    return ROUNDING, GPU_TOLERANCE if any(each.is_cuda for each in parameters) else TOLERANCE
