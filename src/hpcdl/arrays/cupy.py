"""CuPy arrays. CuPy's kernels run on the current device, in its current stream, so the array's must be current."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from functools import cache
from typing import Any

import numpy as np
import numpy.typing as npt

from hpcdl.arrays.host import Array, DeviceMemory, Family, Layout, type_name
from hpcdl.errors import UnsupportedArrayError


class Pointer:
    """Some bytes of device memory, for MPI. Handed an array, mpi4py would try DLPack first, and torch refuses that for
    an array whose device is not the current one."""

    def __init__(self, address: int, nbytes: int, owner: object) -> None:
        self._owner = owner  # keeps the memory
        self.__cuda_array_interface__ = {"version": 3, "shape": (nbytes,), "typestr": "|u1", "data": (address, False)}


@cache
def _read_only_class() -> type:
    """Return the subclass of CuPy's array that marks a view of read-only memory. CuPy itself has no such flag."""
    import cupy

    return type("ReadOnlyArray", (cupy.ndarray,), {})


class CupyFamily(Family):
    """CuPy arrays, and other libraries' arrays in CUDA memory."""

    compiles_kernels = True

    def adopt(self, x: Array, kind: str) -> Array:
        """Return a CuPy view of an object with `__cuda_array_interface__`. `kind` names its class in errors."""
        try:
            import cupy
        except ImportError:
            raise UnsupportedArrayError(
                f"a {kind} in CUDA memory: this requires CuPy, which cannot be imported; pip install cupy-cuda12x (or "
                "cupy-cuda13x)"
            ) from None
        address, read_only = x.__cuda_array_interface__["data"]
        # cupy.asarray copies what is not on the current device, and the result would go into the copy.
        where = cupy.cuda.runtime.pointerGetAttributes(address).device if address else None
        with nullcontext() if where is None else cupy.cuda.Device(where):
            # Only by DLPack does JAX make the current stream wait for the kernels that compute x.
            array = cupy.from_dlpack(x) if hasattr(x, "__dlpack__") else cupy.asarray(x)
        return array.view(type=_read_only_class()) if read_only else array

    def layout_of(self, x: Array) -> Layout:
        """Return the type, shape and memory layout of x."""
        # CuPy has no read-only flag, so views of another library's read-only memory are marked by a subclass.
        read_only = type(x) is _read_only_class()
        return Layout(type_name(x.dtype), x.shape, x.strides, x.itemsize, x.data.ptr, read_only, x.flags.c_contiguous)

    def flat(self, x: Array) -> tuple[Array, bool]:
        """Return the elements of x in C order as one dimension, and whether they are a copy."""
        if x.flags.c_contiguous:
            return x.reshape(-1), False
        with x.device:
            return x.flatten(), True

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

    def copy_between_devices(self, target: Array, source: Array) -> None:
        target.data.copy_from_device_async(source.data, source.nbytes)  # a kernel would need peer access

    def host(self, flat: Array) -> npt.NDArray[np.uint8] | None:
        """Return None: a CuPy array has no bytes in host memory."""
        return None

    def device(self, flat: Array) -> DeviceMemory:
        """Return a flat array's GPU memory, addressed by bytes."""
        return CupyMemory(flat)


class CupyMemory:
    """The memory of a flat CuPy array, whose device must be the current one."""

    def __init__(self, flat: Any) -> None:
        """Wrap a one-dimensional CuPy array, so that its GPU memory can be addressed by bytes."""
        import cupy

        self._cupy = cupy
        self._flat = flat
        self.address = int(flat.data.ptr)
        self.nbytes = int(flat.nbytes)

    def synchronize(self) -> None:
        self._cupy.cuda.get_current_stream().synchronize()

    def bytes(self, lo: int, hi: int) -> object:
        """Return the bytes `lo` to `hi` as a buffer for a CUDA-aware MPI."""
        return Pointer(self.address + lo, hi - lo, self._flat)

    def download(self, lo: int, hi: int, host: npt.NDArray[np.uint8]) -> None:
        """Launch a copy of the bytes `lo` to `hi` to host memory, on the current stream."""
        (self._flat.data + lo).copy_to_host_async(host.ctypes.data, hi - lo)

    def upload(self, lo: int, hi: int, host: npt.NDArray[np.uint8]) -> None:
        """Launch a copy from host memory to the bytes `lo` to `hi`, on the current stream."""
        (self._flat.data + lo).copy_from_host_async(host.ctypes.data, hi - lo)
