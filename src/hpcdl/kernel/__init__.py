"""Move, add and wait: a C kernel and its NumPy twin behind one interface.

Both run the same instructions, use the same layout of shared memory and give the same bits, so ranks with and without
the C kernel can share a job. Neither knows a schedule or links MPI or torch: messages are calls of the communicator
object that a port is given. `twin` and `port_twin` document the interface.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING, Any

from hpcdl import settings

_INTERFACE = 4
"""As in module.c. Both are raised when a change would make an earlier build of the C kernel fail."""


def _load() -> tuple[ModuleType, str]:
    """Return the implementation to use, and why it is not the C kernel (empty if it is)."""
    why = "HPCDL_KERNEL=0"
    if not getattr(sys, "_is_gil_enabled", lambda: True)():
        why = "the C kernel needs the GIL, which PYTHON_GIL=1 turns on"
    elif settings.KERNEL:
        try:
            native = import_module("hpcdl.kernel._native")
            if getattr(native, "INTERFACE", 0) == _INTERFACE:
                return native, ""
            why = "the C kernel was built from another version of hpcdl"
        except ModuleNotFoundError:
            why = "the C kernel was not built"
        except ImportError as error:
            why = f"the C kernel does not load: {error}"
    return import_module("hpcdl.kernel.twin"), why


_implementation, _fallback_reason = _load()
NATIVE = not _fallback_reason

if TYPE_CHECKING:
    from hpcdl.kernel.coding_twin import pack, unpack
    from hpcdl.kernel.port_twin import Port, Program, Transfer, sent_bytes, thread_sent_bytes
    from hpcdl.kernel.twin import Queue, Routine, Run, address, overlap, swap_ends
else:
    _ports = _implementation if NATIVE else import_module("hpcdl.kernel.port_twin")
    Port, Program, Transfer, sent_bytes = _ports.Port, _ports.Program, _ports.Transfer, _ports.sent_bytes
    thread_sent_bytes = _ports.thread_sent_bytes
    Queue, Routine, Run = _implementation.Queue, _implementation.Routine, _implementation.Run
    address, overlap = _implementation.address, _implementation.overlap
    swap_ends = _implementation.swap_ends
    _coding = _implementation if NATIVE else import_module("hpcdl.kernel.coding_twin")
    pack, unpack = _coding.pack, _coding.unpack

create_and_free: Callable[..., object] | None = getattr(_implementation, "create_and_free", None)
"""`create_and_free((create_group, comm, group, tag), free, entered, stop)`, with Open MPI's addresses: call
`entered()`, release the GIL, and create and free a communicator every 50 ms until the one byte of `stop` is set. It
has no twin."""

fingerprint: Callable[[tuple[Any, ...]], int | None] = getattr(_implementation, "fingerprint", lambda _: None)
"""Return a checksum of the addresses, types, shapes and strides of NumPy arrays, plain tensors, None and lists of them.
Return None for anything else, and without the C kernel."""

shortcut_for: Callable[..., Any] = getattr(_implementation, "shortcut_for", lambda *_: None)
exchange_for: Callable[..., Any] = getattr(_implementation, "exchange_for", lambda *_: ...)
"""`shortcut` of runtime/host/shortcut.py and `start_exchange` of runtime/counts/shortcut.py, as a step of an operation
that the caller has recorded. That is their first argument, and gets the call's description and number. The second
returns its `Exchange` even if that has ended. Without the C kernel they decline every call."""

__all__ = [
    "NATIVE",
    "Port",
    "Program",
    "Queue",
    "Routine",
    "Run",
    "Transfer",
    "address",
    "create_and_free",
    "describe",
    "exchange_for",
    "fingerprint",
    "fixed_point",
    "overlap",
    "pack",
    "sent_bytes",
    "shortcut_for",
    "swap_ends",
    "thread_sent_bytes",
    "unpack",
]


def fixed_point() -> ModuleType:
    """Return the module with the fastest `add_fixed` and `fixed_to_floats`; `fixed_point_twin` documents them."""
    return _implementation if hasattr(_implementation, "add_fixed") else import_module("hpcdl.kernel.fixed_point_twin")


def describe() -> str:
    """Say which path runs in this process, such as "the C kernel (avx2)"."""
    return f"the C kernel ({_implementation.instruction_sets()[-1]})" if NATIVE else f"NumPy ({_fallback_reason})"
