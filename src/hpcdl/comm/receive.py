"""A receive that gives the whole message or an error, where MPI's own gives neither.

MPICH can cut a message that is too long, and Open MPI 5.0 writes one past the end of the buffer. Over UCX, MPICH also
reports success for a message whose sender has died before the data moved.
"""

from __future__ import annotations

from contextlib import suppress
from math import gcd
from random import Random
from struct import Struct
from typing import Any

import numpy as np
from mpi4py import MPI
from mpi4py.MPI import BYTE, Status

from hpcdl.comm.absence import absences, known_ends
from hpcdl.comm.pending import keep_alive
from hpcdl.errors import RankEndedError

DATATYPES = {1: BYTE, 2: MPI.UINT16_T, 4: MPI.UINT32_T, 8: MPI.UINT64_T, 16: MPI.C_DOUBLE_COMPLEX}
"""By their size. Counted in bytes, a message of 2 GiB would be too long for an MPI with 32-bit counts."""

MARK = Struct("Q")
SHORT_BYTES = 1 << 10
"""A message of up to this length travels with its envelope, so it arrives whole or not at all."""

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
            self._marks = Marks(self._markable, length)
        self.request = message.Irecv(self._buffer)

    def post(self) -> None:
        """Hand the receive to MPI, which then accepts a message of any length."""
        if self.capacity_bytes > SHORT_BYTES and self._markable is not None:
            self._marks = Marks(self._markable, self.capacity_bytes)
        self.request = self.comm.Irecv(self._buffer, self.source, self.tag)

    def Test(self, polls: range = ONCE) -> bool:
        """Return whether the message has arrived within these polls.

        Raise MPI's ERR_TRUNCATE if it is too long, and RankEndedError if its data is missing.
        """
        request = self.request
        if request is None:
            return False
        if request:
            try:
                for _ in polls:
                    if request.Test(self.status):
                        break
                else:
                    return False
            except MPI.Exception:
                self._remove_marks(0)
                raise
        if not self.is_matched:
            self.length = self.status.Get_elements(BYTE)
        if self.length > self.capacity_bytes:
            self._remove_marks(0)
            sender = self.status.source
            problem = f"rank {sender} has sent {self.length} bytes, and the array here has {self.capacity_bytes}"
            raise MPI.Exception(MPI.ERR_TRUNCATE) from ValueError(problem)
        if self._marks is not None and self._remove_marks(self.length):
            raise RankEndedError(f"{self._absence()}, so its message cannot be received")
        return True

    def _remove_marks(self, received: int) -> bool:
        """Remove the marks if there are any, and return whether they show that data is missing."""
        marks, self._marks = self._marks, None
        return marks is not None and marks.remove(received)

    def _absence(self) -> str:
        """Say what has happened to the sender. MPI may learn of its death before the watchdog does."""
        sender = self.status.source if self.source == MPI.ANY_SOURCE else self.source
        absent = absences(self.comm, [sender])[0] if known_ends and self.comm else ""
        return absent or f"the connection to rank {sender} (which may have been killed) is lost"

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
        self._remove_marks(0)


class Marks:
    """Random bytes at both ends of a buffer, which a message overwrites."""

    __slots__ = ("_mark", "_memory", "_old_bytes")

    def __init__(self, memory: Any, length: int) -> None:
        """Mark the first `length` bytes of contiguous host memory."""
        memory = MPI.buffer(memory)
        self._memory: Any = memory
        self._mark = mark = _random.getrandbits(64)
        tail = length - MARK.size
        self._old_bytes = (0, *MARK.unpack_from(memory, 0)), (tail, *MARK.unpack_from(memory, tail))
        MARK.pack_into(memory, 0, mark)
        MARK.pack_into(memory, tail, mark)

    def remove(self, received: int) -> bool:
        """Put the old bytes back where no data has come. Return whether any of the first `received` are among them."""
        is_missing = False
        for start, old in self._old_bytes:
            if start < received < start + MARK.size:  # the message ends inside the mark, and may equal that part
                self._memory[received : start + MARK.size] = MARK.pack(old)[received - start :]
            elif MARK.unpack_from(self._memory, start) == (self._mark,):
                is_missing |= start < received
                MARK.pack_into(self._memory, start, old)
        return is_missing
