"""CuPy and torch behind one interface, for the tests in tests/gpu that ask the same of both."""

from __future__ import annotations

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
    except ImportError:
        return "CuPy is not installed (extras cuda12, cuda13)"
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
