"""Joins what a task's `predict` returns for each test batch into the outputs of the whole test set.

`parts` is one value of each batch, and `samples` the size of each. Ragged arrays differ in shape between batches.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from dataclasses import fields, is_dataclass
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn.utils.rnn import PackedSequence, unpack_sequence

from hpcdl.train.task.labels import IGNORE_INDEX

ARRAYS = (Tensor, np.ndarray)
PADDING_CANDIDATES = 16
"""How many of the values that end rows are tried as the padding value."""


def on_host(output: Any) -> Any:
    """Return predictions as they are sent to other ranks: on the host, and without the storage that a view keeps."""
    if isinstance(output, PackedSequence):
        return on_host(unpack_sequence(output))
    if isinstance(output, Tensor):
        if output.is_nested:
            return on_host([*output.unbind()])
        output = output.detach().cpu()
        return output.float() if output.dtype in (torch.bfloat16, torch.float16) else output.clone()
    if isinstance(output, np.ndarray):
        return output.copy()
    members = members_of(output)
    if members is None:
        return output
    return _rebuild_container(output, {key: on_host(member) for key, member in members.items()})


def join_predictions(outputs: Sequence[tuple[Any, ...]], samples: Sequence[int]) -> tuple[Any, ...]:
    """Return the arguments of `metrics`, given those of each batch and its number of samples.

    Dicts, tuples and dataclasses are joined field by field, arrays along their first dimension, and lists item by item.
    Arrays whose other dimensions differ between batches are padded, if something can mark the padding. If nothing can,
    they become lists with an array for each sample. Raise ValueError if the batches have different structures.
    """
    if len(lengths := {len(output) for output in outputs}) > 1:
        raise ValueError(f"predict() must return equally many values for all batches, got {sorted(lengths)}")
    ragged: list[_Ragged] = []
    builders = [_make_joiner(parts, samples, ragged) for parts in zip(*outputs, strict=True)]
    padding = _choose_padding(ragged)
    return tuple(build(padding) for build in builders)


# ---- containers ------------------------------------------------------------------------------------------------------


def members_of(value: Any) -> dict[Any, Any] | None:
    """Return a container's members by key, position or attribute; None for anything else."""
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    if is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    return dict(vars(value)) if isinstance(value, SimpleNamespace) else None


def _rebuild_container(template: Any, members: dict[Any, Any]) -> Any:
    """Return a container of the same kind with these members."""
    if isinstance(template, list | tuple):
        values = [*members.values()]
        return type(template)(*values) if hasattr(template, "_fields") else type(template)(values)
    if isinstance(template, Mapping) and not hasattr(template, "__setitem__"):
        return members
    result = copy(template)
    for key, value in members.items():
        if isinstance(template, Mapping):
            result[key] = value
        else:
            object.__setattr__(result, key, value)  # it may be frozen
    return result


def _has_fields(parts: Sequence[Any], samples: Sequence[int]) -> bool:
    """Whether lists or tuples hold the fields of a batch, such as each layer's output, rather than its samples."""
    if hasattr(parts[0], "_fields"):
        return True
    if len({len(part) for part in parts}) > 1:
        return False
    pairs = [*zip(parts, samples, strict=True)]
    is_batched = all(_is_batch(item, count) for part, count in pairs for item in part)
    is_by_sample = all(len(part) == count for part, count in pairs)
    if isinstance(parts[0], list):
        return is_batched and not is_by_sample and len(parts[0]) > 1
    return is_batched or (not is_by_sample and any(getattr(item, "ndim", 0) for item in parts[0]))


def _is_batch(value: Any, samples: int) -> bool:
    """Whether a value, or each of its members, has one row for each sample."""
    if isinstance(value, ARRAYS):
        return value.shape[:1] == (samples,)
    members = members_of(value)
    if isinstance(value, list | tuple) and len(value) == samples:
        return True
    return bool(members and all(_is_batch(member, samples) for member in members.values()))


def _make_joiner(
    parts: Sequence[Any], samples: Sequence[int], ragged: list[_Ragged]
) -> Callable[[_Padding | None], Any]:
    """Return a function of the padding that joins the parts. The padding is known once `ragged` is complete."""
    first = parts[0]
    if all(part is None for part in parts):
        return lambda _: None
    if all(isinstance(part, Tensor) for part in parts) or all(isinstance(part, np.ndarray) for part in parts):
        arrays = _with_batch_dimension(parts, samples)
        if len({array.shape[1:] for array in arrays}) == 1:
            return lambda _: _concatenate(arrays)
        ragged.append(ragged_arrays := _Ragged(arrays))
        return ragged_arrays.joined
    part_members = [members for members in map(members_of, parts) if members is not None]
    if len(part_members) == len(parts) and (not isinstance(first, list | tuple) or _has_fields(parts, samples)):
        if other := next((members for members in part_members if members.keys() != part_members[0].keys()), None):
            raise ValueError(
                f"predict() must return the same keys for all batches, got {[*part_members[0]]} and {[*other]}"
            )
        builders = {
            key: _make_joiner([members[key] for members in part_members], samples, ragged) for key in part_members[0]
        }
        return lambda padding: _rebuild_container(first, {key: build(padding) for key, build in builders.items()})
    return lambda _: _concatenate_items(parts)


