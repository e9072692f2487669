"""Launch copies and reductions on a GPU. kernel.cu does them all, on addresses, for CuPy and torch alike."""

from __future__ import annotations

from collections.abc import Sequence
from ctypes import c_void_p
from functools import cache
from importlib.resources import files
from struct import Struct
from typing import Any

from hpcdl.arrays.device import Device
from hpcdl.arrays.host import DeviceMemory
from hpcdl.arrays.vector import Vector
from hpcdl.kernel.arithmetic import UFUNCS
from hpcdl.runtime.compile.launches import WORDS, GpuMove
from hpcdl.runtime.gpu.driver import Current, driver_of

THREADS, THREAD_BYTES = 256, 16
MAX_BLOCKS = 1024
"""About as many as an H200 runs at once. Each block goes on to further tiles."""
WIDE = 1 << 63
"""Marks the address of float32 sums of 16-bit floats."""


class KernelLaunch:
    """Independent moves as the kernel's parameter. It lacks only the buffers' addresses."""

    def __init__(self, moves: Sequence[GpuMove], itemsize: int) -> None:
        self.words: list[tuple[int | None, int]] = []
        """Each is a number, with the buffer whose address is to be added to it."""
        for targets, sources, length, divisor in moves:
            self.words += (None, length), (None, divisor << 32 | len(sources) << 16 | len(targets))
            self.words += [(buffer, offset + WIDE * wide) for buffer, offset, wide in (*sources, *targets)]
        self.pack = Struct(f"{len(self.words)}Q{8 * (WORDS - len(self.words))}x").pack
        longest_bytes = max(move.length for move in moves) * itemsize
        self.blocks = min(MAX_BLOCKS, -(-longest_bytes // (THREADS * THREAD_BYTES)))


class GpuKernel:
    """The kernel for a type and a reduction, loaded on a GPU."""

    def __init__(self, device: Device, dtype: str, combine: str) -> None:
        self.driver = driver_of(device)
        with Current(self.driver):
            self._function: c_void_p = self.driver.load_kernel(source(), "hpcdl_moves", options_for(dtype, combine))

    def launch(self, launch: KernelLaunch, addresses: Sequence[int]) -> None:
        """Launch it on the communication stream, for buffers at these addresses. The GPU's context must be current."""
        moves = launch.pack(*[word if buffer is None else addresses[buffer] + word for buffer, word in launch.words])
        self.driver.launch(self._function, launch.blocks, THREADS, moves)


def source() -> str:
    """Return the text of kernel.cu."""
    return files(__package__).joinpath("kernel.cu").read_text(encoding="utf-8")


def options_for(dtype: str, combine: str) -> list[str]:
    """Return the compiler's options that choose a type and one of the functions in UFUNCS."""
    return [f"-DELEMENT={dtype}", f"-DCOMBINE={combine}", f"-DWORDS={WORDS}"]


_loaded = cache(GpuKernel)


def kernel_for(device: Device, dtype: str, op: str | None) -> GpuKernel:
    """Return the kernel of a collective, which is compiled and loaded at first use. That can fail on one rank alone."""
    return _loaded(device, dtype, UFUNCS[op or "sum"])  # any of a type's kernels copies


def memories_of(device: Device, x: Vector, out: Vector, scratch_bytes: int) -> list[Any]:
    """Return the GPU memory of a script's buffers: x, out, and new scratch, or None if it needs none."""
    return [x.device, out.device, x.family.device(device.scratch(scratch_bytes)) if scratch_bytes else None]


def addresses_of(memories: Sequence[DeviceMemory | None]) -> list[int]:
    """Return the addresses of buffers. Ask in each run, as a tensor's storage may have been replaced."""
    return [memory.address if memory else 0 for memory in memories]
