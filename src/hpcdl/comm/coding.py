"""Send the segments of `stream` in a lossless code where that saves time, and decode those that arrive so.

A coded segment is shorter than the raw one, and that is how the receiver tells them apart. So a raw segment travels
without a header or a copy, and the ranks need not agree on anything. `kernel/coding_twin.py` has the format.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from time import process_time_ns, thread_time_ns

from mpi4py import MPI

from hpcdl import settings
from hpcdl.comm.backoff import Backoff
from hpcdl.comm.progress import engine
from hpcdl.diagnostics.record import traffic
from hpcdl.kernel import address, pack, unpack
from hpcdl.tuning.coding import CodingSwitch


class Coder:
    """What a port calls for the messages that may be coded. While it is off, that is once for each MiB received."""

    Status = MPI.Status
    is_paused = False

    def __init__(self, wire: MPI.Intracomm, *, native: bool) -> None:
        """Send on `wire`. Unless all ranks have the C kernel (`native`), only HPCDL_CODING=1 turns the code on."""
        self._wire, self._switch = wire, CodingSwitch()
        self._forced = settings.CODING if native else bool(settings.CODING)
        self.is_on = bool(self._forced)
        """Whether the port sends through `Isend`."""
        self._last_send: tuple[MPI.Request | None, object, bytes | None] = None, None, None
        """The last send: its request, its segment's place, and the coded bytes."""
        self._cpu_time_ns = 0

    def Isend(self, segment: memoryview, dtype: str, peer: int, tag: int) -> MPI.Request:
        """Start sending a segment of floats, coded if that pays. The request keeps the coded bytes until it ends."""
        segment_key, (request, last_key, coded) = (address(segment), len(segment), dtype), self._last_send
        # A sum goes to all peers. While an earlier send of it is in flight, it cannot have changed.
        if not (request and segment_key == last_key):
            coded = self._pack(segment, dtype)
        request = self._wire.Isend(coded or segment, peer, tag)
        self._last_send = request, segment_key, coded
        traffic.saved_bytes += len(segment) - len(coded or segment)
        return request

    def _pack(self, segment: memoryview, dtype: str) -> bytes | None:
        """Return the coded segment, or None if it does not shrink or the switch sees no gain in trying."""
        if not self._forced and (self.is_paused or not self._switch.wants_next(computing=engine.is_computing())):
            return None
        start_ns = thread_time_ns()
        coded = pack(dtype, segment)
        self._switch.packed(len(segment), len(coded or segment), thread_time_ns() - start_ns)
        return coded

    def decode(self, segment: memoryview, dtype: str, coded_bytes: int) -> None:
        """Replace the code that has arrived in the first bytes of a segment by the floats that it stands for."""
        unpack(dtype, bytes(segment[:coded_bytes]), segment)

    def received(self, nbytes: int, took_ns: int) -> None:
        """Let the switch time the link by `nbytes` that have arrived in `took_ns`."""
        cpu_time_ns = process_time_ns() + Backoff.background_ns
        available_ns, self._cpu_time_ns = min(took_ns, cpu_time_ns - self._cpu_time_ns), cpu_time_ns
        if not engine.is_computing():  # or the time would be that of the computation
            self._switch.received(max(1, took_ns) / nbytes, available_ns / nbytes)
            engine.link_ns = self._switch.link_ns
            self.is_on = self._switch.is_on if self._forced is None else self._forced


@contextmanager
def paused() -> Iterator[None]:
    """Code nothing in this block, unless HPCDL_CODING=1. It is for timing calls on made-up data."""
    was_paused, Coder.is_paused = Coder.is_paused, True
    try:
        yield
    finally:
        Coder.is_paused = was_paused
