"""What a long job runs out of: tags, communicators and shared memory."""

import ctypes
import errno
import mmap
import os
import random
import warnings
from contextlib import suppress
from unittest.mock import Mock

import cases
import numpy as np
import pytest
from mpi4py import MPI
from pretended import on_nodes

import hpcdl
from hpcdl.comm import memory, queues, start_and_wait
from hpcdl.comm.channel import channel

pytestmark = pytest.mark.ranks(2)


def ring_plan(value, comm):
    return hpcdl.plan_allreduce(np.full(20_000, value), comm, algorithm="ring")


def test_calls_and_plans_keep_their_own_sums_when_tags_come_round(comm, monkeypatch):
    monkeypatch.setattr(start_and_wait, "tags", lambda: 6)
    order = random.Random(comm.rank)
    with on_nodes(comm, "1+1") as on:
        oldest = ring_plan(0, on)
        for _ in range(4):
            plan = ring_plan(1, on)
            # The lengths differ, so that the calls' rounds end in another order than they have begun.
            calls = [(np.full(20_000 * (1 + number % 3), number), number) for number in range(2, 12)]
            started = [(hpcdl.iallreduce(x, on, algorithm="ring"), value) for x, value in calls]
            started += [(each.start(), value) for each, value in order.sample([(oldest, 0), (plan, 1)], 2)]
            for work, value in order.sample(started, len(started)):
                assert (work.result() == 2 * value).all()
            plan.close()


def test_a_plan_takes_no_tag_that_any_rank_still_holds(comm, monkeypatch):
    monkeypatch.setattr(start_and_wait, "tags", lambda: 6)
    with on_nodes(comm, "1+1") as on:
        plans = [ring_plan(value, on) for value in range(3)]
        plans[comm.rank].close()
        with pytest.raises(hpcdl.HpcdlError, match="tags for 3 open plans"):
            ring_plan(3, on)
        plans[1].close()
        assert (ring_plan(3, on)() == 6).all() and (plans[2]() == 4).all()


@pytest.mark.skipif(MPI.get_vendor()[0] != "MPICH", reason="others have tens of thousands")
@pytest.mark.thorough
def test_the_communicator_too_many_names_the_cause_and_the_remedy(comm):
    hpcdl.barrier(comm)
    taken = []
    with suppress(MPI.Exception):
        while len(taken) < 100_000:
            taken.append(MPI.COMM_SELF.Dup())
    try:
        for _ in range(2):
            taken.pop().Free()
        errors = []
        for first_call in (hpcdl.barrier, lambda on: hpcdl.ibarrier(on).wait()):
            errors.append((comm.Dup(), first_call))
        for on, first_call in errors:
            for call in (first_call, hpcdl.barrier):
                with pytest.raises(hpcdl.HpcdlError, match=r"run out of communicators.*comm\.Free\(\)"):
                    call(on)
            taken.append(on)
    finally:
        for each in taken:
            each.Free()
    with on_nodes(comm, "") as on:
        hpcdl.barrier(on)


needs_growth = pytest.mark.skipif(not memory.can_reserve_later(), reason="it needs Linux 5.14")


def touched_pages(shared):
    """Return the numbers of the pages of a node's memory that any rank has read or written."""
    pages = (ctypes.c_ubyte * (len(shared) // mmap.PAGESIZE))()
    assert ctypes.CDLL(None).mincore(ctypes.c_void_p(shared.address), ctypes.c_size_t(len(shared)), pages) == 0
    return {number for number, page in enumerate(pages) if page & 1}


@needs_growth
@pytest.mark.ranks(2, 3)
@pytest.mark.thorough(but="np2")
def test_shared_memory_is_small_at_first_and_no_call_touches_a_page_that_it_has_not_reserved(comm, monkeypatch):
    """Such a page would be a bus error where /dev/shm is full."""
    reserve, fallocate, mine = memory.Memory.reserve, os.posix_fallocate, set()

    def note(*ranges):
        for offset, length in ranges:
            mine.update(range(offset // mmap.PAGESIZE, -(-(offset + length) // mmap.PAGESIZE)))

    monkeypatch.setattr(memory.Memory, "reserve", lambda shared, ranges: reserve(shared, ranges) or note(*ranges))
    monkeypatch.setattr(os, "posix_fallocate", lambda file, *where: fallocate(file, *where) or note(where))
    for nodes in ("", "2+1")[: comm.size - 1]:
        for name in ("allreduce", "reduce", "reduce_scatter", "allgather", "alltoall", "broadcast", "scan"):
            queues.offer()
            mine.clear()
            with on_nodes(comm, nodes) as on:
                hpcdl.allreduce(np.ones(100), on)
                state = channel(on)
                if not state.queues:
                    pytest.skip("no memory is shared")
                assert len(mine) <= (6 if nodes else 3)
                for n in (1200, 6000, 60_000, 240_000):
                    for _ in range(4):  # which takes every turn of the slots
                        cases.call(name, "plain", np.ones(n, "f2" if n == 6000 else "f4"), on)
                    everybodys = comm.allgather(mine)
                    unreserved = touched_pages(state.queues.slots[0]._memory).difference(
                        *(everybodys[rank] for rank in state.node)
                    )
                    assert not any(comm.allgather(unreserved)), (nodes, name, n)


@needs_growth
@pytest.mark.ranks(2, 3)
@pytest.mark.thorough(only="np3")
@pytest.mark.parametrize("first_call", ["allreduce", "iallreduce", "allgatherv"])
def test_where_slots_cannot_grow_all_ranks_use_messages_after_one_warning(comm, monkeypatch, first_call):
    calls = {
        "allreduce": lambda x, on: hpcdl.allreduce(x, on),
        "iallreduce": lambda x, on: hpcdl.waitall([hpcdl.iallreduce(y, on) for y in (x, x.copy(), np.ones(2))])[0],
        "allgatherv": lambda x, on: hpcdl.allgatherv(x[None], on).sum(0),
    }
    for nodes, without_room in [("", [1]), ("", range(comm.size)), ("2+1", [0, 1])][: comm.size]:
        queues.offer()
        with on_nodes(comm, nodes) as on, monkeypatch.context() as patch, warnings.catch_warnings(record=True) as seen:
            hpcdl.barrier(on)
            if not channel(on).queues:
                pytest.skip("no memory is shared")
            warnings.simplefilter("always")
            if comm.rank in without_room:
                patch.setattr(
                    memory.Memory, "reserve", Mock(side_effect=OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))
                )
            for name in (first_call, first_call, *calls):
                assert (calls[name](np.ones(5000), on) == comm.size).all(), (nodes, name)
            assert ["No space left" in str(each.message) for each in seen] == [True] * (comm.rank == 0)
