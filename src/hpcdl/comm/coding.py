"""Compress the segments of `stream` losslessly where that saves time. `kernel/coding_twin.py` has the format.

The receiver recognises a coded segment by its shorter length, so a raw one needs no header or copy, and the ranks need
not agree on anything.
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
    """Codes and decodes a port's segments. While it is off, the port calls it only once for each MiB received."""

    Status = MPI.Status
    is_paused = False

    def __init__(self, wire: MPI.Intracomm, *, native: bool) -> None:
        """Unless all ranks have the kernel (`native`), only HPCDL_CODING=1 turns coding on."""
        self._wire, self._switch = wire, CodingSwitch()
        self._forced = settings.CODING if native else bool(settings.CODING)
        self.is_on = bool(self._forced)
        """Whether the port sends through `Isend`."""
        self._last_send: tuple[MPI.Request | None, object, bytes | None] = None, None, None
        """The request, the segment's address, length and type, and the coded bytes."""
        self._cpu_time_ns = 0

    def Isend(self, segment: memoryview, dtype: str, peer: int, tag: int) -> MPI.Request:
        """Start sending a segment of floats, coded if that pays. The request keeps the coded bytes alive."""
        segment_key, (request, last_key, coded) = (address(segment), len(segment), dtype), self._last_send
        # A sum goes to all peers. While an earlier send of it is in flight, it cannot have changed.
        if not (request and segment_key == last_key):
            coded = self._pack(segment, dtype)
        request = self._wire.Isend(coded or segment, peer, tag)
        self._last_send = request, segment_key, coded
        traffic.saved_bytes += len(segment) - len(coded or segment)
        return request

    def _pack(self, segment: memoryview, dtype: str) -> bytes | None:
        """Return the coded segment, or None if it does not shrink or is not worth trying."""
        if not self._forced and (self.is_paused or not self._switch.wants_next(computing=engine.is_computing())):
            return None
        start_ns = thread_time_ns()
        coded = pack(dtype, segment)
        self._switch.packed(len(segment), len(coded or segment), thread_time_ns() - start_ns)
        return coded

    def decode(self, segment: memoryview, dtype: str, coded_bytes: int) -> None:
        """Decode a segment in place from its first `coded_bytes`."""
        unpack(dtype, bytes(segment[:coded_bytes]), segment)

    def received(self, nbytes: int, took_ns: int) -> None:
        """Report a transfer's duration to the switch, which turns coding on or off."""
        cpu_time_ns = process_time_ns() + Backoff.background_nap_ns
        available_ns, self._cpu_time_ns = min(took_ns, cpu_time_ns - self._cpu_time_ns), cpu_time_ns
        if not engine.is_computing():  # or the time would be that of the computation
            self._switch.received(max(1, took_ns) / nbytes, available_ns / nbytes)
            engine.link_ns = self._switch.link_ns
            self.is_on = self._switch.is_on if self._forced is None else self._forced


@contextmanager
def paused() -> Iterator[None]:
    """Code nothing in this block, unless HPCDL_CODING=1: for timing calls on made-up data."""
    was_paused, Coder.is_paused = Coder.is_paused, True
    try:
        yield
    finally:
        Coder.is_paused = was_paused
