"""Works in flight, plans, communicators and operations; test_matrix.py tries every collective in every form."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import reduce
from itertools import product
from typing import Any

import numpy as np
import pytest
from cases import COLLECTIVES, FORMS, call
from mpi4py import MPI

import hpcdl
from hpcdl import collectives
from hpcdl.collectives import Send, schedule

pytestmark = [pytest.mark.ranks(2, 3), pytest.mark.thorough(only=["np1", "np5", "np8"])]


def total(comm: MPI.Intracomm, more: int = 0) -> int:
    """The sum of rank + more."""
    return sum(rank + more for rank in range(comm.size))


@pytest.mark.ranks(1, 2, 3, 5)
def test_reduce_scatter_and_allgather_make_an_allreduce(comm: MPI.Intracomm) -> None:
    for n in (0, 1, comm.size + 1, 37):
        x = np.arange(n) + comm.rank
        hpcdl.reduce_scatter(x, comm)
        hpcdl.allgather(x, comm, out=x)
        assert (x == np.arange(n) * comm.size + total(comm)).all()


@pytest.mark.ranks(1, 2, 3, 5, 8)
def test_works_complete_in_any_order(comm: MPI.Intracomm) -> None:
    """One rank waits for the first, the next for the last: nobody may depend on the others' order."""
    works = [
        hpcdl.iallreduce(np.full(1000 + k, comm.rank + k), comm, algorithm=name)
        for k, name in enumerate(collectives.names(comm.size) * 2)
    ]
    ordered = works if comm.rank % 2 else works[::-1]
    for work in ordered:
        work.wait()
    for k, work in enumerate(works):
        assert (work.result() == total(comm, k)).all()


def test_mpis_own_works_keep_their_order(comm: MPI.Intracomm) -> None:
    """Some ranks look after a work before they start the next, some do not."""
    works = []
    for k, name in enumerate(["native", "ring", "native", "native", "doubling"]):
        works.append(hpcdl.iallreduce(np.full(100 + k, comm.rank + k), comm, algorithm=name))
        until = time.monotonic() + (0.05 if comm.rank % 2 else 0)
        while time.monotonic() < until:  # long enough for the others to have started theirs
            works[0].is_completed()
    for work in works if comm.rank % 3 else works[::-1]:
        work.wait()
    for k, work in enumerate(works):
        assert (work.result() == total(comm, k)).all()


def test_a_blocking_call_lets_the_others_works_go_on(comm: MPI.Intracomm) -> None:
    work = hpcdl.iallreduce(np.full(3000, 1), comm, algorithm="ring")
    if comm.rank % 2:
        work.wait()
    assert hpcdl.allreduce(np.ones(5, int), comm)[0] == comm.size
    assert (work.result() == comm.size).all()


def test_a_plan_says_why_it_cannot_be_called(comm: MPI.Intracomm) -> None:
    plan = hpcdl.plan_allreduce(np.ones(100_000), comm)
    for first in range(comm.size):
        if comm.rank != first:
            comm.Barrier()  # or the progress thread could complete the first rank's run
        work = plan.start()
        if comm.rank == first:
            with pytest.raises(RuntimeError, match="in flight; wait for its work first"):
                plan()
            comm.Barrier()
        work.wait()
    plan.close()
    plan.close()
    with pytest.raises(RuntimeError, match="closed; make another"):
        plan()


def test_private_messages_never_meet_the_users(comm: MPI.Intracomm) -> None:
    """Messages of any tag from any source are in flight on the user's communicator meanwhile."""
    inbox = np.zeros(4)
    request = comm.Irecv(inbox, MPI.ANY_SOURCE, MPI.ANY_TAG)
    x = np.ones(1000)
    hpcdl.allreduce(x, comm)
    comm.Send(np.full(4, 9.0), (comm.rank + 1) % comm.size, 0)
    request.Wait()
    assert (inbox == 9).all()
    assert (x == comm.size).all()


def test_any_intracommunicator_will_do(comm: MPI.Intracomm) -> None:
    half = comm.Split(comm.rank % 2, -comm.rank)  # the order turned round
    x = np.array([1 << comm.rank])
    hpcdl.allreduce(x, half)
    assert x[0] == sum(1 << rank for rank in range(comm.rank % 2, comm.size, 2))
    half.Free()
    assert hpcdl.allreduce(np.ones(3), MPI.COMM_SELF).tolist() == [1, 1, 1]
    assert hpcdl.allreduce(np.ones(3)).tolist() == [MPI.COMM_WORLD.size] * 3


