"""Where a batch holds its labels, and how many of them are valid targets."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

IGNORE_INDEX = -100
"""The label that torch's cross-entropy and Transformers' models skip."""
LABEL_KEYS = ("shift_labels", "labels")


@dataclass(frozen=True)
class Labels:
    """A field of the batches that holds labels."""

    key: str | int | None
    """None if the batch is that tensor."""
    shifted: bool = False
    """Whether each sequence's first label is no target, as in a causal language model."""

    def extract(self, batch: Any) -> Tensor | None:
        """Return the targets; None if the batch has no such field."""
        labels = _integer_fields(batch).get(self.key)
        return labels[..., 1:] if self.shifted and labels is not None else labels

    def count(self, batch: Any) -> int | None:
        """Return the number of valid targets; None if the batch has no such field."""
        labels = self.extract(batch)
        return None if labels is None else int((labels != IGNORE_INDEX).sum())


@dataclass(frozen=True)
class Rows(Labels):
    """Counts the samples that a collator has left in a batch, as it may drop damaged ones."""

    key: None = None

    def count(self, batch: Any) -> int | None:
        """Return the first dimension of the batch's tensors; None unless they all have the same."""
        lengths = {len(tensor) for tensor in tensor_fields(batch).values()}
        return lengths.pop() if len(lengths) == 1 else None


def usual_labels(batch: Any, model: Any) -> Labels | None:
    """Return where convention puts the labels: under "labels" in a dict, and second in a tuple."""
    fields = _integer_fields(batch)
    key = next((key for key in (*LABEL_KEYS, 1) if key in fields), None)
    return None if key is None else Labels(key, key == "labels" and fields[key].ndim > 1 and is_causal(model))


def possible_labels(batches: list[Any], model: Any) -> list[Labels]:
    """Return the fields that may hold the labels, the likeliest first."""
    usual = usual_labels(batches[0], model)
    candidates = [usual] if usual else []
    for batch in batches:
        for key, values in _integer_fields(batch).items():
            if (usual and key == usual.key) or bool((values == IGNORE_INDEX).any()):
                candidates += [Labels(key), Labels(key, shifted=True)] if values.ndim > 1 else [Labels(key)]
    return [*dict.fromkeys(candidates)]


def is_causal(model: Any) -> bool:
    """Whether the model is or wraps a causal language model of Transformers, which shifts its labels by one."""
    if isinstance(model, nn.Module):
        for module in model.modules():
            if any(kind.__name__.endswith(("ForCausalLM", "LMHeadModel")) for kind in type(module).__mro__):
                return not getattr(getattr(module, "config", None), "is_encoder_decoder", False)
    return False


def tensor_fields(batch: Any) -> dict[Any, Tensor]:
    """Return a batch's tensors of at least one dimension by key or position."""
    if isinstance(batch, Mapping):
        items = [*batch.items()]
    elif isinstance(batch, list | tuple):
        items = [*enumerate(batch)]
    else:
        items = [(None, batch), *getattr(batch, "__dict__", {}).items()]
    return {key: value for key, value in items if isinstance(value, Tensor) and value.ndim}


def _integer_fields(batch: Any) -> dict[Any, Tensor]:
    """Return a batch's signed integer tensors by key or position."""
    tensors = {key: value for key, value in tensor_fields(batch).items() if value.dtype.is_signed}
    return {key: value for key, value in tensors.items() if not value.is_floating_point() and not value.is_complex()}
