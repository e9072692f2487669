"""A node's queues in shared memory: new ones, and those that a freed communicator leaves to the next of its ranks."""

from __future__ import annotations

import threading
from collections.abc import Generator, Sequence
from typing import NamedTuple, TypeAlias

from mpi4py import MPI

from hpcdl import kernel
from hpcdl.comm.memory import allocate
from hpcdl.kernel import Queue, fence
from hpcdl.kernel.instructions import SLOTS

Queues: TypeAlias = tuple[Queue, Queue]
"""INWARD and OUTWARD. Where all ranks are on one node, they are the same."""

SPARE = 4
"""How many are kept. Allocating and mapping them is most of what a new communicator costs."""


def new_queues(
    wire: MPI.Intracomm, node: tuple[int, ...], inward_bytes: int, outward_bytes: int
) -> Generator[MPI.Request, None, Queues | str]:
    """Make queues with slots of these lengths; or return why any rank has no memory for them. A collective call."""
    problem = "" if kernel.NATIVE or fence.AVAILABLE else f"rank {wire.rank} has neither the C kernel nor libatomic"
    first, alone = SLOTS + 2 * outward_bytes, len(node) == wire.size
    memory = yield from allocate(wire, node, first if alone else first + SLOTS + 2 * inward_bytes, problem)
    if isinstance(memory, str):
        return memory
    place = node.index(wire.rank), len(node), memory.part
    outward = Queue(memory, *place, outward_bytes)
    return outward if alone else Queue(memoryview(memory)[first:], *place, inward_bytes), outward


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