def test_what_is_no_intracommunicator_is_refused(comm: MPI.Intracomm) -> None:
    for wrong in (3, "world", MPI.COMM_WORLD.group):
        with pytest.raises(TypeError, match="intracommunicator"):
            hpcdl.allreduce(np.ones(1), wrong)
    with pytest.raises(ValueError, match="COMM_NULL"):
        hpcdl.allreduce(np.ones(1), MPI.COMM_NULL)
    hpcdl.barrier(comm)


@pytest.mark.thorough
def test_the_bits_of_all_ranks_are_combined(comm: MPI.Intracomm) -> None:
    """By our names and by MPI's own, which stand for the usual operations too."""
    ops = {
        "band": (np.bitwise_and, MPI.BAND), "bor": (np.bitwise_or, MPI.BOR), "bxor": (np.bitwise_xor, MPI.BXOR),
        "sum": (np.add, MPI.SUM), "prod": (np.multiply, MPI.PROD),
        "min": (np.minimum, MPI.MIN), "max": (np.maximum, MPI.MAX),
    }  # fmt: skip
    algorithms = (*collectives.names(comm.size), "shared", "native", "auto")
    for algorithm, (name, (combine, mpis)) in product(algorithms, ops.items()):
        for dtype in ("int8", "uint16", "uint64", "bool"):
            # As many as an instruction of Open MPI adds at once, which saturates; and some more.
            limit = 2 if dtype == "bool" else 59999
            parts = [((np.arange(137) * 2999 + rank * 4001) % limit).astype(dtype) for rank in range(comm.size)]
            for op in (name, mpis):
                mine = parts[comm.rank].copy()
                hpcdl.allreduce(mine, comm, op=op, algorithm=algorithm)
                assert (mine == reduce(combine, parts)).all(), (algorithm, name, dtype)
            if algorithm in ("native", "auto"):  # which may be native, too
                with hpcdl.plan_allreduce(parts[comm.rank], comm, op=name, algorithm=algorithm) as plan:
                    assert (plan() == mine).all(), (algorithm, name, dtype)
    for dtype in ("float32", "float16", "complex64"):
        with pytest.raises(hpcdl.UnsupportedArrayError, match="bxor requires integers or bool"):
            hpcdl.allreduce(np.ones(2, dtype), comm, op="bxor")


@pytest.mark.ranks(1, 2, 3, 5)
def test_choose_names_an_algorithm_that_serves(comm: MPI.Intracomm) -> None:
    for collective, kind, dtype in product(COLLECTIVES, ("private", "shared", "device"), ("float32", "float16")):
        able = collectives.names(comm.size, collective)
        if kind != "device":
            able.append("shared")
        for nbytes in (0, 8, 1 << 10, 1 << 20, 1 << 30):
            name = hpcdl.choose(nbytes, comm, collective=collective, kind=kind, dtype=dtype)
            assert name in able
            call(collective, "plain", np.ones(5, dtype), comm, algorithm=name)
    if comm.size > 2:  # on two the algorithms are one
        assert hpcdl.choose(8, comm, kind="device") == "stream"
    assert comm.size == 1 or hpcdl.choose(1 << 20, comm, kind="shared") == "shared"


# ---- bytes are counted where they are sent: what the schedule says, in each form, and none within a node ------------


def sent(call: Callable[[], Any]) -> int:
    before = hpcdl.sent_bytes()
    call()
    return hpcdl.sent_bytes() - before


@pytest.mark.ranks(1, 2, 3, 5)
def test_what_is_sent_is_what_the_schedule_says(comm: MPI.Intracomm) -> None:
    n = 3000
    x = np.ones(n, np.float32)
    for name in ("ring", "folded", "binary_blocks", "circulant", "doubling", "direct", "tree"):
        steps = [step for steps in schedule(name, comm.size, n).rounds(comm.rank) for step in steps]
        expected = sum(step.span.size for step in steps if isinstance(step, Send)) * 4
        for form in FORMS:
            assert sent(lambda form=form, name=name: call("allreduce", form, x, comm, algorithm=name)) == expected
        with hpcdl.plan_allreduce(x, comm, algorithm=name) as plan:
            assert sent(lambda plan=plan: (plan(), plan(), plan.start().wait())) == 3 * expected


def test_16_bits_travel_as_they_are_added_and_shared_memory_sends_nothing(comm: MPI.Intracomm) -> None:
    x, elements = np.ones(6000, np.float16), 6000 - 6000 // comm.size
    # Partial sums travel in float32, and two ranks have none.
    assert sent(lambda: hpcdl.allreduce(x, comm, algorithm="ring")) == elements * (2 + (4 if comm.size > 2 else 2))
    assert sent(lambda: hpcdl.allreduce(x, comm, algorithm="direct")) == elements * (2 + 2)
    shared = hpcdl.empty(4000, comm=comm)
    assert sent(lambda: hpcdl.allreduce(shared, comm)) == 0
