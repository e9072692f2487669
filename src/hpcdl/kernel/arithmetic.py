"""The kernel's arithmetic in NumPy, with the bits of the C kernel."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

type Numbers = npt.NDArray[Any]

UFUNCS = {
    "sum": "add",
    "mean": "add",
    "prod": "multiply",
    "min": "minimum",
    "max": "maximum",
    "band": "bitwise_and",
    "bor": "bitwise_or",
    "bxor": "bitwise_xor",
    "land": "logical_and",
    "lor": "logical_or",
    "lxor": "logical_xor",
}
"""What NumPy, CuPy and torch call each reduction."""

TILE = 1 << 16
"""16-bit floats take several passes, over this many elements at a time so that they stay in the cache."""


def stored_as(dtype: str) -> np.dtype[Any]:
    """Return the NumPy type that holds such elements; NumPy has no bfloat16."""
    return np.dtype("uint16" if dtype == "bfloat16" else dtype)


def reduce(target: Numbers, sources: Sequence[Numbers], dtype: str, op: str, divisor: int) -> None:
    """Execute a `Move` on flat arrays that are not empty."""
    with np.errstate(all="ignore"):  # a warning on the one rank that adds would put the ranks out of step
        if dtype in ("float16", "bfloat16"):
            for lo in range(0, len(target), TILE):
                terms = [_widened(source[lo : lo + TILE]) for source in sources]
                total = terms[0] if sources[0].itemsize == 2 else np.empty_like(terms[0])
                _fold(total, terms, op, divisor)
                _round(target[lo : lo + TILE], total)
        elif target.dtype.kind == "c":
            real = target.real.dtype
            terms = [source.view(real) for source in sources]
            _fold(target.view(real), terms, "complex" if op == "prod" else op, 1)
            if divisor != 1:  # by the reciprocal, as NumPy divides complex numbers
                np.multiply(target.view(real), real.type(1 / divisor), out=target.view(real))
        else:
            _fold(target, sources, op, divisor)


def _fold(target: Numbers, sources: Sequence[Numbers], op: str, divisor: int) -> None:
    floats = target.dtype.kind == "f"
    combine: Any = _FOR_FLOATS[op] if floats else getattr(np, UFUNCS[op])
    total = sources[0]
    if len(sources) > 2:
        partial = np.empty_like(target)  # the target may be a later source
        for source in sources[1:-1]:
            combine(total, source, out=partial)
            total = partial
    if len(sources) > 1:
        combine(total, sources[-1], out=target)
    else:
        target[:] = total
    if divisor != 1:
        np.divide(target, divisor, out=target)
    # Which NaN an instruction passes on depends on the processor and the compiler. argmax finds one fastest.
    if floats and (largest := target[target.argmax()]) != largest:
        target[np.isnan(target)] = np.nan


def _minimum(a: Numbers, b: Numbers, out: Numbers) -> None:
    out[:] = np.where(a == b, b, np.minimum(a, b))


def _maximum(a: Numbers, b: Numbers, out: Numbers) -> None:
    out[:] = np.where(a == b, b, np.maximum(a, b))


def _complex_product(a: Numbers, b: Numbers, out: Numbers) -> None:
    """NumPy's own fuses multiplications and additions on some processors."""
    out[::2], out[1::2] = a[::2] * b[::2] - a[1::2] * b[1::2], a[::2] * b[1::2] + a[1::2] * b[::2]


_FOR_FLOATS = {"sum": np.add, "prod": np.multiply, "min": _minimum, "max": _maximum, "complex": _complex_product}


def _widened(x: Numbers) -> Numbers:
    if x.dtype.kind == "f":
        return x.astype(np.float32, copy=False)
    bits: Numbers = np.left_shift(x, 16, dtype=np.uint32)
    return bits.view(np.float32)


def _round(target: Numbers, total: Numbers) -> None:
    """Round to nearest, ties to even."""
    if target.dtype.kind == "f":
        target[:] = total
        return
    bits = total.view(np.uint32)
    odd = bits >> 16
    odd &= 1
    bits += odd
    bits += 0x7FFF
    bits >>= 16
    target[:] = bits