def _concatenate_items(parts: Sequence[Any]) -> list[Any]:
    """Return the items of all parts in one list. A part that is no sequence is one item."""
    return [item for part in parts for item in (part if _is_sequence_like(part) else [part])]


def _is_sequence_like(part: Any) -> bool:
    return isinstance(part, Iterable) and not isinstance(part, str | bytes | Mapping) and getattr(part, "ndim", 1) > 0


# ---- arrays ----------------------------------------------------------------------------------------------------------


def _with_batch_dimension(parts: Sequence[Any], samples: Sequence[int]) -> list[Any]:
    """Add a batch dimension to scalars, and to a batch of one sample that has lost it by `squeeze()`."""
    max_ndim = max(part.ndim for part in parts)
    pairs = zip(parts, samples, strict=True)
    batches = []
    for part, count in pairs:
        lacks_dimension = not part.ndim or (count == 1 and part.ndim < max_ndim)
        batches.append(part[None] if lacks_dimension else part)
    return batches


def _concatenate(arrays: Sequence[Any]) -> Any:
    return torch.cat([*arrays]) if isinstance(arrays[0], Tensor) else np.concatenate(arrays)


class _Padding(NamedTuple):
    """How ragged arrays are padded."""

    integer: float
    """For integer arrays that show no padding value of their own."""
    at_start: bool


class _Ragged:
    """The arrays of all batches, which differ in a dimension other than the first."""

    def __init__(self, arrays: list[Any]) -> None:
        """Detect the task's padding: -100, or else a value at the ends of rows, or else at their starts."""
        self.arrays, self.is_paddable = arrays, len({array.ndim for array in arrays}) == 1
        self.value: float | None = None
        """The value with which the task has padded them, if that shows."""
        self.at_start, self.kind = False, "O"
        if self.is_paddable:
            values = [array.to_dense().numpy() if isinstance(array, Tensor) else array for array in arrays]
            self.kind = values[0].dtype.kind
            self.is_paddable = self.kind in "biufc"
        if self.is_paddable:
            axis = next(dim for dim in range(1, values[0].ndim) if len({array.shape[dim] for array in values}) > 1)
            batches = [
                np.moveaxis(array, axis, 1).reshape(len(array), array.shape[axis], -1) for array in values if array.size
            ]
            if any((batch == IGNORE_INDEX).any() for batch in batches if self.kind in "if"):
                self.value = IGNORE_INDEX
            elif (value := _trailing_padding_value(batches)) is not None:
                self.value = value
            else:
                self.value = _trailing_padding_value([batch[:, ::-1] for batch in batches])
                self.at_start = self.value is not None

    def joined(self, padding: _Padding | None) -> Any:
        """Return one padded array, or else a list of the samples."""
        if padding is None or not self.is_paddable:
            return [sample for array in self.arrays for sample in array]
        value = (padding.integer if self.kind == "i" else 0) if self.value is None else self.value
        first = self.arrays[0]
        widths = [*map(max, zip(*(array.shape[1:] for array in self.arrays), strict=True))]
        shape = (sum(map(len, self.arrays)), *widths)
        start = 0
        padded = (
            torch.full(shape, value, dtype=first.dtype)
            if isinstance(first, Tensor)
            else np.full(shape, value, first.dtype)
        )
        for array in self.arrays:
            spans = zip(array.shape[1:], widths, strict=True)
            slices = [slice(width - size, width) if padding.at_start else slice(size) for size, width in spans]
            index = (slice(start, start + len(array)), *slices)
            padded[index] = array.to_dense() if isinstance(array, Tensor) else array
            start += len(array)
        return padded


def _trailing_padding_value(batches: list[Any]) -> float | None:
    """Return the value that pads the ends of rows, or None.

    It occurs nowhere else, and each batch has a row without it. The batches have the shape (rows, positions, values at
    a position).
    """
    if not batches:
        return None
    # Each candidate is counted once for a batch in which a row ends with it.
    values, counts = np.unique(np.concatenate([np.unique(batch[:, -1, 0]) for batch in batches]), return_counts=True)
    most_frequent = np.argsort(-counts, kind="stable")[:PADDING_CANDIDATES]
    for value, count in zip(values[most_frequent].tolist(), counts[most_frequent], strict=True):
        masks = [(np.isnan(batch) if value != value else batch == value).all(2) for batch in batches]
        is_at_end = all((mask[:, 1:] >= mask[:, :-1]).all() and not mask[:, -1].all() for mask in masks)
        # A rare class may come last by chance.
        is_frequent = count > 1 and 2 * count >= len(batches)
        if is_at_end and (value in (0, -1) or value != value or is_frequent):
            return value  # type: ignore[no-any-return]
    return None


def _choose_padding(ragged: Sequence[_Ragged]) -> _Padding | None:
    """Return how to pad; None if there are only floats, in which padding could be mistaken for values."""
    padded = [arrays for arrays in ragged if arrays.value is not None]
    if not padded and not any(arrays.kind in "bi" for arrays in ragged):
        return None
    integers = [arrays.value for arrays in padded if arrays.kind == "i" and arrays.value is not None]
    integer = IGNORE_INDEX if IGNORE_INDEX in integers or not integers else integers[-1]
    sides = {arrays.at_start for arrays in padded if arrays.value != IGNORE_INDEX}
    return _Padding(integer, sides == {True})
