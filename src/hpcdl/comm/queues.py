"""A node's queues in shared memory: new ones, and those that a freed communicator leaves to the next of its ranks."""

from __future__ import annotations

import threading
from collections.abc import Generator, Sequence
from typing import NamedTuple

from mpi4py import MPI

from hpcdl import kernel
from hpcdl.comm.memory import Memory, allocate, can_reserve_later
from hpcdl.kernel import Queue, fence
from hpcdl.kernel.instructions import SLOTS

SPARE = 4
"""How many are kept. Allocating and mapping them is most of what a new communicator costs."""
FIRST_BYTES = 4096
"""How much of each slot has its pages at first, in queues that grow."""


class Slots:
    """The part of a queue's slots that this rank may write to, because it has its pages. It grows on demand."""

    def __init__(self, memory: Memory, starts: Sequence[int], slot_bytes: int, reserved: int) -> None:
        """`starts` are the offsets of the slots in the memory, and `reserved` bytes of each have their pages."""
        self._memory, self._starts, self._slot_bytes, self._reserved = memory, starts, slot_bytes, reserved

    def reserve(self, nbytes: int) -> str:
        """Give the first `nbytes` of each slot their pages. Return why that failed, or "". It needs no other rank."""
        reserved, wanted = self._reserved, min(nbytes, self._slot_bytes)
        if wanted > reserved:
            try:
                self._memory.reserve([(start + reserved, wanted - reserved) for start in self._starts])
            except OSError as error:
                return f"{len(self._starts) * wanted:,} bytes in /dev/shm: {error}"
            self._reserved = wanted
        return ""


class Queues(tuple[Queue, Queue]):
    """INWARD and OUTWARD, with their `slots`. Where all ranks are on one node, they are the same."""

    slots: tuple[Slots, Slots]


def new_queues(
    wire: MPI.Intracomm, node: tuple[int, ...], inward_bytes: int, outward_bytes: int, *, grow: bool = False
) -> Generator[MPI.Request, None, Queues | str]:
    """Make queues with slots of these lengths; or return why any rank has no memory for them. A collective call.

    If they `grow`, a call must reserve what it writes beyond FIRST_BYTES of a slot.
    """
    problem = "" if kernel.NATIVE or fence.AVAILABLE else f"rank {wire.rank} has neither the C kernel nor libatomic"
    layout = [(0, outward_bytes)]  # each queue's offset in a rank's part, and the length of its two slots
    if len(node) < wire.size:
        layout.insert(0, (SLOTS + 2 * outward_bytes, inward_bytes))
    grow = grow and can_reserve_later()
    first = [each for at, nbytes in layout for each in ((at, SLOTS + FIRST_BYTES), (at + SLOTS + nbytes, FIRST_BYTES))]
    part = sum(SLOTS + 2 * nbytes for _, nbytes in layout)
    memory = yield from allocate(wire, node, part, problem, first if grow else ())
    if isinstance(memory, str):
        return memory
    written = node if len(node) == 2 else [wire.rank]  # two ranks trade their slots
    made, slots = [], []
    for at, nbytes in layout:
        made.append(Queue(memoryview(memory)[at:], node.index(wire.rank), len(node), memory.part, nbytes))
        starts = [memory.places[rank] + at + SLOTS + turn * nbytes for rank in written for turn in (0, 1)]
        slots.append(Slots(memory, starts, nbytes, FIRST_BYTES if grow else nbytes))
    queues = Queues((made[0], made[-1]))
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
    """Keep them for later communicators, in place of the oldest."""
    with _lock:
        _spares[:] = [*_spares, *spares][-SPARE:]


def offer() -> list[Spare]:
    """Take out all spares, so that no other communicator that is being set up offers them too."""
    with _lock:
        offered, _spares[:] = _spares[:], []
    return offered


def choose(offered: list[Spare], everybodys: Sequence[str], members: tuple[str, ...]) -> Queues | None:
    """Take the newest spare of these members that all ranks have offered, each as names with spaces between."""
    usable = {spare.name: spare for spare in offered if spare.members == members}
    # By rank 0's order: set-ups that overlap leave the spares in another order on each rank.
    for name in reversed(everybodys[0].split()):
        if name in usable and all(name in names.split() for names in set(everybodys)):
            offered.remove(usable[name])
            return usable[name].queues
    return None
