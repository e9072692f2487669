"""NumPy views of host memory that is exported through DLPack.

NumPy marks such a view as read-only if the exporter's DLPack is older than 1.0, and old versions of NumPy always do.
Before 1.0 there is no flag for that, and an exporter refuses read-only memory instead.
"""

from __future__ import annotations

import ctypes
from contextlib import suppress
from typing import Any

import numpy as np
import numpy.typing as npt

VERSIONED = b"dltensor_versioned"
READ_ONLY, IS_COPIED = 1, 2

_is_capsule = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_IsValid", ctypes.pythonapi)
)
_pointer = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)


class _Header(ctypes.Structure):
    """The start of DLManagedTensorVersioned."""

    _fields_ = (
        ("version", ctypes.c_uint32 * 2),
        ("manager_ctx", ctypes.c_void_p),
        ("deleter", ctypes.c_void_p),
        ("flags", ctypes.c_uint64),
    )


class _Writable:
    """Exports the memory of a read-only view as writable, and keeps it alive."""

    def __init__(self, view: npt.NDArray[Any]) -> None:
        self._view = view
        self.__array_interface__ = view.__array_interface__ | {"data": (view.ctypes.data, False)}


def from_dlpack(x: Any) -> npt.NDArray[Any]:
    """Return a view of x, which is writable unless x declares itself read-only."""
    view = np.from_dlpack(x)
    return view if view.flags.writeable or _is_read_only(x) else np.asarray(_Writable(view))


def is_presumed_writable(view: object) -> bool:
    """Return whether `from_dlpack` has made this view writable. Such memory is written only to deliver a result."""
    return isinstance(getattr(view, "base", None), _Writable)


def _is_read_only(x: Any) -> bool:
    with suppress(TypeError):  # no max_version before DLPack 1.0
        capsule = x.__dlpack__(max_version=(1, 0))
        if _is_capsule(capsule, VERSIONED):
            return bool(_Header.from_address(_pointer(capsule, VERSIONED)).flags & (READ_ONLY | IS_COPIED))
    try:
        return memoryview(x).readonly  # immutable arrays, such as JAX's, declare it only here
    except BufferError, TypeError, ValueError:
        return False
