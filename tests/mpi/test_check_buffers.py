"""Across nodes, the check before each collective keeps its buffers for as long as MPI uses them."""

from __future__ import annotations

import weakref
from typing import Any

import numpy as np
import pytest
from mpi4py import MPI
from pretended import on_nodes

import hpcdl
from hpcdl.ranks.channel import channel


class Recording(MPI.Intracomm):
    """Records weak references to the buffers of each Iallreduce, for which mpi4py keeps no reference."""

    buffers: list[weakref.ref[Any]]

    def Iallreduce(self, sent: Any, received: Any, op: MPI.Op = MPI.SUM) -> MPI.Request:
        for message in (received,) if sent is MPI.IN_PLACE else (sent, received):
            buffer = message[0] if isinstance(message, list | tuple) else message
            while isinstance(getattr(buffer, "base", None), np.ndarray):  # a view may die if its owner lives
                buffer = buffer.base
            self.buffers.append(weakref.ref(buffer))
        return super().Iallreduce(sent, received, op)


@pytest.mark.ranks(3)
def test_the_buffers_of_pending_checks_stay_alive(comm: MPI.Intracomm) -> None:
    with on_nodes(comm, "2+1") as spread:
        wire = channel(spread).wire = Recording(channel(spread).wire)
        wire.buffers = []
        if comm.rank > 0:
            comm.Barrier()  # so that rank 0's checks cannot complete before it has looked
        works = [hpcdl.ibarrier(spread), *(hpcdl.iallreduce(np.ones(100), spread) for _ in range(2))]
        alive = [buffer() is not None for buffer in wire.buffers]
        if comm.rank == 0:
            comm.Barrier()
        alive = comm.bcast(alive)
        for work in works:
            work.wait()
    assert alive and all(alive)


@pytest.mark.ranks(3)
@pytest.mark.parametrize("late", range(3))
def test_ranks_agree_when_one_is_late_and_the_others_allocate_meanwhile(comm: MPI.Intracomm, late: int) -> None:
    with on_nodes(comm, "2+1") as spread:
        hpcdl.barrier(spread)
        if comm.rank == late:
            comm.Barrier()
        works = [hpcdl.iallreduce(np.ones(length), spread) for length in (100, 200)]
        np.array([0.25, 0.75])  # NumPy reuses the 16 bytes that were freed last
        if comm.rank != late:
            comm.Barrier()
        assert all((work.result() == comm.size).all() for work in works)
