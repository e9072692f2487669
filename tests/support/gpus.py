"""CuPy and torch behind one interface, for the tests in tests/gpu that ask the same of both."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, NamedTuple

import numpy as np

CYCLES = 2_000_000
SPIN = """extern "C" __global__ void spin(long long cycles) {
    for (long long begin = clock64(); clock64() - begin < cycles;);
}"""


class Library(NamedTuple):
    """What the tests ask of CuPy and of torch alike."""

    name: str
    """As the selftest calls its arrays."""
    devices: int
    on: Callable[[int], AbstractContextManager[Any]]
    """Make a device the current one."""
    stream: Callable[[], AbstractContextManager[Any]]
    """Make a new stream the current one."""
    ones: Callable[[int], Any]
    """A new array of so many float32 on the current device."""
    work: Callable[[], object]
    """Launch a kernel that takes a millisecond or so."""
    synchronize: Callable[[], object]
    """Wait for all streams of the current device."""


def with_cupy() -> Library | str:
    try:
        import cupy
    except ImportError as error:
        return f"CuPy cannot be imported (extras cuda12, cuda13): {error}"
    try:
        devices = cupy.cuda.runtime.getDeviceCount()
    except cupy.cuda.runtime.CUDARuntimeError as error:
        return f"CuPy finds no CUDA device: {error}"

    @contextmanager
    def stream() -> Iterator[None]:
        previous = cupy.cuda.get_current_stream()
        cupy.cuda.Stream(non_blocking=True).use()  # which does not wait for the default stream either
        try:
            yield
        finally:
            previous.use()

    spin = cupy.RawKernel(SPIN, "spin")
    return Library(
        "cupy",
        devices,
        cupy.cuda.Device,
        stream,
        lambda n: cupy.ones(n, "float32"),
        lambda: spin((1,), (1,), (np.int64(CYCLES),)),
        cupy.cuda.runtime.deviceSynchronize,
    )


def with_torch() -> Library | str:
    try:
        import torch
    except ImportError:
        return "torch is not installed"
    if not torch.cuda.is_available():
        return f"torch {torch.__version__} finds no CUDA device"
    return Library(
        "cuda",
        torch.cuda.device_count(),
        torch.cuda.device,
        lambda: torch.cuda.stream(torch.cuda.Stream()),
        lambda n: torch.ones(n, device="cuda"),
        lambda: torch.cuda._sleep(CYCLES),
        torch.cuda.synchronize,
    )


def is_rocm() -> bool:
    """Return whether the imported CuPy or torch is a build for AMD's GPUs."""
    cupy, torch = sys.modules.get("cupy"), sys.modules.get("torch")
    return bool((cupy and cupy.cuda.runtime.is_hip) or (torch and torch.version.hip))


def why_no_nccl() -> str:
    """Return why hpcdl cannot load NCCL, or ""."""
    from hpcdl.runtime.gpu.nccl import library as nccl

    try:
        nccl.load()
    except nccl.NcclUnavailable as error:
        return str(error)
    return ""


class RouteLog:
    """The routes that have carried a test's GPU arrays, and those that it has named."""

    def __init__(self, monkeypatch: Any) -> None:
        from hpcdl.runtime.gpu.call import GpuCall

        self.taken: set[str] = set()
        self.expected: set[str] = set()
        prepare = GpuCall.prepare

        def prepare_and_note(call: Any, number: int, *, is_agreed: bool) -> Iterator[Any]:
            yield from prepare(call, number, is_agreed=is_agreed)
            if call.route and call.native is None:  # a single rank has no route, and MPI_Allreduce is always MPI's
                self.taken.add(call.route)

        monkeypatch.setattr(GpuCall, "prepare", prepare_and_note)

    def check(self) -> None:
        """Fail if a route other than the expected ones has carried data, or if none has."""
        if self.expected:
            assert self.taken and self.taken <= self.expected, f"the test names {self.expected}, but took {self.taken}"
