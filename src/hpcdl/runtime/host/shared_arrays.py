"""Memory for the arrays of `hpcdl.empty`, which all ranks of a node map."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from mmap import MAP_ANONYMOUS, MAP_PRIVATE, mmap

from mpi4py import MPI

from hpcdl.arrays.host import ITEMSIZES
from hpcdl.arrays.vector import lengths_of
from hpcdl.comm.agreement import agree
from hpcdl.comm.channel import channel as channel_of
from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.comm.memory import Memory, allocate
from hpcdl.comm.progress import wait
from hpcdl.runtime.plan import finish


def room_for(
    shape: int | Sequence[int], dtype: Callable[[], str], comm: MPI.Comm | None
) -> tuple[tuple[int, ...], mmap, int]:
    """Allocate zeroed memory for an array, and return its shape, the mapping, and the array's offset in that.

    All ranks must pass the same shape and type. The memory is shared within each node if possible, and else private.
    """
    channel = channel_of(comm)
    try:
        name, lengths = lengths_of(shape, dtype())
        nbytes = math.prod(lengths) * ITEMSIZES[name]
    except Exception as error:
        finish(agree(channel, "", error))
        raise
    finish(agree(channel, f"empty of {name} {lengths}"))
    if not channel.no_memory:
        try:
            memory = finish(allocate(channel.wire, channel.node, nbytes), lambda request: wait(channel.polled(request)))
        except BaseException as error:
            channel.interrupt(error)
            raise
        if isinstance(memory, Memory):
            channel.lend(memory)
            return lengths, memory, memory.places[channel.rank]
        channel.refuse_memory(memory)
    with raise_on_all_ranks(channel.wire, OSError):
        private = mmap(-1, max(1, nbytes), flags=MAP_PRIVATE | MAP_ANONYMOUS)
    return lengths, private, 0
