"""A pool of pinned host memory, shared by all device calls of a communicator."""

from __future__ import annotations

import threading
from bisect import insort
from collections import deque
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from hpcdl.arrays.device import Device, Event
from hpcdl.arrays.device_errors import is_lasting
from hpcdl.utils.logs import warn

SLAB_BYTES, MAX_SLABS = 16 << 20, 8
ALIGNMENT = 256

MAX_RETIRED = 32
"""The number of returned pieces from which on the oldest one's event is polled."""


class Piece(NamedTuple):
    """Host memory for one message."""

    host: npt.NDArray[np.uint8]
    slab: int = -1
    """Negative if it is pageable."""
    lo: int = 0
    hi: int = 0


class Pool:
    """Grows to what the widest single call needs, however many plans there are or calls are in flight."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._slabs: list[npt.NDArray[np.uint8]] = []
        self._max_slabs = MAX_SLABS
        self._free: list[tuple[int, int, int]] = []
        """Slab, first byte and end byte; sorted."""
        self._retired: deque[tuple[Event, Piece]] = deque()
        """Returned pieces that a device may still be reading."""

    def reserve(self, device: Device, nbytes: int) -> None:
        """Grow the pool of pinned host memory to `nbytes`, slab by slab, as far as its limit and the system allow."""
        with self._lock:
            while len(self._slabs) * SLAB_BYTES < nbytes and len(self._slabs) < self._max_slabs:
                try:
                    self._slabs.append(device.pinned(SLAB_BYTES))
                except (MemoryError, RuntimeError) as error:
                    if is_lasting(error):
                        raise
                    self._max_slabs = len(self._slabs)
                    warn(f"cannot pin host memory, so copies to and from {device} are slower ({error})")
                else:
                    self._free.append((len(self._slabs) - 1, 0, SLAB_BYTES))

    def take(self, nbytes: int, *, urgent: bool) -> Piece | None:
        """Return `nbytes` of pinned host memory to stage a GPU message, or None if the caller should try again later.

        An urgent caller, which holds no buffer yet, never waits for memory that other messages hold: those may be
        waiting for a rank that is waiting for this one. It gets pageable memory instead. It does wait for `_retired`
        buffers, which have been returned and only await the end of a GPU copy.
        """
        with self._lock:
            self._reclaim(MAX_RETIRED)
            piece = self._cut(nbytes)
            if piece is None:
                self._reclaim(leave=0)
                piece = self._cut(nbytes)
            if piece is None and urgent and not self._retired:
                return Piece(np.empty(nbytes, np.uint8))
            return piece

    def give(self, piece: Piece, after: Event | None = None) -> None:
        """Return a buffer to the pool. With `after`, it is reused only once the GPU has reached that event."""
        with self._lock:
            if after is None:
                self._release(piece)
            else:
                self._retired.append((after, piece))

    def is_idle(self) -> bool:
        """Return whether no device reads a returned piece any more."""
        with self._lock:
            self._reclaim(0)
            return not self._retired

    def drain(self) -> None:
        """Wait until no device reads the memory, so that it may be freed."""
        with self._lock:
            for event, _ in self._retired:
                event.synchronize()
            self._reclaim(0)

    def _reclaim(self, leave: int) -> None:
        """Free returned buffers that the GPU has finished reading, oldest first, until only `leave` remain."""
        while len(self._retired) > leave and self._retired[0][0].query():
            self._release(self._retired.popleft()[1])

    def _cut(self, nbytes: int) -> Piece | None:
        """Allocate a pinned buffer from the first free range of a slab that is long enough; None if there is none."""
        aligned_bytes = max(1, -(-nbytes // ALIGNMENT)) * ALIGNMENT
        for index, (slab, lo, hi) in enumerate(self._free):
            if hi - lo >= aligned_bytes:
                self._free[index : index + 1] = [(slab, lo + aligned_bytes, hi)] if hi - lo > aligned_bytes else []
                return Piece(self._slabs[slab][lo : lo + nbytes], slab, lo, lo + aligned_bytes)
        return None

    def _release(self, piece: Piece) -> None:
        """Add a pinned piece to the free ranges, and merge those that are adjacent."""
        # A negative slab number marks pageable memory, which is not part of the pool.
        if piece.slab < 0:
            return
        insort(self._free, (piece.slab, piece.lo, piece.hi))
        merged: list[tuple[int, int, int]] = []
        for slab, lo, hi in self._free:
            if merged:
                previous_slab, previous_lo, previous_hi = merged[-1]
                if previous_slab == slab and previous_hi == lo:
                    merged[-1] = (slab, previous_lo, hi)
                    continue
            merged.append((slab, lo, hi))
        self._free = merged
