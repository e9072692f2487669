"""A task's loss on micro-batches, weighted so that their gradients add up to that of the global batch."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from copy import copy
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from hpcdl.torch.global_statistics import is_collective_node
from hpcdl.torch.norm import without_own_samples
from hpcdl.train.task.labels import IGNORE_INDEX, Labels, usual_labels
from hpcdl.train.task.loss_calls import CrossEntropies, Mean
from hpcdl.train.task.terms import Terms

if TYPE_CHECKING:
    from hpcdl.train.data import MicroBatch

COUNT_STEP = 2.0**-20
"""Counts are rounded to multiples of this, so that their float64 sum is the same in any order."""
PROBABILITY_ERROR = 0.02
"""How far from 1 the sum of soft labels may be: they may be 16-bit floats, or rounded to two decimals."""


def cross_entropy(model: Callable[..., Any], batch: Any) -> Tensor:
    """The default loss: cross-entropy for (inputs, labels), and the model's own `loss` for a dict of its arguments.

    Labels are class indices, or class probabilities in the shape of the scores.
    """
    if isinstance(batch, Mapping):
        return _model_loss(model(**batch))
    inputs, labels = _inputs_and_labels(batch)
    scores = _scores(model(inputs))
    if labels.is_floating_point():
        axis = _class_axis(scores, labels)
        return nn.functional.cross_entropy(*(tensor.movedim(axis, -1).flatten(0, -2) for tensor in (scores, labels)))
    scores = _classes_last(scores, labels)
    return nn.functional.cross_entropy(scores.flatten(0, -2), labels.flatten().long())


def accuracy(model: Callable[..., Any], batch: Any) -> dict[str, Tensor]:
    """The default metrics: the default loss, and the fraction of valid labels that are predicted.

    Of class probabilities, the likeliest class is the label.
    """
    output = model(**batch) if isinstance(batch, Mapping) else model(_inputs_and_labels(batch)[0])
    metrics = {"loss": cross_entropy(lambda *_, **__: output, batch)}
    scores, labels = _aligned_scores_and_labels(output, model, batch)
    if not isinstance(batch, Mapping) and batch[1].is_floating_point():
        axis = _class_axis(scores, batch[1])
        scores = scores.movedim(axis, -1)
        labels = batch[1].argmax(axis)
    if isinstance(scores, Tensor) and labels is not None and scores.shape[:-1].numel() == labels.numel():
        is_correct = scores.argmax(-1).flatten() == labels.flatten()
        metrics["accuracy"] = is_correct.double().sum() / (labels != IGNORE_INDEX).double().sum()
    return metrics


def predictions(model: Callable[..., Any], batch: Any) -> tuple[Any, Any]:
    """The default `predict`: the model's scores and the labels, without padded positions."""
    if not isinstance(batch, Mapping):
        inputs, labels = _inputs_and_labels(batch)
        scores = _classes_last(_scores(model(inputs)), labels)
    else:
        scores, labels = _aligned_scores_and_labels(model(**batch), model, batch)
        labels = batch["labels"] if labels is None else labels
    if isinstance(labels, Tensor) and not labels.is_floating_point() and scores.shape[:-1] == labels.shape:
        valid = labels != IGNORE_INDEX
        return scores[valid], labels[valid]
    return scores, labels


def _inputs_and_labels(batch: Any) -> tuple[Any, Any]:
    if not isinstance(batch, list | tuple) or len(batch) != 2:
        raise TypeError(
            f"the default loss and predict need batches of (inputs, labels) or dicts, got a {type(batch).__name__}: "
            "define loss(model, batch), and predict(model, batch) for metrics()"
        )
    return batch[0], batch[1]


def _scores(output: Any) -> Any:
    return output.get("logits") if isinstance(output, Mapping) else getattr(output, "logits", output)


def _class_axis(scores: Tensor, labels: Tensor) -> int:
    """Return the dimension over which soft labels add up to 1: the last, or else the second.

    Raise TypeError for other floats, such as the targets of a regression, on which cross-entropy would learn nonsense.
    """
    got = f"{labels.dtype} of shape {tuple(labels.shape)} for scores of shape {tuple(scores.shape)}"
    if labels.shape == scores.shape and labels.ndim > 1:
        for axis in (-1, 1):
            error = (labels.sum(axis, dtype=torch.float32) - 1).abs()
            if labels.shape[axis] > 1 and bool((error <= PROBABILITY_ERROR).all() & (labels >= 0).all()):
                return axis
        got = f"{labels.dtype} values that are negative or do not add up to 1 over two or more classes"
    raise TypeError(
        f"the default loss needs class indices or class probabilities as labels, got {got}: convert indices with "
        ".long(), or define loss(model, batch) for regression or several labels a sample"
    )


def _classes_last(scores: Any, labels: Any) -> Any:
    """Return scores with the classes in the last dimension, also if they are in the second, as a convolution's are."""
    if not isinstance(scores, Tensor) or not isinstance(labels, Tensor) or scores.shape[:-1] == labels.shape:
        return scores
    return scores.movedim(1, -1) if (*scores.shape[:1], *scores.shape[2:]) == labels.shape else scores


