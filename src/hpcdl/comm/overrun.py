"""Keep Open MPI from writing a message that is too long past the end of a posted receive.

Its layer `ob1` copies a long message straight into a contiguous buffer, with the sender's length, however short the
buffer is. It tests the bounds only of a buffer that is not contiguous, to which it copies in pieces.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from mpi4py import MPI

from hpcdl.comm.rdma import message_layer

BLOCK_BYTES = 1 << 30
"""A datatype's blocks have 32-bit lengths."""
CAN_OVERRUN = MPI.get_vendor()[0] == "Open MPI" and message_layer() not in ("ucx", "cm")
"""Those two layers test the length themselves, and `cm` would allocate a second buffer for `bounded`."""


class _OwnedDatatype(MPI.Datatype):
    """A datatype that is freed with its last reference. MPI keeps it for the receives that still use it."""

    def __del__(self) -> None:
        self.free()


def bounded(buffer: Any, nbytes: int) -> list[Any]:
    """Return a buffer for mpi4py of the same `nbytes`, beyond which Open MPI writes nothing.

    It accepts a message that is one byte too long without an error, so the receiver must test the length.
    """
    if not nbytes:
        return [bytearray(1), 1, _with_first_byte_again(1)]
    return [buffer[0] if type(buffer) is list else buffer, 1, _with_first_byte_again(nbytes)]


@lru_cache(maxsize=256)
def _with_first_byte_again(nbytes: int) -> MPI.Datatype:
    """Return a datatype of this many consecutive bytes and then the first once more, which makes it not contiguous."""
    starts = range(0, nbytes, BLOCK_BYTES)
    lengths = [min(BLOCK_BYTES, nbytes - start) for start in starts]
    return _OwnedDatatype(MPI.BYTE.Create_hindexed([*lengths, 1], [*starts, 0]).Commit())
