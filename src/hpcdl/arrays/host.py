"""NumPy arrays, what every library's arrays have in common, and the interface that each library implements."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cache, lru_cache
from itertools import pairwise
from typing import Any, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from hpcdl.arrays.opaque import has_gaps
from hpcdl.errors import UnsupportedArrayError

type Array = Any
"""A NumPy array, a torch tensor, a CuPy array, or an object with the buffer protocol or DLPack."""

type Action = Callable[[], object]

HALVES = ("float16", "bfloat16")
INTEGERS = ("int8", "int16", "int32", "int64", "uint8", "uint16", "uint32", "uint64")
TYPES = (*HALVES, "float32", "float64", *INTEGERS, "bool", "complex64", "complex128")
ITEMSIZES = {name: 2 if name in HALVES else np.dtype(name).itemsize for name in TYPES}
NUMPY_NAMES = {np.dtype(name): name for name in TYPES if name != "bfloat16"}

MOST_PERMUTED_AXES = 7
ORDERS = range(8, 8**MOST_PERMUTED_AXES)
"""The numbers that `Layout.order` gives to other orders than C's."""


class Layout(NamedTuple):
    """The properties of an array that a collective checks before any data moves. Strides count bytes."""

    dtype: str
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    itemsize: int
    address: int
    read_only: bool
    contiguous: bool = False
    """Whether the library knows that the elements follow each other in C order."""

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)

    def bounds(self) -> tuple[int, int]:
        """Return the address of the array's lowest byte, and the address after its highest."""
        if not self.size:
            return self.address, self.address
        last_offsets = [(length - 1) * stride for length, stride in zip(self.shape, self.strides, strict=True)]
        low = sum(offset for offset in last_offsets if offset < 0)
        high = sum(offset for offset in last_offsets if offset > 0)
        return self.address + low, self.address + high + self.itemsize

    def overlaps_itself(self) -> bool:
        """Return whether two elements may share memory, as in a broadcast array. In doubt, return True."""
        return not self.contiguous and _overlaps_itself(self.shape, self.strides, self.itemsize)

    def order(self) -> int:
        """Return the number of the axes' order if the elements fill a block of memory, but not in C order; else 0.

        Its octal digits are the axes that are longer than 1, counted from 1, the fastest first. `order_of` in
        kernel/shortcut.c gives the same numbers.
        """
        return 0 if self.contiguous else _order(self.shape, self.strides, self.itemsize)

    def has_flat_view(self) -> bool:
        """Return whether the elements in C order are evenly spaced, so that `reshape(-1)` need not copy them."""
        axes = [(length, stride) for length, stride in zip(self.shape, self.strides, strict=True) if length > 1]
        return all(outer == length * inner for (_, outer), (length, inner) in pairwise(axes))


def is_writable_slice(x: Array) -> bool:
    """Return whether x is a plain NumPy array that is not contiguous, and to which a result can be copied."""
    if type(x) is not np.ndarray or x.flags.forc or not x.flags.writeable:
        return False
    return not _overlaps_itself(x.shape, x.strides, x.itemsize)


@lru_cache(maxsize=256)
def _overlaps_itself(shape: tuple[int, ...], strides: tuple[int, ...], itemsize: int) -> bool:
    # From the smallest stride up, each must step past the `extent` bytes that the smaller dimensions span.
    extent = itemsize
    for stride, length in sorted(zip(map(abs, strides), shape, strict=True)):
        if length > 1 and 0 not in shape:
            if stride < extent:
                return True
            extent += stride * (length - 1)
    return False


@lru_cache(maxsize=256)
def _order(shape: tuple[int, ...], strides: tuple[int, ...], itemsize: int) -> int:
    if len(shape) > MOST_PERMUTED_AXES or 0 in shape:
        return 0
    long_axes = [axis for axis, length in enumerate(shape) if length > 1]
    fastest_first = sorted(long_axes, key=strides.__getitem__)
    number = 0
    extent = itemsize
    for axis in fastest_first:
        if strides[axis] != extent:
            return 0
        number = 8 * number + axis + 1
        extent *= shape[axis]
    return 0 if fastest_first == long_axes[::-1] else number


