"""CuPy arrays. CuPy's kernels run on the current device, in its current stream, so the array's must be current."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt

from hpcdl.arrays.host import Action, Array, DeviceMemory, Family, Layout
from hpcdl.errors import UnsupportedArrayError


class Pointer:
    """Some bytes of device memory, for MPI. Handed an array, mpi4py would try DLPack first, and torch refuses that for
    an array whose device is not the current one."""

    def __init__(self, address: int, nbytes: int, owner: object) -> None:
        self._owner = owner  # keeps the memory
        self.__cuda_array_interface__ = {"version": 3, "shape": (nbytes,), "typestr": "|u1", "data": (address, False)}


class CupyFamily(Family):
    """CuPy arrays, for whoever has imported CuPy; and what others have in CUDA memory."""

    def adopt(self, x: Array, kind: str) -> Array:
        """Another library's array as CuPy's, in the same memory."""
        try:
            import cupy
        except ImportError:
            raise UnsupportedArrayError(
                f"a {kind} in CUDA memory: this requires CuPy, which cannot be imported; pip install cupy-cuda12x (or "
                "cupy-cuda13x)"
            ) from None
        address, read_only = x.__cuda_array_interface__["data"]
        if read_only:
            raise UnsupportedArrayError(f"a read-only {kind} in CUDA memory; pass a copy")
        # cupy.asarray copies what is not on the current device, and the result would go into the copy.
        where = cupy.cuda.runtime.pointerGetAttributes(address).device if address else None
        with nullcontext() if where is None else cupy.cuda.Device(where):
            return cupy.asarray(x)

    def layout_of(self, x: Array) -> Layout:
        return Layout(x.dtype.name, x.shape, x.strides, x.itemsize, x.data.ptr, False)

    def flat(self, x: Array) -> tuple[Array, bool]:
        with x.device:
            return (x.reshape(-1), False) if x.flags.c_contiguous else (x.flatten(), True)

    def empty(self, like: Array, size: int, dtype: str) -> Array:
        import cupy

        with like.device:
            return cupy.empty(size, dtype)

    def ufunc(self, name: str) -> Callable[..., object]:
        import cupy

        return getattr(cupy, name)  # type: ignore[no-any-return]

    def put(self, target: Array, source: Array) -> None:
        with target.device:
            target[...] = source

    def copier(self, target: Array, source: Array) -> Action:
        return partial(target.__setitem__, ..., source)

    def beside(self, x: Array, other: Array) -> Array:
        copy = self.empty(other, x.size, x.dtype.name)
        copy.data.copy_from_device_async(x.data, x.nbytes)  # a kernel would need peer access
        return copy

    def host(self, flat: Array) -> npt.NDArray[np.uint8] | None:
        return None

    def device(self, flat: Array) -> DeviceMemory:
        return CupyMemory(flat)


class CupyMemory:
    """The memory of a flat CuPy array, whose device must be the current one."""

    def __init__(self, flat: Any) -> None:
        import cupy

        self._cupy, self._bytes, self.address = cupy, flat.view(np.uint8), int(flat.data.ptr)

    def synchronize(self) -> None:
        self._cupy.cuda.get_current_stream().synchronize()

    def bytes(self, lo: int, hi: int) -> object:
        return Pointer(self.address + lo, hi - lo, self._bytes)

    def view(self, lo: int, hi: int, dtype: str) -> Array:
        return self._bytes[lo:hi].view(dtype)

    def download(self, lo: int, hi: int, host: npt.NDArray[np.uint8]) -> None:
        (self._bytes.data + lo).copy_to_host_async(host.ctypes.data, hi - lo)

    def upload(self, lo: int, hi: int, host: npt.NDArray[np.uint8]) -> None:
        (self._bytes.data + lo).copy_from_host_async(host.ctypes.data, hi - lo)
