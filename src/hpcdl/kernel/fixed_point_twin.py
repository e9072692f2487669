"""Sums in fixed point of two 32-bit words, in NumPy. fixed_point.c gives the same bits in one pass over memory.

A float32 near 1.5 * 2**23 * u has no room for fractions of u. So adding that constant to x leaves the multiple of u
next to x in the low bits, and those can be added as integers, in any order. That is the high word. The rounding error
is a float32 too, and the same trick with a smaller u makes the low word of it.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

AT_ONCE = 1 << 15
"""Elements that are processed at once, so that they stay in the cache from one operation to the next."""


def add_fixed(
    values: NDArray[np.float32],
    high: NDArray[np.int32],
    low: NDArray[np.int32],
    coarse: float,
    fine: float,
    first: bool,
) -> float:
    """Add the values, rounded with these two constants, to the words, or if `first` store them there.

    Return their largest magnitude, which is NaN if one of them is.
    """
    scratch = np.empty(min(AT_ONCE, len(values)), np.float32)
    ends = list[Any]()
    for start in range(0, len(values), AT_ONCE):
        chunk, upper, lower = (each[start : start + AT_ONCE] for each in (values, high, low))
        work = scratch[: len(chunk)]
        rounded = np.add(chunk, np.float32(coarse), upper.view(np.float32) if first else work)
        if not first:
            np.add(upper, work.view(np.int32), upper)
        with np.errstate(invalid="ignore"):
            np.subtract(rounded, np.float32(coarse + fine), work)
            np.subtract(chunk, work, lower.view(np.float32) if first else work)
        if not first:
            np.add(lower, work.view(np.int32), lower)
        ends += np.maximum.reduce(chunk), -np.minimum.reduce(chunk)
    return float(np.maximum.reduce(ends)) if ends else 0.0


def fixed_to_floats(words: tuple[NDArray[np.int32], ...], excess: tuple[int, int], ratio: float, scale: float) -> None:
    """Add several sums, given as high and low words in turn, and write the float32 result over all the high words.

    `excess` is subtracted from the two totals, and the result is `(high + low * ratio) * scale`.
    """
    for start in range(0, len(words[0]), AT_ONCE):
        some = [each[start : start + AT_ONCE] for each in words]
        totals = [some[word] - np.int32(excess[word]) for word in (0, 1)]
        for number, each in enumerate(some[2:]):
            totals[number % 2] += each
        high, low = (each.astype(np.float32) for each in totals)
        low *= np.float32(ratio)
        high += low
        high *= np.float32(scale)
        for each in some[::2]:
            each.view(np.float32)[:] = high
