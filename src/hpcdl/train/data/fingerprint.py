"""Checksums by which a checkpoint recognises its data, and the ranks compare theirs."""

from __future__ import annotations

import math
import os
import zlib
from collections import UserDict
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from torch import Tensor, strided
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from hpcdl.data import Stored
from hpcdl.torch.objects import as_bytes

HEAD_BYTES = 1 << 20
"""How much of a data file is read for its checksum."""
DEPTH = 12
"""How deep into a batch `digest` looks."""
CHUNK_BYTES = 1 << 20
"""How much of a tensor is copied at a time for its checksum."""
VALUE_BYTES = 2048
"""A checksum of any value, however small, takes about as long as one of this many bytes."""


class _Opaque(Exception):
    """The samples are made by code, which may give others each time or have side effects."""


def fingerprint(samples: Any, max_bytes: float = math.inf) -> str | None:
    """Return a checksum of samples that lie in memory as tensors, arrays or lists.

    Return None for any other Dataset, and for more than `max_bytes`.
    """
    checksum = total_bytes = 0
    try:
        for chunk in _checksum_input(samples):
            total_bytes += max(len(chunk), VALUE_BYTES)
            if total_bytes > max_bytes:
                return None
            checksum = zlib.crc32(chunk, checksum)
    except _Opaque:
        return None
    return f"{checksum:08x}"


def digest(batch: Any) -> str:
    """Return a checksum of all readable values in a batch, also inside objects of the task's own classes."""
    return str(fingerprint([*_leaf_values(batch, DEPTH)]))


def field_digests(batch: Any) -> dict[str, str]:
    """Return a `digest` of each field of a batch, by its key, position or attribute's name."""
    if isinstance(batch, Mapping):
        fields = batch
    elif isinstance(batch, list | tuple):
        fields = dict(enumerate(batch))
    elif isinstance(batch, Tensor) or not hasattr(batch, "__dict__"):
        fields = {0: batch}
    else:
        fields = vars(batch)
    return {str(name): digest(value) for name, value in fields.items()}


def _leaf_values(value: Any, depth: int) -> Iterator[Any]:
    """Yield the tensors, arrays, strings and numbers inside a value, down to `depth` levels."""
    if isinstance(value, Tensor):
        yield (value if value.layout == strided else value.to_dense()).as_subclass(Tensor)
    elif isinstance(value, np.ndarray):
        yield from _leaf_values(value.tolist(), depth) if value.dtype.hasobject else [np.asarray(value)]
    elif isinstance(value, str | os.PathLike):
        yield os.path.basename(value) if os.path.isabs(value) else str(value)  # nodes may keep files in other folders
    elif isinstance(value, int | float | bytes | np.generic):
        yield repr(value).encode()
    elif depth and not callable(value):
        attributes = value if isinstance(value, Mapping) else getattr(value, "__dict__", None)
        slots = [getattr(value, name, None) for name in getattr(value, "__slots__", ())]
        members = value if isinstance(value, list | tuple) else attributes.values() if attributes else slots
        for member in members:
            yield from _leaf_values(member, depth - 1)


def source_of(data: Any) -> str | None:
    """Return an id of --data that survives a move: a file's checksum, a data set's name, or None for a folder."""
    if data is None or os.path.isdir(str(data)):
        return None
    if not os.path.isfile(str(data)):
        return str(data)
    with open(str(data), "rb") as file:
        return f"{zlib.crc32(file.read(HEAD_BYTES)):08x}/{os.path.getsize(str(data))}"


def row_chunks(values: Any, max_bytes: int) -> Iterator[Any]:
    """Yield views of at most `max_bytes` that cover a tensor or an array in C order, a few rows at a time."""
    if not values.ndim or values.nbytes <= max_bytes:
        yield values
        return
    rows = max_bytes * len(values) // values.nbytes
    for start in range(0, len(values), rows or 1):
        yield from row_chunks(values[start : start + rows] if rows else values[start], max_bytes)


def byte_chunks(values: Any) -> Iterator[bytes]:
    """Yield the bytes of a tensor or an array in C order, a few rows at a time."""
    for chunk in row_chunks(values, CHUNK_BYTES):
        yield as_bytes(chunk).cpu().numpy().tobytes() if isinstance(chunk, Tensor) else chunk.tobytes()


def _checksum_input(value: Any) -> Iterator[Any]:
    """Yield the bytes that identify in-memory data. Raise `_Opaque` for any other object."""
    if isinstance(value, np.generic):
        value = value.item()
    if type(value) is Tensor and value.layout == strided:
        yield repr((*value.shape,)).encode()
        yield from byte_chunks(value)
    elif type(value) is np.ndarray and not value.dtype.hasobject:
        yield repr(value.shape).encode()
        yield from byte_chunks(value)
    elif value is None or isinstance(value, int | float | bytes):
        yield f"{value!r},".encode()
    elif isinstance(value, str) and not os.path.isabs(value):  # the files that samples name may move
        yield value.encode("utf-8", "surrogatepass") + b"\0"
    elif type(value) in (list, range) or isinstance(value, tuple | Stored):
        for item in value:
            yield from _checksum_input(item)
    elif type(value) is dict or isinstance(value, UserDict):
        yield from _checksum_input([*value.values()])
    elif type(value) is TensorDataset:
        yield from _checksum_input(value.tensors)
    elif type(value) is Subset:
        yield from _checksum_input((value.dataset, value.indices))
    elif type(value) is ConcatDataset:
        yield from _checksum_input(value.datasets)
    else:
        raise _Opaque
