"""Fail the collectives that wait for a worker that has ended, as gloo does when a peer's process exits."""

from __future__ import annotations

import time
from collections.abc import Collection

from mpi4py import MPI

from hpcdl.diagnostics.record import WAITS
from hpcdl.launch.private import process_groups

STUCK_S = 3.0
"""How long an operation may make no progress after a worker has ended. Its peers may still be finishing."""


class DepartureMonitor:
    """Samples this rank's process groups for operations that are stuck on an ended worker."""

    def __init__(self) -> None:
        self._stuck_since: dict[tuple[object, int], float] = {}

    def check(self, ranks: Collection[int]) -> None:
        """Abort the operations that are stuck waiting for these ranks of COMM_WORLD, whose workers have ended."""
        previous, self._stuck_since, now = self._stuck_since, {}, time.monotonic()
        groups = [group for group in process_groups() if group.name() == "hpcdl"]
        for group in groups:
            for lane in (group.lane, *group.message_lanes()):
                task = lane.first()
                if not hasattr(task, "operation") or not task.operation[WAITS]:  # none, or a callback
                    continue
                self._stuck_since[task, lane.moves] = since = previous.get((task, lane.moves), now)
                if now - since < STUCK_S:
                    continue
                departed = _translate_ranks(group.comm, ranks)
                # A collective needs every member; a message may be for any one that is left.
                if departed and (lane is group.lane or len(departed) == group.size() - 1):
                    lane.abort(
                        f"the spawned worker that was rank {departed[0]} of this process group has ended, but this one "
                        "still waits for it: all workers must make the same calls, for example as many training steps"
                    )


def _translate_ranks(comm: MPI.Comm, ranks: Collection[int]) -> list[int]:
    """Return the ranks in `comm` of those ranks of COMM_WORLD that are its members."""
    world = MPI.COMM_WORLD.Get_group()
    group = comm.Get_group()
    translated = world.Translate_ranks(sorted(ranks), group)
    world.Free()
    group.Free()
    return [rank for rank in translated if rank != MPI.UNDEFINED]
