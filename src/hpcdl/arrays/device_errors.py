"""Recognise the errors after which a process can no longer use its GPU."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

LASTING_ERRORS = (
    "an illegal memory access was encountered",
    "an illegal instruction was encountered",
    "misaligned address",
    "device-side assert triggered",
    "unspecified launch failure",
    "the launch timed out and was terminated",
    "hardware stack error",
    "invalid program counter",
    "operation not supported on global/shared address space",
    "uncorrectable ECC error",
    "uncorrectable NVLink error",
    "Invalid access of peer GPU memory",
)
"""From cudaGetErrorString. CuPy and all versions of torch quote that text, but have no class for these errors."""


def is_lasting(error: BaseException | None) -> bool:
    """Return whether this is a GPU's error that every later call repeats, as after a kernel's illegal address."""
    return isinstance(error, RuntimeError) and any(text in str(error) for text in LASTING_ERRORS)


@contextmanager
def suppress_lasting_errors() -> Iterator[None]:
    """End the block quietly if the GPU has failed. For cleaning up: the program's next use of the GPU still raises."""
    try:
        yield
    except RuntimeError as error:
        if not is_lasting(error):
            raise
