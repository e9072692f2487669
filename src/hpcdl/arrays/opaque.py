"""Types that the collectives cannot reduce but can move as bytes: records, strings, dates, 8-bit floats."""

from __future__ import annotations

from functools import lru_cache
from typing import Any, NamedTuple
from zlib import crc32

import numpy as np

from hpcdl.errors import UnsupportedArrayError

NAME_LENGTH = 80
"""A longer name is cut and gets a checksum, so that a rank's line in the table of a mismatch has room for it."""


class Opaque(NamedTuple):
    """Such a type. Equal names mean equal layouts."""

    name: str
    itemsize: int

    def __str__(self) -> str:
        return self.name


def opaque(dtype: np.dtype[Any]) -> Opaque:
    """Return what stands for a NumPy type. Raise UnsupportedArrayError if its bytes mean nothing to another rank."""
    if dtype.hasobject:
        raise UnsupportedArrayError(
            f"an array of type {dtype} holds references to objects, which only mpi4py's lower-case calls can send"
        )
    if not dtype.itemsize:
        raise UnsupportedArrayError(f"an array of type {dtype}, whose elements have no bytes")
    name = _layout(dtype)
    if len(name) > NAME_LENGTH:
        name = f"{name[: NAME_LENGTH - 13]}... #{crc32(name.encode()):08x}"
    return Opaque(name, dtype.itemsize)


def _layout(dtype: np.dtype[Any]) -> str:
    """NumPy's own text differs between equal types, by how they were made."""
    if dtype.subdtype is not None:
        return f"{_layout(dtype.subdtype[0])}{list(dtype.shape)}"
    if dtype.names is None or dtype.fields is None:
        return f"NumPy's {dtype}" if dtype.kind == "V" else str(dtype)
    fields = (f"{name} {_layout(dtype[name])} at {dtype.fields[name][1]}" for name in dtype.names)
    return f"{dtype.itemsize}-byte records ({', '.join(fields)})"


@lru_cache(maxsize=256)
def has_gaps(dtype: np.dtype[Any]) -> bool:
    """Return whether an element has bytes outside its fields. In the view `x[["a", "c"]]` they hold other data."""
    dtype = dtype.base
    if dtype.names is None or dtype.fields is None:
        return False
    end = 0
    for field, offset, *_ in sorted((dtype.fields[name] for name in dtype.names), key=lambda each: each[1]):
        if offset > end or has_gaps(field):
            return True
        end = max(end, offset + field.itemsize)
    return end < dtype.itemsize
