"""A node's queues in shared memory: new ones, and those that a freed communicator leaves to the next of its ranks."""

from __future__ import annotations

import threading
from collections.abc import Generator, Sequence
from mmap import PAGESIZE
from typing import NamedTuple

from mpi4py import MPI

from hpcdl import kernel
from hpcdl.comm.memory import Memory, allocate, can_reserve_later
from hpcdl.kernel import Queue, fence
from hpcdl.kernel.instructions import SLOTS

MAX_SPARES = 4
"""Allocating and mapping queues is most of what a new communicator costs."""
INITIAL_SLOT_BYTES = 4096
"""How much of each slot has its pages at first, in queues that grow."""


class Slots:
    """The part of a queue's slots that this rank may write to, because it has its pages. It grows on demand."""

    def __init__(self, memory: Memory, starts: Sequence[int], slot_bytes: int, reserved: int) -> None:
        """`starts` are the offsets of the slots in the memory, and `reserved` bytes of each have their pages."""
        self._memory, self._starts, self._slot_bytes, self._reserved = memory, starts, slot_bytes, reserved

    def reserve(self, nbytes: int) -> str:
        """Give the first `nbytes` of each slot their pages. Return why that failed, or "". It needs no other rank."""
        reserved = self._reserved
        requested_bytes = min(-(-nbytes // PAGESIZE) * PAGESIZE, self._slot_bytes)
        if requested_bytes > reserved:
            try:
                self._memory.reserve([(start + reserved, requested_bytes - reserved) for start in self._starts])
            except OSError as error:
                return f"{len(self._starts) * requested_bytes:,} bytes in /dev/shm: {error}"
            self._reserved = requested_bytes
        return ""


class Queues(tuple[Queue, Queue]):
    """INWARD and OUTWARD, with their `slots`. Where all ranks are on one node, they are the same."""

    slots: tuple[Slots, Slots]


def new_queues(
    wire: MPI.Intracomm, node: tuple[int, ...], inward_bytes: int, outward_bytes: int, *, grow: bool = False
) -> Generator[MPI.Request, None, Queues | str]:
    """Make queues with slots of these lengths; or return why any rank has no memory for them. A collective call.

    If they `grow`, a call must reserve what it writes beyond INITIAL_SLOT_BYTES of a slot.
    """
    problem = "" if kernel.NATIVE or fence.AVAILABLE else f"rank {wire.rank} has neither the C kernel nor libatomic"
    layout = [(0, outward_bytes)]  # each queue's offset in a rank's part, and the length of its two slots
    if len(node) < wire.size:
        layout.insert(0, (SLOTS + 2 * outward_bytes, inward_bytes))
    grow = grow and can_reserve_later()
    initial_ranges = [
        byte_range
        for offset, nbytes in layout
        for byte_range in ((offset, SLOTS + INITIAL_SLOT_BYTES), (offset + SLOTS + nbytes, INITIAL_SLOT_BYTES))
    ]
    part_bytes = sum(SLOTS + 2 * nbytes for _, nbytes in layout)
    memory = yield from allocate(wire, node, part_bytes, problem, initial_ranges if grow else ())
    if isinstance(memory, str):
        return memory
    writable_ranks = node if len(node) == 2 else [wire.rank]  # two ranks trade their slots
    kernel_queues, slots = [], []
    for offset, nbytes in layout:
        kernel_queues.append(Queue(memoryview(memory)[offset:], node.index(wire.rank), len(node), memory.part, nbytes))
        starts = [memory.places[rank] + offset + SLOTS + slot * nbytes for rank in writable_ranks for slot in (0, 1)]
        slots.append(Slots(memory, starts, nbytes, INITIAL_SLOT_BYTES if grow else nbytes))
    queues = Queues((kernel_queues[0], kernel_queues[-1]))
    queues.slots = slots[0], slots[-1]
    return queues


class Spare(NamedTuple):
    """The queues of a freed communicator, with no run in them."""

    name: str
    """Equal on ranks that have freed the same communicator after the same number of calls."""
    members: tuple[str, ...]
    queues: Queues


_spares: list[Spare] = []
_lock = threading.Lock()


def keep(spares: Sequence[Spare]) -> None:
    """Keep spare queues for later communicators, in place of the oldest."""
    with _lock:
        _spares[:] = [*_spares, *spares][-MAX_SPARES:]


def offer() -> list[Spare]:
    """Take out all spares, so that no other communicator that is being set up offers them too."""
    with _lock:
        offered, _spares[:] = _spares[:], []
    return offered


def choose(offered: list[Spare], names_by_rank: Sequence[str], members: tuple[str, ...]) -> Queues | None:
    """Take the newest spare of these members that all ranks offer. Each rank's names are separated by spaces."""
    usable = {spare.name: spare for spare in offered if spare.members == members}
    # By rank 0's order: set-ups that overlap leave the spares in another order on each rank.
    for name in reversed(names_by_rank[0].split()):
        if name in usable and all(name in names.split() for names in set(names_by_rank)):
            offered.remove(usable[name])
            return usable[name].queues
    return None