def _aligned_scores_and_labels(output: Any, model: Any, batch: Any) -> tuple[Any, Tensor | None]:
    """Return the scores, and the label that each is to predict."""
    scores = _scores(output)
    labels = usual_labels(batch, model)
    if labels is None:
        return scores, None
    scores = scores[..., :-1, :] if labels.shifted and scores is not None else scores
    return _classes_last(scores, labels.extract(batch)), labels.extract(batch)


def _model_loss(output: Any) -> Tensor:
    loss = output.get("loss") if isinstance(output, Mapping) else getattr(output, "loss", output)
    if not isinstance(loss, Tensor) or loss.numel() != 1:
        raise TypeError("for dict batches the model must return a `loss`: add labels, or define loss(model, batch)")
    return loss


@dataclass(frozen=True)
class Loss:
    """A task's loss function and how its targets are counted; `check_task` finds that out.

    The global number of targets is known only after all forward passes. So each micro-batch is weighted by its share
    of the number expected, and the summed gradient is then multiplied by `correction`, which is 1 without padding.
    """

    function: Callable[[Any, Any], Any]
    labels: Labels | None = None
    """What is counted if the function returns no count; None counts samples."""
    returns_count: bool | None = None
    """Whether the function returns (sum, count); None if that is unknown."""
    returns_sum: bool = True
    """False if it returns (mean, count) instead."""
    targets_per_sample: float = 1.0
    """As expected; the same on all ranks."""
    observes: bool = False
    """Whether the count is what the function's call of torch's cross-entropy divides by."""
    terms: Terms = field(default_factory=Terms, compare=False, repr=False)
    """The other entries of the dicts that the function has returned to `weighted`."""
    mistake: str | None = field(default=None, compare=False)
    """The explanation of a programming error that the function raised in `check_task`."""
    separate_norms: tuple[str, ...] = field(default=(), compare=False)
    """The names of the batch norm layers that the function calls on parts of a batch."""
    problem: str | None = field(default=None, compare=False)
    """Why the weighted parts of a batch do not give its loss or its metrics, if they do not."""

    @property
    def counts_samples(self) -> bool:
        """Whether the count is always the number of samples."""
        return self.labels is None and self.returns_count is False and not self.observes

    def count(self, data: Any) -> int | None:
        """Return a batch's number of valid targets if it can be counted from the labels, else None."""
        return self.labels.count(data) if self.labels and not self.returns_count else None

    def mean(self, model: Any, data: Any, samples: int = 1) -> tuple[Tensor, float]:
        """Return a batch's mean loss and its count, which is `samples` unless the targets are counted.

        For a count of 0 the loss and its gradients are 0.
        """
        return self._mean_count_and_output(model, data, samples)[:2]

    def _mean_count_and_output(self, model: Any, data: Any, samples: int) -> tuple[Tensor, float, Any]:
        """As `mean`, and also return the loss function's own result."""
        count = self.count(data)  # first, as the function may take the labels out of the batch
        returned, loss_call = self.observe(self.function, model, data)
        mean, actual_count = self.unpack(returned, samples if count is None else count, loss_call)
        if not actual_count and getattr(mean, "grad_fn", None) is None and isinstance(model, nn.Module):
            # The function has returned a constant instead of 0 / 0, but other ranks wait for this backward pass.
            mean = sum(
                (parameter.sum() for parameter in model.parameters() if parameter.requires_grad), torch.zeros(())
            )
        if not isinstance(mean, Tensor) or mean.numel() != 1:
            got = f"a tensor of shape {tuple(mean.shape)}" if isinstance(mean, Tensor) else type(mean).__name__
            raise TypeError(f"loss() must return a scalar tensor or (sum, count), got {got}")
        return mean if actual_count else _zero_with_graph(mean, serves_others=samples > 0), actual_count, returned

    def observe(self, function: Callable[..., Any], *arguments: Any) -> tuple[Any, Mean | None]:
        """Call a function. Return its result, and its first cross-entropy call if this loss is counted by that."""
        if not self.observes:
            return function(*arguments), None
        with (calls := CrossEntropies()):
            return function(*arguments), calls.means[0] if calls.means else None

    def unpack(self, returned: Any, count: float, loss_call: Mean | None = None) -> tuple[Any, float]:
        """Return the mean and the count of a loss function's result. `count` is the fallback if it has none."""
        returned = extract_loss(returned)
        if not is_value_and_count(returned):
            if self.observes:  # without the call, it has skipped a batch without targets or taken another branch
                count = loss_call.divisor if loss_call else count * self.targets_per_sample * bool(returned != 0)
                count = round(count / COUNT_STEP) * COUNT_STEP
            return returned, float(count)
        value = returned[0]
        count = _count_as_float(returned[1])
        if not 0 <= count < float("inf"):
            raise ValueError(f"the count in (sum, count) must be finite and not negative, got {count}")
        return value / count if self.returns_sum and count else value, round(count / COUNT_STEP) * COUNT_STEP

    def weighted(self, model: Any, micro: MicroBatch, global_samples: int) -> tuple[Tensor, float]:
        """Return a micro-batch's weighted loss and its count. A filler (no samples) gives 0 and changes no buffer."""
        with ExitStack() as filler_context:
            if not micro.samples:
                filler_context.enter_context(preserved_buffers(model))
                if isinstance(model, nn.Module):
                    filler_context.enter_context(without_own_samples(model))
            # A filler is used again, so the function must not take anything out of it.
            data = dict(micro.data) if not micro.samples and type(micro.data) is dict else micro.data
            mean, count, returned = self._mean_count_and_output(model, data, micro.samples)
        if not micro.samples:
            return _zero_with_graph(mean, serves_others=False) if count else mean, 0.0
        self.terms.note(returned, count)
        return mean * (count / (global_samples * self.targets_per_sample)), count

    def correction(self, global_samples: int, global_count: float) -> float:
        """Return the factor that turns the sum of `weighted` losses, or of their gradients, into the batch's mean."""
        return global_samples * self.targets_per_sample / global_count if global_count else 1.0


