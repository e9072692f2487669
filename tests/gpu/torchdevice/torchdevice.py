"""What a process has asked of torch's emulated devices; see README.md."""

import ctypes
from contextlib import contextmanager
from importlib.machinery import PathFinder
from pathlib import Path

from fault_switch import Faults

TORCH_LIBRARIES = Path(PathFinder.find_spec("torch").origin).parent / "lib"
ctypes.CDLL(str(TORCH_LIBRARIES / "libtorch_cpu.so"))
if (TORCH_LIBRARIES / "libtorch_cuda.so").exists():
    # The loader takes one library of each name, so these stubs keep torch from loading its own.
    ctypes.CDLL("libtorch_cuda.so")
    ctypes.CDLL("libc10_cuda.so")
library = ctypes.CDLL("libtorchdevice.so")
library.torchdevice_count.restype = library.torchdevice_of_stream.restype = ctypes.c_int64

DEVICES = library.torchdevice_devices()
COUNTS = ("waits", "kernels", "downloads", "uploads", "bytes_down", "bytes_up", "pinned_bytes", "calls")


def counts(since=None):
    """Return the counts, in all or since an earlier answer. Polling an event until it has passed is one wait."""
    return {name: library.torchdevice_count(n) - (since[name] if since else 0) for n, name in enumerate(COUNTS)}


def faults():
    """Return the switch that makes the n-th call fail."""
    return Faults(library, "torchdevice")


def waits_for(stream):
    """Return how often the host has waited for this stream, or for an event recorded on it."""
    return library.torchdevice_of_stream(stream.device_index, ctypes.c_int64(stream.stream_id), False)


def pending(stream):
    """Return how many kernels, copies and waits of this stream have not run yet."""
    return library.torchdevice_of_stream(stream.device_index, ctypes.c_int64(stream.stream_id), True)


captured = []


@contextmanager
def capturing(stream):
    """Let a stream say that it is being captured into a graph."""
    captured.append(stream)
    try:
        yield
    finally:
        captured.remove(stream)


def contexts():
    """Return the devices that this process has used, and so would have a CUDA context on."""
    return [index for index in range(DEVICES) if library.torchdevice_count(len(COUNTS)) >> index & 1]


def context():
    """Return the device whose context is current on this thread, or None, as on a thread that has not used CUDA."""
    return None if (index := library.torchdevice_context()) < 0 else index


def forget_contexts():
    """Let `contexts` start afresh."""
    library.torchdevice_forget_contexts()
