"""Give CuPy's modules the emulated CUDA runtime, and tell what a process has asked of it; see README.md."""

import ctypes
import gc
import os
import sys
from contextlib import contextmanager, suppress
from functools import cache
from importlib.abc import MetaPathFinder
from pathlib import Path
from types import SimpleNamespace

from fault_switch import Faults

DEVICES = 4
COUNTS = ("waits", "kernels", "downloads", "uploads", "bytes_down", "bytes_up", "pinned_bytes", "calls")
LIBRARIES = {"cudart": "libcuda.so.1", "nvrtc": "libcuda.so.1", "nccl": "libfakenccl.so"}
HERE = Path(__file__).parent
NOT_SUPPORTED = 801  # CUDA's error


@cache
def library():
    ctypes.CDLL("libstdc++.so.6", ctypes.RTLD_GLOBAL)  # for the kernels, which are linked with nothing
    found = ctypes.CDLL("libcuda.so.1")  # not globally, or a CUDA build of torch would call it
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
    """Let "memory", "export", "open" or "event" fail in this process, or let "wrong" open other memory."""
    library().fakecuda_break_ipc(how.encode())
    try:
        yield
    finally:
        library().fakecuda_break_ipc(b"")


@contextmanager
def capturing(stream):
    """Let a stream say that it is being captured into a graph. As in CUDA, another thread's poll can spoil that."""
    library().fakecuda_capture(ctypes.c_void_p(stream.ptr), 1)
    try:
        yield
    finally:
        is_spoilt = library().fakecuda_capture(ctypes.c_void_p(stream.ptr), 0)
    assert not is_spoilt, "an event was polled during the capture, by a thread whose capture mode is not relaxed"


def ipc_allocations():
    """Return how many allocations this process has from the driver, and how many of others it has open."""
    return library().fakecuda_allocations(), library().fakecuda_imports()


def redirect_pathfinder():
    """Give CuPy and nccl4py the emulators' libraries and headers.

    NVIDIA's pathfinder would prefer those of wheels and of conda, and a library that torch has already loaded.
    """
    from cuda import pathfinder

    def load(name):
        try:
            handle = ctypes.CDLL(LIBRARIES[name])._handle
        except KeyError, OSError:
            raise pathfinder.DynamicLibNotFoundError(f"the emulated GPUs have no {name}") from None
        # CuPy takes the folder above the library's for CUDA's root.
        return SimpleNamespace(_handle_uint=handle, abs_path=str(HERE / "lib" / name), found_via="CUDA_PATH")

    pathfinder.load_nvidia_dynamic_lib = load
    pathfinder.find_nvidia_header_directory = lambda name: str(HERE / "include")


def redirect_compiler():
    """Give whoever loads NVRTC by its name the emulator's. A CUDA build of torch loads NVIDIA's by its path."""
    load = ctypes.CDLL.__init__

    def load_emulated(self, name, *arguments, **keywords):
        load(self, "libcuda.so.1" if str(name).startswith("libnvrtc.so.") else name, *arguments, **keywords)

    ctypes.CDLL.__init__ = load_emulated


@cache
def missing_function(name):
    """Return a C function that says that the emulator lacks `name`, and fails."""

    def fail():
        os.write(2, f"fakecuda: {name} is not there\n".encode())
        return NOT_SUPPORTED

    return ctypes.CFUNCTYPE(ctypes.c_int)(fail)


@cache
def redirect_bindings():
    """Put the emulator's functions into the tables of cuda-bindings, from which CuPy takes them when it is imported.

    NVIDIA's runtime is linked into cuda-bindings, so no library can replace it.
    """
    from cuda.bindings import cydriver, cyruntime

    for module in (cydriver, cyruntime):
        for name, capsule in module.__pyx_capi__.items():
            function = getattr(library(), name, None) or missing_function(name)
            ctypes.pythonapi.PyCapsule_SetPointer(ctypes.py_object(capsule), function)


class Redirecting(MetaPathFinder):
    """Finds nothing, but puts the emulators in place just before CuPy, nccl4py or torch is imported."""

    def find_spec(self, name, path=None, target=None):
        if name in ("cupy", "nccl"):
            redirect_pathfinder()
        if name in ("cupy", "cuda.bindings.runtime"):  # torch imports the second
            redirect_bindings()
        if name == "cupy_backends.cuda.libs.nccl":  # it would mix the stand-in with the library that torch has loaded
            raise ImportError("the emulated CuPy has no NCCL of its own")
        if name == "torch":  # nccl4py takes the first NCCL that was loaded, and a CUDA build of torch loads NVIDIA's
            with suppress(OSError):
                ctypes.CDLL(LIBRARIES["nccl"], ctypes.RTLD_GLOBAL)


def refuse_real_gpus():
    """Exit if the emulators were chosen for lack of a GPU on one host, and a launcher has taken them to real GPUs."""
    host = os.uname().nodename
    if os.environ.get("FAKECUDA_CHOSEN_ON", host) == host:
        return
    import subprocess

    if subprocess.check_output([HERE.parent / "vendor.sh"], env=os.environ | {"FAKECUDA_ORDER": ""}):
        remedy = "Run make on that node, or submit jobs/gpu.sbatch"
        os.write(2, f"{host} has real GPUs, but make has run on a host without any. {remedy}\n".encode())
        os._exit(1)  # Python would ignore an exception in sitecustomize


def install():
    refuse_real_gpus()
    redirect_compiler()
    sys.meta_path.insert(0, Redirecting())