class DeviceMemory(Protocol):
    """The memory of a flat array on a GPU; lo and hi count bytes. Copies go to the current stream, and do not wait."""

    nbytes: int

    @property
    def address(self) -> int: ...

    def synchronize(self) -> None: ...  # until the current stream has done its work

    def bytes(self, lo: int, hi: int) -> object: ...  # what a CUDA-aware MPI may be handed

    def download(self, lo: int, hi: int, host: npt.NDArray[np.uint8]) -> None: ...

    def upload(self, lo: int, hi: int, host: npt.NDArray[np.uint8]) -> None: ...


class Family:
    """The operations on one library's arrays, with defaults that suit most libraries."""

    device: Callable[[Array], DeviceMemory]
    """How to reach a flat array's memory where it is not host memory."""
    compiles_kernels = False
    """Whether a GPU kernel is compiled and loaded at its first launch, which can fail on one rank alone."""

    def shaped(self, flat: Array, shape: Sequence[int]) -> Array:
        """Return a view of a flat array with this shape."""
        return flat.reshape(shape)

    def in_memory_order(self, x: Array) -> Array:
        """Return a flat view of an array that fills a block of host memory, in the order of the addresses."""
        return np.asarray(x).ravel("K")

    def put(self, target: Array, source: Array) -> None:
        """Copy source into target, which has the same shape, converting the type."""
        target[...] = source

    def copy_between_devices(self, target: Array, source: Array) -> None:
        """Copy a flat array from another GPU into a flat array of the same type on the current one."""
        self.put(target, source)

    def mark_changed(self, x: Array) -> None:
        """Notify x's library that its memory was written directly. Only torch needs that, for autograd."""


@cache
def type_name(dtype: np.dtype[Any]) -> str:
    """Return the name of a NumPy type."""
    return str(dtype.name)  # cached, as NumPy takes 5 us to build it


class NumpyFamily(Family):
    """NumPy arrays, and whatever shows its memory through the buffer protocol or DLPack."""

    def layout_of(self, x: Array) -> Layout:
        """Return the type, shape and memory layout of x. Raise UnsupportedArrayError for a masked array."""
        if isinstance(x, np.ma.MaskedArray):
            raise UnsupportedArrayError(
                "a masked array is not supported, since a sum cannot honour the mask; pass x.data"
            )
        address = x.__array_interface__["data"][0]
        return Layout(type_name(x.dtype), x.shape, x.strides, x.itemsize, address, not x.flags.writeable)

    def flat(self, x: Array) -> tuple[Array, bool]:
        """Return the elements of x in C order as one dimension, and whether they are a copy."""
        x = np.asarray(x)  # a subclass's own reshape and arithmetic are not wanted
        whole = x.flags.c_contiguous and (x.dtype.names is None or not has_gaps(x.dtype))
        return (x.reshape(-1), False) if whole else (x.flatten(), True)

    def empty(self, like: Array, size: int, dtype: str) -> Array:
        """Return a new flat array on the device of `like`."""
        return np.empty(size, dtype)

    def ufunc(self, name: str) -> Callable[..., object]:
        """Return the library's binary function of this name, such as "add", to be called with (a, b, out=c)."""
        return getattr(np, name)  # type: ignore[no-any-return]

    def put(self, target: Array, source: Array) -> None:
        with np.errstate(over="ignore"):  # a sum beyond float16's range is inf, as in any float16 arithmetic
            target[...] = source

    def host(self, flat: Array) -> npt.NDArray[np.uint8] | None:
        """Return the bytes of a flat array if they are in host memory, else None."""
        return flat.view(np.uint8)  # type: ignore[no-any-return]


NUMPY = NumpyFamily()
