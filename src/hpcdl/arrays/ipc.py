"""Device memory and events that another process of the node opens by CUDA IPC, through CuPy's runtime API.

A rank does not export its callers' arrays: a pool may free them while a peer has them mapped, and memory from
cudaMallocAsync has no handle. It copies into an outbox of its own, from which the peer copies.
All of this is called with the device as the current one.
"""

from __future__ import annotations

import ctypes
import threading
from importlib import import_module
from typing import Any

from hpcdl.arrays.device import Stream

SLOTS, SLOT_BYTES = 2, 4 << 20
HANDLE_BYTES = 64
HANDLES_BYTES = (1 + 2 * SLOTS) * HANDLE_BYTES


def runtime() -> Any:
    """Return CuPy's CUDA runtime API."""
    import cupy

    return cupy.cuda.runtime


def copy(target: int, source: int, nbytes: int, stream: Stream) -> None:
    """Launch a copy between two addresses."""
    api = runtime()
    api.memcpyAsync(target, source, nbytes, api.memcpyDefault, stream.ptr)


def open_memory(handle: bytes) -> int:
    """Map another process's allocation, which also enables peer access, and return its address."""
    return _open("Mem", handle, runtime().cudaIpcMemLazyEnablePeerAccess)


def open_event(handle: bytes) -> int:
    """Open another process's event and return it."""
    return _open("Event", handle)


def _open(kind: str, handle: bytes, *flags: int) -> int:
    api = runtime()
    try:
        return int(getattr(api, f"ipcOpen{kind}Handle")(handle, *flags))
    except OverflowError:  # CuPy 14.3 refuses a handle with a byte above 127, before it calls CUDA
        bindings = import_module("cuda.bindings.runtime")  # on which that version is built
    struct = getattr(bindings, f"cudaIpc{kind}Handle_t")()
    ctypes.memmove(struct.getPtr(), handle, HANDLE_BYTES)
    status, opened = getattr(bindings, f"cudaIpcOpen{kind}Handle")(struct, *flags)
    api.check_status(status)
    return int(opened)


class Outbox:
    """What a rank exports to one peer: slots, and for each slot two events that this rank records.

    `filled` follows a copy into this outbox, `drained` a copy out of the peer's. Freeing any of it while the peer has
    it open is undefined, and nobody knows when the peer has closed. So an outbox is reused and never freed.
    """

    def __init__(self) -> None:
        api = runtime()
        self._device: int = api.getDevice()
        flags = api.eventInterprocess | api.eventDisableTiming
        events: list[int] = [api.eventCreateWithFlags(flags) for _ in range(2 * SLOTS)]
        self.filled, self.drained = events[:SLOTS], events[SLOTS:]
        self.address: int = api.malloc(SLOTS * SLOT_BYTES)  # a handle is of a whole allocation
        try:
            self.handles = b"".join([api.ipcGetMemHandle(self.address), *map(api.ipcGetEventHandle, events)])
        except BaseException:
            api.free(self.address)
            raise

    @staticmethod
    def take() -> Outbox:
        """Return a spare outbox of the current device, or a new one."""
        with _lock:
            spare = _spare.get(runtime().getDevice())
            return spare.pop() if spare else Outbox()

    def release(self) -> None:
        """Keep it for another communicator. The peer must have drained it."""
        with _lock:
            _spare.setdefault(self._device, []).append(self)


_spare: dict[int, list[Outbox]] = {}
_lock = threading.Lock()


class Inbox:
    """A peer's outbox, opened here."""

    def __init__(self, handles: bytes) -> None:
        memory, *events = (handles[lo : lo + HANDLE_BYTES] for lo in range(0, HANDLES_BYTES, HANDLE_BYTES))
        self.address = open_memory(memory)
        self._events: list[int] = []
        try:
            for event in events:
                self._events.append(open_event(event))
        except BaseException:
            self.close()
            raise
        self.filled, self.drained = self._events[:SLOTS], self._events[SLOTS:]

    def close(self) -> None:
        """Unmap it. No copy from it may be pending."""
        api = runtime()
        api.ipcCloseMemHandle(self.address)
        for event in self._events:
            api.eventDestroy(event)
