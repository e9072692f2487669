"""The memory barrier of the kernel's NumPy twin: data must be visible before the flag that announces it."""

from __future__ import annotations

import ctypes
import platform
from collections.abc import Callable
from functools import partial

SEQUENTIALLY_CONSISTENT = 5


def find(machine: str) -> Callable[[], object] | None:
    """Return a barrier for this kind of processor, or None if Python cannot reach one."""
    if machine == "x86_64":
        return tuple  # it keeps stores in order, and loads: the cheapest call will do
    try:
        return partial(ctypes.PyDLL("libatomic.so.1").atomic_thread_fence, SEQUENTIALLY_CONSISTENT)
    except OSError, AttributeError:
        return None


_native_fence = find(platform.machine())
AVAILABLE = _native_fence is not None
"""Without a barrier or the C kernel, ranks share no memory."""
fence = _native_fence or tuple
