"""A receive that gives the whole message or an error, where MPI's own gives neither.

MPICH can cut a message that is too long, and Open MPI 5.0 writes one past the end of the buffer. Over UCX, MPICH also
reports success for a message whose sender has died before the data moved.
"""

from __future__ import annotations

from contextlib import suppress
from math import gcd
from random import Random
from typing import Any

import numpy as np
from mpi4py import MPI
from mpi4py.MPI import BYTE, Status

from hpcdl.comm.absence import absences, known_ends
from hpcdl.comm.overrun import CAN_OVERRUN, bounded
from hpcdl.comm.pending import keep_alive
from hpcdl.errors import RankEndedError
from hpcdl.kernel import swap_ends

DATATYPES = {1: BYTE, 2: MPI.UINT16_T, 4: MPI.UINT32_T, 8: MPI.UINT64_T, 16: MPI.C_DOUBLE_COMPLEX}
"""By their size. Counted in bytes, a message of 2 GiB would be too long for an MPI with 32-bit counts."""

MARK_BYTES = 8
SHORT_BYTES = 1 << 10
"""A message of up to this length travels with its envelope, so it arrives whole or not at all."""

Marks = tuple[Any, int, bytes, bytes]
"""Marked memory, its length, the mark, and the old bytes at both ends. A class would take too long."""

ONCE = range(1)
_random = Random()


def datatype_of(nbytes: int) -> MPI.Datatype:
    """Return the widest datatype whose size divides this number."""
    return DATATYPES[gcd(nbytes, max(DATATYPES))]


class Receive:
    """One receive. Begin it by `match`, `take` or `post`, and then poll `Test`."""

    __slots__ = (
        "_buffer",
        "_markable",
        "_marks",
        "capacity_bytes",
        "comm",
        "is_matched",
        "length",
        "request",
        "source",
        "status",
        "tag",
    )

    def __init__(
        self,
        comm: MPI.Comm,
        source: int,
        tag: int,
        buffer: Any,
        capacity_bytes: int,
        status: Status | None,
        markable: Any,
    ) -> None:
        """`buffer` is for mpi4py, and holds `capacity_bytes`.

        `markable` is the same memory on the host, in which marks are to show whether the data has arrived; or None.
        """
        self.comm = comm
        self.source = source
        self.tag = tag
        self.capacity_bytes = capacity_bytes
        self.status = Status() if status is None else status
        self._buffer = buffer
        self._markable = markable
        self._marks: Marks | None = None
        self.request: MPI.Request | None = None
        self.is_matched = False
        self.length = 0
        """The bytes of the message, once it has been matched or has arrived."""

    def match(self, source: int, tag: int, probes: range = ONCE) -> bool:
        """Begin to receive the first message with this envelope, and return whether the `probes` have found one."""
        for _ in probes:
            message = self.comm.Improbe(source, tag, self.status)
            if message is not None:
                self.take(message)
                return True
        return False

    def take(self, message: MPI.Message) -> None:
        """Begin to receive a matched message, which `status` describes."""
        self.is_matched = True
        length = self.length = self.status.Get_elements(BYTE)  # Open MPI's Get_count has 32 bits
        if length > self.capacity_bytes:  # it must still be received, or its sender would wait
            try:
                self._buffer = [np.empty(length, np.uint8), datatype_of(length)]
            except MemoryError:  # `Test` still raises the error about its length
                self.request = MPI.Request()
                return
        elif length > SHORT_BYTES and self._markable is not None:
            self._marks = place_marks(self._markable, length)
        self.request = message.Irecv(self._buffer)

    def post(self) -> None:
        """Hand the receive to MPI, which then accepts a message of any length."""
        buffer = bounded(self._buffer, self.capacity_bytes) if CAN_OVERRUN else self._buffer
        if self._markable is not None and self.capacity_bytes > SHORT_BYTES:
            self._marks = place_marks(self._markable, self.capacity_bytes)
        try:
            self.request = self.comm.Irecv(buffer, self.source, self.tag)
        except MPI.Exception:
            self._restore()
            raise

    def find(self, probes: range) -> bool:
        """Look for the message of a receive that has not begun, and return whether it has now."""
        return self.match(self.source, self.tag, probes)

    def Test(self, polls: range = ONCE) -> bool:
        """Return whether the message has arrived within these polls.

        Raise MPI's ERR_TRUNCATE if it is too long, and RankEndedError if its data is missing.
        """
        if self.request is None and not self.find(polls):
            return False
        request = self.request
        if request:
            try:
                for _ in polls:
                    if request.Test(self.status):
                        break
                else:
                    return False
            except MPI.Exception:
                self._restore()
                raise
        if not self.is_matched:
            self.length = self.status.Get_elements(BYTE)
        if self.length > self.capacity_bytes:
            self._restore()
            sender = self.status.source
            problem = f"rank {sender} has sent {self.length} bytes, and the array here has {self.capacity_bytes}"
            raise MPI.Exception(MPI.ERR_TRUNCATE) from ValueError(problem)
        marks, self._marks = self._marks, None
        if marks is not None and remove_marks(marks, self.length):
            raise lost_message(self.comm, self.status.source if self.source == MPI.ANY_SOURCE else self.source)
        return True

    def _restore(self) -> None:
        """Remove any marks of a receive that has failed."""
        marks, self._marks = self._marks, None
        if marks is not None:
            remove_marks(marks, 0)

    def cancel(self) -> None:
        """Give the receive up, so that it takes no later message. One that has begun to arrive goes on."""
        if self.request is None:
            self.is_matched = True  # with nothing
            self.request = MPI.Request()
        elif self.request and not MPI.Is_finalized():
            keep_alive(self.request)
            if not self.is_matched:
                with suppress(MPI.Exception):  # a message that is too long has come meanwhile, or its sender has died
                    self.request.Cancel()
                    self.request.Test()
        self._restore()


def place_marks(memory: Any, length: int) -> Marks:
    """Write random bytes, which a message overwrites, at both ends of the first `length` bytes of host memory."""
    mark = _random.getrandbits(8 * MARK_BYTES).to_bytes(MARK_BYTES, "little")
    return memory, length, mark, swap_ends(memory, length, mark)


def remove_marks(marks: Marks, received: int) -> bool:
    """Put the old bytes back where no data has come. Return whether any of the first `received` are among them."""
    memory, length, mark, old_ends = marks
    if received == length and mark not in swap_ends(memory, length, None):
        return False
    view: Any = MPI.buffer(memory)
    is_missing = False
    for start, old in (0, old_ends[:MARK_BYTES]), (length - MARK_BYTES, old_ends[MARK_BYTES:]):
        stop = start + MARK_BYTES
        if start < received < stop:  # the message ends inside the mark, and may equal that part
            view[received:stop] = old[received - start :]
        elif view[start:stop].tobytes() == mark:
            is_missing |= start < received
            view[start:stop] = old
    return is_missing


def lost_message(comm: MPI.Comm, sender: int) -> RankEndedError:
    """Return the error for a message whose data is missing. MPI may learn of a death before the watchdog does."""
    absent = absences(comm, [sender])[0] if known_ends and comm else ""
    absent = absent or f"the connection to rank {sender} (which may have been killed) is lost"
    return RankEndedError(f"{absent}, so its message cannot be received")
