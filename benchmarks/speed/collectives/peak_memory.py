"""Measure the peak resident size of this process."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path


def growth(call: Callable[[], object]) -> int:
    """By how many bytes the call raises this process's peak resident size."""
    with suppress(OSError):  # not every kernel lets one begin a new peak: then an older, higher one would hide ours
        Path("/proc/self/clear_refs").write_text("5")
    before = status_bytes("VmHWM")
    call()
    return status_bytes("VmHWM") - before


def status_bytes(field: str) -> int:
    """Return a size of this process: VmRSS is the resident size, VmHWM its peak."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) << 10 for line in lines if line.startswith(f"{field}:"))
