"""Across nodes, the check before each collective keeps its buffers for as long as MPI uses them."""

from __future__ import annotations

import numpy as np
import pytest
from mpi4py import MPI
from pretended import on_nodes

import hpcdl
from hpcdl.comm.channel import channel


@pytest.mark.ranks(3)
def test_the_scratch_of_a_pending_check_is_no_other_calls(comm: MPI.Intracomm) -> None:
    with on_nodes(comm, "1+1+1") as spread:
        hpcdl.barrier(spread)
        if comm.rank > 0:
            comm.Barrier()  # so that rank 0's checks cannot complete before it has looked
        works = [hpcdl.ibarrier(spread), *(hpcdl.iallreduce(np.full(100, n), spread) for n in range(2))]
        spare = len(channel(spread).spare)
        if comm.rank == 0:
            comm.Barrier()
        works[0].wait()
        assert [work.result()[0] for work in works[1:]] == [0, 3]
        assert comm.bcast((spare, len(channel(spread).spare))) == (0, 3)


@pytest.mark.ranks(3)
@pytest.mark.parametrize("late", range(3))
@pytest.mark.thorough(but="0")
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