def _count_as_float(count: Any) -> float:
    """Return the count of a (sum, count) pair. Raise TypeError unless it is one number without a gradient."""
    if isinstance(count, Tensor) and (count.numel() != 1 or count.requires_grad):
        got = "a tensor that requires a gradient" if count.numel() == 1 else f"shape {tuple(count.shape)}"
    elif hasattr(count, "__float__"):
        return float(count)
    else:
        got = f"a {type(count).__name__}"
    raise TypeError(
        f"the count in (sum, count) must be one number, got {got}. "
        "Return the loss alone, with all its terms added up, and other values from measure()"
    )


def shallow_copy(data: Any) -> Any:
    """Return a batch from which a task's function may remove keys."""
    return copy(data) if isinstance(data, Mapping) else data


def with_gradients_if_needed(function: Callable[[Any, Any], Any], model: Any, data: Any) -> Any:
    """Call a task's function, again with autograd if it takes gradients itself, as a gradient penalty does."""
    try:
        return function(model, shallow_copy(data))
    except RuntimeError as error:
        if not re.search("requires?[ _]grad", str(error)):  # autograd.grad, register_hook and retain_grad
            raise
    with torch.enable_grad():
        return function(model, shallow_copy(data))


def extract_loss(returned: Any) -> Any:
    """Return the `loss` of a dict or a model's output, and anything else as it is."""
    if isinstance(returned, Mapping):
        return returned.get("loss", returned)
    return returned if isinstance(returned, tuple) else getattr(returned, "loss", returned)


def is_value_and_count(returned: Any) -> bool:
    """Whether a loss or a metric is a pair of a value and a count."""
    return isinstance(returned, tuple | list) and len(returned) == 2


def _zero_with_graph(loss: Tensor, *, serves_others: bool) -> Tensor:
    """Return 0 with the loss's graph, so that backward reaches the same hooks, and gives zeros even from 0 / 0.

    With `serves_others`, the gradients that other ranks' losses send through a synchronised batch norm are kept.
    """
    nodes = _nodes_behind([loss.grad_fn])
    if serves_others:
        nodes -= _nodes_behind(filter(is_collective_node, nodes))
    for node in nodes:
        node.register_hook(
            lambda inputs, _: tuple(None if gradient is None else torch.zeros_like(gradient) for gradient in inputs)
        )
    return torch.nan_to_num(loss) * 0


def _nodes_behind(roots: Iterable[Any]) -> set[Any]:
    """Return these nodes of a graph, and those that backward reaches from them."""
    seen: set[Any] = set()
    nodes = [*roots]
    while nodes:
        node = nodes.pop()
        # A leaf's node has no successor, and outlives this graph.
        if node is not None and node not in seen and node.next_functions:
            seen.add(node)
            nodes += [next_node for next_node, _ in node.next_functions]
    return seen


@contextmanager
def preserved_buffers(model: Any) -> Iterator[None]:
    """Restore the model's buffers on exit, whether they were changed in place or replaced."""
    modules = model.modules() if isinstance(model, nn.Module) else ()
    saved = [
        (module, name, buffer, buffer.detach().clone())
        for module in modules
        for name, buffer in module.named_buffers(recurse=False)
        if not nn.parameter.is_lazy(buffer)
    ]
    try:
        yield
    finally:
        for module, name, buffer, values in saved:
            if getattr(module, name) is not buffer:
                setattr(module, name, buffer)
            if buffer.shape != values.shape:
                buffer.data = values
            elif 0 not in buffer.stride():  # an expanded tensor cannot be written to
                buffer.data.copy_(values)  # through .data, as backward would refuse a saved tensor that has changed
