"""Give CuPy's modules the emulated CUDA runtime, and tell what a process has asked of it; see README.md."""

import ctypes
import gc
import sys
from contextlib import contextmanager, suppress
from functools import cache
from importlib.abc import MetaPathFinder
from importlib.machinery import ExtensionFileLoader, PathFinder

from fault_switch import Faults

DEVICES = 4
COUNTS = ("waits", "kernels", "downloads", "uploads", "bytes_down", "bytes_up", "pinned_bytes", "calls")


@cache
def library():
    found = ctypes.CDLL("libcuda.so.1", ctypes.RTLD_GLOBAL)
    found.fakecuda_count.restype = ctypes.c_long
    return found


def counts(since=None):
    """Return the counts, in all or since an earlier answer. Polling an event until it has passed is one wait."""
    return {name: library().fakecuda_count(n) - (since[name] if since else 0) for n, name in enumerate(COUNTS)}


def faults():
    """Return the switch that makes the n-th call fail."""
    return Faults(library(), "fakecuda")


def contexts():
    """Return the devices that this process has made current, and so would have a CUDA context on."""
    return [index for index in range(DEVICES) if library().fakecuda_count(len(COUNTS)) >> index & 1]


def context():
    """Return the device whose context is current on this thread, or None, as on a thread that has not used CUDA."""
    return None if (index := library().fakecuda_context()) < 0 else index


def forget_contexts():
    """Let `contexts` start afresh."""
    gc.collect()  # else freeing an earlier test's arrays may open their GPU later
    library().fakecuda_forget_contexts()


@contextmanager
def broken_ipc(how):
    """Let "export", "open" or "event" fail in this process, or let "wrong" open memory that holds other data."""
    library().fakecuda_break_ipc(how.encode())
    try:
        yield
    finally:
        library().fakecuda_break_ipc(b"")


@contextmanager
def capturing(stream):
    """Let a stream say that it is being captured into a graph."""
    library().fakecuda_capture(ctypes.c_void_p(stream.ptr), 1)
    try:
        yield
    finally:
        library().fakecuda_capture(ctypes.c_void_p(stream.ptr), 0)


def ipc_allocations():
    """Return how many allocations this process has exported, and how many it has open."""
    return library().fakecuda_exports(), library().fakecuda_imports()


class Adopting(MetaPathFinder):
    """Finds what Python would find, and loads CuPy's libraries a moment earlier to redirect the runtime in them."""

    def find_spec(self, name, path=None, target=None):
        if not name.startswith(("cupy.", "cupy_backends.")):
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None and isinstance(spec.loader, ExtensionFileLoader):
            with suppress(OSError):  # it wants a library that is not there: Python will say so
                ctypes.CDLL(spec.origin)
                library().fakecuda_adopt(spec.origin.encode())
        return spec


def install():
    sys.meta_path.insert(0, Adopting())
