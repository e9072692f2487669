"""Find the arrays of a list that share memory, on the host or on a GPU. No memory is read."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import lru_cache
from types import SimpleNamespace
from typing import Any

import numpy as np
import numpy.typing as npt

from hpcdl.arrays.host import Layout

MAX_WORK = 100_000
"""The candidate solutions that NumPy may try for one pair of arrays."""


def overlaps(layouts: Mapping[int, Layout]) -> dict[int, int]:
    """Map the number of each array that shares a byte with one of a lower number to such a number.

    Interleaved views, such as the columns of a matrix, share none. A pair that is too hard to decide counts as sharing.
    """
    found: dict[int, int] = {}
    for numbers in _clusters(layouts):
        if len(numbers) > 1:
            found |= _compare_pairs(tuple((number, layouts[number]) for number in sorted(numbers)))
    return found


def _clusters(layouts: Mapping[int, Layout]) -> Iterator[list[int]]:
    """Split the arrays that are not empty into groups whose ranges of addresses lie apart."""
    numbers: list[int] = []
    end = 0
    for (low, high), number in sorted((layout.bounds(), number) for number, layout in layouts.items() if layout.size):
        if low >= end:
            yield numbers
            numbers = []
        numbers.append(number)
        end = max(end, high)
    yield numbers


@lru_cache(maxsize=16)  # a loop passes the same views again, and the pairs of a thousand columns take long
def _compare_pairs(cluster: tuple[tuple[int, Layout], ...]) -> dict[int, int]:
    """Return `overlaps` of numbered arrays in ascending order, by comparing each with all before it."""
    found = {}
    earlier: dict[int, npt.NDArray[Any]] = {}
    for number, layout in cluster:
        view = _view_of(layout)
        for other_number, other_view in earlier.items():
            if share_a_byte(view, other_view):
                found[number] = other_number
                break
        earlier[number] = view
    return found


def _view_of(layout: Layout) -> npt.NDArray[Any]:
    """Return a NumPy array with these addresses. It must not be read, as they may be a GPU's."""
    interface = {
        "version": 3,
        "shape": layout.shape,
        "strides": layout.strides,
        "typestr": f"|V{layout.itemsize}",
        "data": (layout.address or 1, True),  # NumPy refuses 0, the address of a tensor that only wraps others
    }
    return np.asarray(SimpleNamespace(__array_interface__=interface))


def share_a_byte(first: npt.NDArray[Any], second: npt.NDArray[Any]) -> bool:
    """Return whether two NumPy arrays have a byte in common. In doubt, return True."""
    try:
        return np.shares_memory(first, second, max_work=MAX_WORK)
    except np.exceptions.TooHardError:
        return True
