"""Probes of random data, such as CutMix's, whose parts do not hold the values of their batch.

The loss of such a batch can be compared only with the losses of its own slices.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from hpcdl.train.data.batches import Probe
from hpcdl.train.data.fingerprint import digest


class _Field(NamedTuple):
    """A tensor, an array, a float or a list of samples in a batch, and the same field of each of the batch's parts."""

    value: Any
    parts: Sequence[Any]
    slices: list[Any] | None
    """The samples of each part, taken from `value`; None if no dimension counts samples."""


def is_random(probe: Probe) -> bool:
    """Return whether the parts hold other values than their samples have in the batch, apart from padding."""
    try:
        return any(map(_differs, _probe_fields(probe)))
    except AttributeError, LookupError, TypeError, ValueError:  # even the structure differs
        return True
    except RuntimeError:  # sparse and nested tensors cannot be sliced
        return False


def with_slices(probe: Probe) -> Probe:
    """Return the probe with slices of its batch as the parts. Raise ValueError if the batch cannot be sliced."""
    fields = [*_probe_fields(probe)]
    for field in fields:
        if field.slices is None and any(np.shape(part) != np.shape(field.value) for part in field.parts):
            raise ValueError(f"no dimension of a field of shape {np.shape(field.value)} counts the samples")
    parts = []
    for number, (samples, _) in enumerate(probe.parts):
        # deepcopy takes what its memo holds for an object, and so rebuilds any container around the slices.
        replacements = {id(field.value): field.slices[number] for field in fields if field.slices}
        parts.append((samples, deepcopy(probe.full_batch[1], replacements)))
    return Probe(probe.full_batch, parts)


def _probe_fields(probe: Probe) -> Iterator[_Field]:
    if probe.parts:
        sizes, parts = zip(*probe.parts, strict=True)
        yield from _fields(probe.full_batch[1], parts, sizes)


def _fields(value: Any, parts: Sequence[Any], sizes: tuple[int, ...]) -> Iterator[_Field]:
    """Yield the fields of a batch, whose `parts` have `sizes` samples."""
    spans = [slice(*bounds) for bounds in pairwise(accumulate(sizes, initial=0))]
    if isinstance(value, Tensor | np.ndarray | float):
        lengths = [*zip(*map(np.shape, (value, *parts)), strict=True)]
        if (sum(sizes), *sizes) in lengths:
            leading = [slice(None)] * lengths.index((sum(sizes), *sizes))
            indices = [(*leading, span) for span in spans]
            yield _Field(value, parts, [value[index] for index in indices])  # type: ignore[index]
        else:
            yield _Field(value, parts, None)
    elif isinstance(value, list | tuple):
        if tuple(map(len, parts)) == sizes and len(value) == sum(sizes):
            yield _Field(value, parts, [value[span] for span in spans])
        elif all(len(part) == len(value) for part in parts):
            for member, *members in zip(value, *parts, strict=True):
                yield from _fields(member, members, sizes)
    elif isinstance(value, Mapping):
        for key, member in value.items():
            yield from _fields(member, [part[key] for part in parts], sizes)
    elif hasattr(value, "__dict__") and not callable(value):
        yield from _fields(vars(value), [vars(part) for part in parts], sizes)


def _differs(field: _Field) -> bool:
    if field.slices:
        return not all(map(_contains, field.slices, field.parts))
    if isinstance(field.value, float):
        return any(part != field.value for part in field.parts)
    # Rows of all samples, such as the nodes of graphs. Integers may be indices, which begin anew in each part.
    is_float = "float" in str(field.value.dtype)
    if is_float and field.value.ndim and len(field.value) == sum(map(len, field.parts)):
        length = len(field.parts[0])
        return not all(map(_contains, (field.value[:length], field.value[length:]), field.parts))
    return False


def _contains(padded: Any, part: Any) -> bool:
    """Whether `padded` equals `part`, but for padding at the end or at the start."""
    if isinstance(padded, list | tuple):
        return digest(padded) == digest(part)
    first = padded[tuple(slice(length) for length in part.shape)]
    last = padded[tuple(slice(-length, None) for length in part.shape)]
    return digest(part) in (digest(first), digest(last))
