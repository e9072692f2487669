"""What is kept for a communicator goes with it; works, plans and the check in odd circumstances."""

from __future__ import annotations

import gc
import os
import signal
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path
from threading import Barrier, Timer, get_ident
from unittest.mock import Mock

import numpy as np
import pytest
from cases import FORMS, call
from conditions import until
from mpi4py import MPI

import hpcdl
from hpcdl.comm.channel import _channels, channel
from hpcdl.comm.progress import in_flight
from hpcdl.runtime.chain import Chain
from hpcdl.runtime.compile.messages import SEGMENT_BYTES
from hpcdl.runtime.compile.windowed import WINDOW
from hpcdl.runtime.plan import Plan, finish

pytestmark = pytest.mark.ranks(2)


def resident_kib() -> int:
    return int(Path("/proc/self/status").read_text().partition("VmRSS:")[2].split()[0])


@pytest.mark.parametrize("times", [100, pytest.param(3000, marks=pytest.mark.exhaustive)])
@pytest.mark.thorough
def test_communicators_leave_nothing_behind(comm: MPI.Intracomm, times: int) -> None:
    """MPICH has room for about 2,000 at once: were ours not freed with the user's, this would end early."""
    x = np.ones(10)

    def use_once() -> Plan:
        duplicate = comm.Dup()
        hpcdl.allreduce(x, duplicate, op="mean")
        with hpcdl.plan_allreduce(x, duplicate, op="mean") as plan:
            plan()
        plan = hpcdl.plan_allreduce(x, duplicate)  # left open
        duplicate.Free()
        return plan

    with pytest.raises(RuntimeError, match="closed"):
        use_once()()
    for _ in range(times // 6):
        use_once()
    gc.collect()
    before, files, channels = resident_kib(), len(os.listdir("/proc/self/fd")), len(_channels)
    for _ in range(times):
        use_once()
    gc.collect()
    assert resident_kib() - before < 8 * 1024
    assert len(os.listdir("/proc/self/fd")) <= files and len(_channels) <= channels
    assert (x == 1).all()


def test_a_dropped_work_still_ends(comm: MPI.Intracomm) -> None:
    """Nobody waits for it; its array must live for as long as MPI writes to it."""
    for _ in range(5):
        hpcdl.iallreduce(np.ones(10_000), comm, algorithm="ring")
        gc.collect()
    assert hpcdl.allreduce(np.ones(5), comm)[0] == comm.size
    hpcdl.barrier(comm)
    for work in list(in_flight):
        work.wait()
    until(lambda: not in_flight)  # the progress thread marks a work as done before it removes it


def test_two_threads_on_communicators_of_their_own(comm: MPI.Intracomm) -> None:
    if MPI.Query_thread() < MPI.THREAD_MULTIPLE:
        pytest.skip("this MPI has no THREAD_MULTIPLE")
    comms = [comm.Dup(), comm.Dup()]

    def repeat(me: int) -> list[float]:
        return [hpcdl.allreduce(np.full(1000 * (me + 1), step + me), comms[me])[-1] for step in range(30)]

    with ThreadPoolExecutor(2) as threads:
        sums = list(threads.map(repeat, (0, 1)))
    for me in (0, 1):
        assert sums[me] == [(step + me) * comm.size for step in range(30)]
        comms[me].Free()


def test_two_threads_make_a_communicators_first_call_at_once(comm: MPI.Intracomm) -> None:
    if MPI.Query_thread() < MPI.THREAD_MULTIPLE:
        pytest.skip("this MPI has no THREAD_MULTIPLE")
    together = Barrier(2)

    def ask(own: MPI.Intracomm, ranks: Callable[[MPI.Intracomm], float]) -> float:
        together.wait()
        return ranks(own)

    for _ in range(5):
        own = comm.Dup()
        with ThreadPoolExecutor(2) as threads:
            # Only one of them is a collective, as nobody knows which comes first.
            asked = [hpcdl.local_size, lambda own: hpcdl.allreduce(np.ones(3), own)[0]]
            assert [*threads.map(ask, (own, own), asked)] == [2, 2]
        own.Free()


class WithoutPersistence(MPI.Intracomm):
    """As MPI was before version 4."""

    def Allreduce_init(self, *_: object) -> None:
        raise NotImplementedError


def test_a_thread_may_run_a_plan_while_another_calls_whatever_mpi_can_do(
    comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As gradients are reduced during backward: the ranks begin the two in no fixed order."""
    monkeypatch.setattr("hpcdl.settings.SHARED", False)
    own = channel(comm)
    for kind in (MPI.Intracomm, WithoutPersistence):
        own.wire = kind(own.wire)
        plan = hpcdl.plan_allreduce(np.ones(3), comm)
        ways = [plan.start, lambda: hpcdl.ibarrier(comm)]
        works = [way() for way in (ways if comm.rank else ways[::-1])]
        for work in works:
            work.wait()
        assert plan.result().tolist() == [2] * 3


@pytest.mark.thorough
def test_plans_made_thousands_of_operations_apart_are_kept_apart(comm: MPI.Intracomm) -> None:
    plans = [hpcdl.plan_allreduce(x := np.ones(3), comm, algorithm="ring")]
    for _ in range(8191):
        hpcdl.barrier(comm)
    plans.append(hpcdl.plan_allreduce(y := np.ones(5000), comm, algorithm="ring"))
    for work in [plan.start() for plan in (plans if comm.rank else plans[::-1])]:
        work.wait()
    assert (x == 2).all() and (y == 2).all()


@pytest.mark.filterwarnings("ignore:Setting the strides:DeprecationWarning")
@pytest.mark.filterwarnings("ignore:Setting the (shape|dtype) on a NumPy array:DeprecationWarning")
def test_a_kept_plan_notices_that_its_array_has_changed(comm: MPI.Intracomm) -> None:
    torch = pytest.importorskip("torch", reason="torch is not installed")
    x = np.ones(4)
    for _ in range(3):
        hpcdl.allreduce(x, comm)
    assert (x == comm.size**3).all()
    x.__setstate__(np.full(6, 2.0).__reduce__()[2])  # other memory
    assert (hpcdl.allreduce(x, comm) == 2 * comm.size).all()
    assert x.size == 6
    x.shape = (2, 3)
    assert (hpcdl.allreduce(x, comm) == 2 * comm.size**2).all()
    x.dtype = np.int64
    x[...] = 3
    assert (hpcdl.allreduce(x, comm) == 3 * comm.size).all()
    x.flags.writeable = False
    with pytest.raises(TypeError, match="read-only"):
        hpcdl.allreduce(x, comm)
    square = np.zeros((3, 3))
    hpcdl.allreduce(square, comm)
    if comm.rank == 0:
        square.strides = square.strides[::-1]  # transposed on one rank alone
    square[...] = np.arange(9).reshape(3, 3)
    assert (hpcdl.allreduce(square, comm) == 2 * np.arange(9).reshape(3, 3)).all()
    t, alive = torch.ones(3), []
    hpcdl.allreduce(t, comm)
    for other in (torch.full((3,), 5.0), torch.full((6,), 5.0)[::2], torch.full((4,), 5, dtype=torch.int64)):
        alive.append(t.detach())  # the memory that it leaves lives on
        t.data = other
        assert (hpcdl.allreduce(t, comm) == 5 * comm.size).all() and (other == 5 * comm.size).all()
    other = torch.ones(4)
    torch.utils.swap_tensors(t, other)  # which refuses tensors that somebody watches
    assert (hpcdl.allreduce(t, comm) == comm.size).all() and (other == 5 * comm.size).all()


def test_some_ranks_may_keep_their_array_where_others_come_with_a_new_one(comm: MPI.Intracomm) -> None:
    kept = {n: np.empty(n, np.float32) for n in (3, 30_000, 300_000)}
    for step in range(40):
        for n, mine in kept.items():
            x = np.empty(n, np.float32) if (step >> comm.rank) % 3 == 0 else mine
            x[:] = step + comm.rank
            assert (hpcdl.allreduce(x, comm) == comm.size * step + sum(range(comm.size))).all()


def test_what_was_started_keeps_no_array_when_it_is_over(comm: MPI.Intracomm) -> None:
    gc.disable()
    try:
        for algorithm in hpcdl.algorithms():
            x = np.ones(1000)
            watch = weakref.ref(x)
            hpcdl.iallreduce(x, comm, algorithm=algorithm).wait()
            del x
            assert watch() is None, algorithm
    finally:
        gc.enable()


@pytest.mark.ranks(2, 3)
def test_the_first_call_alone_needs_all_ranks(comm: MPI.Intracomm) -> None:
    """Whichever it is: what a rank then asks for by itself waits for nobody."""
    own = comm.Dup()
    hpcdl.local_rank(own)
    if comm.rank == 1:
        assert hpcdl.choose(1 << 20, own) in hpcdl.algorithms()
        assert hpcdl.explain(8, own) and hpcdl.share(5, own) and hpcdl.local_size(own) == comm.size
    comm.Barrier()
    own.Free()


@pytest.mark.ranks(2, 3)
def test_scratch_does_not_grow_with_the_array(comm: MPI.Intracomm) -> None:
    for n in (1000, 3 << 20):
        x, y = np.empty(n, np.float32), hpcdl.empty(n, "float32", comm)
        for name in ("ring", "halving", "folded", "binary_blocks", "circulant", "tree", "direct", "shared", "by_node"):
            if name != "halving" or comm.size in (2, 4):
                with hpcdl.plan_allreduce(x, comm, algorithm=name) as plan:
                    senders = {"shared": 0, "by_node": 0, "direct": comm.size - 1}.get(name, 1)
                    assert plan.scratch_bytes <= senders * WINDOW * SEGMENT_BYTES, name
        with hpcdl.plan_allreduce(y, comm, algorithm="shared") as plan:
            assert plan.scratch_bytes == 0


class Alarm(Exception):
    """What a signal's handler raises."""


def ring(*_: object) -> None:
    raise Alarm


@pytest.mark.parametrize("shared", [True, False])
@pytest.mark.exhaustive
def test_who_was_interrupted_is_told_so_at_the_next_call_and_so_are_those_who_wait_for_him(
    shared: bool, comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In whatever form of call, and wherever in it."""
    monkeypatch.setattr("hpcdl.settings.SHARED", shared)
    monkeypatch.setattr("hpcdl.diagnostics.watch.TICK_S", 0.02)
    kept, x = np.ones(1000), np.ones(1000)
    ways: list[Callable[[MPI.Intracomm, Plan], object]] = [
        lambda own, plan: hpcdl.allreduce(x, own),
        lambda own, plan: hpcdl.allreduce(kept, own),
        lambda own, plan: hpcdl.iallreduce(x, own).wait(),
        lambda own, plan: plan(),
        lambda own, plan: plan.start().wait(),
        lambda own, plan: hpcdl.plan_allreduce(x, own),
        lambda own, plan: hpcdl.barrier(own),
    ]

    def go_on(own: MPI.Intracomm) -> None:
        while True:  # one call may be over, as he had come to it
            hpcdl.allreduce(x, own)

    before = signal.signal(signal.SIGUSR2, ring)
    for way in ways:
        own = comm.Dup()
        hpcdl.allreduce(kept, own)
        plan = hpcdl.plan_allreduce(x, own, algorithm="auto" if shared else "ring")
        comm.Barrier()
        if comm.rank == 0:
            Timer(0.05, signal.pthread_kill, (get_ident(), signal.SIGUSR2)).start()
            with pytest.raises(Alarm):
                way(own, plan)
            for again in ways:
                with pytest.raises(hpcdl.HpcdlError, match=r"interrupted half-way.*The cause was Alarm"):
                    again(own, plan)
        comm.Barrier()
        if comm.rank:
            with pytest.raises(hpcdl.RankEndedError, match=r"interrupted.*The cause was Alarm"):
                go_on(own)
        comm.Barrier()
        own.Free()
    signal.signal(signal.SIGUSR2, before)
    own = comm.Dup()
    with monkeypatch.context() as patch:
        patch.setattr("hpcdl.comm.peer_info.exchange", ring)  # in the very first call
        with pytest.raises(Alarm):
            hpcdl.allreduce(x, own)
    with pytest.raises(hpcdl.HpcdlError, match=r"interrupted half-way.*The cause was Alarm"):
        hpcdl.allreduce(x, own)
    own.Free()


class Unprintable(Exception):
    def __repr__(self):
        raise AttributeError("no such attribute")


@pytest.mark.parametrize(("error", "cause"), [(Alarm(), "Alarm"), (Unprintable(), "unknown")], ids=["plain", "no repr"])
def test_an_error_in_a_blocking_wait_stays_itself_and_is_named_later(comm, error, cause):
    own = comm.Dup()
    hpcdl.barrier(own)

    def steps():
        try:
            yield
        except BaseException as closing:
            channel(own).interrupt(closing)
            raise

    def wait(request):
        raise error

    with pytest.raises(type(error)):
        finish(steps(), wait)
    with pytest.raises(hpcdl.HpcdlError, match=f"The cause was {cause}"):
        hpcdl.barrier(own)
    own.Free()


@pytest.mark.parametrize("place", ["Plan.start", "Work.drive"])
def test_a_handlers_error_in_a_chain_of_plans_makes_the_communicator_unusable(comm, monkeypatch, place):
    """A handler may raise any error. The chain's run is then left half-way, and nothing drives it."""
    own, x = comm.Dup(), np.ones(1000)
    plan = hpcdl.plan_allreduce(x, own)
    comm.Barrier()
    with monkeypatch.context() as patch:
        patch.setattr(f"hpcdl.runtime.plan.{place}", Mock(side_effect=TimeoutError("alarm")))
        with pytest.raises(TimeoutError, match="alarm"):
            Chain(iter([plan])).wait()
    with pytest.raises(hpcdl.HpcdlError, match="interrupted"):
        plan()
    comm.Barrier()
    own.Free()


@pytest.mark.parametrize("shared", [True, False])
def test_who_lacks_the_memory_is_every_ranks_error(
    shared: bool, comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For the result, or only for the scratch; and all can go on."""
    monkeypatch.setattr("hpcdl.settings.SHARED", shared)
    monkeypatch.setattr("hpcdl.diagnostics.watch.TICK_S", 0.02)
    for error, form in product((MemoryError("no room for 8 bytes"), RuntimeError("no room for 8 bytes")), FORMS):
        own = comm.Dup()
        with monkeypatch.context() as patch:
            if comm.rank:
                patch.setattr("hpcdl.runtime.arguments._out_shape", Mock(side_effect=error))
                patch.setattr("hpcdl.runtime.host.programs.new_scratch", Mock(side_effect=error))
            for collective in ("alltoall", "allreduce"):
                with pytest.raises(hpcdl.UnsupportedArrayError, match=f"{type(error).__name__}: no room for 8 bytes"):
                    call(collective, form, np.ones(1 << 18), own, algorithm="direct")
        assert hpcdl.allreduce(np.ones(3), own)[0] == 2
        own.Free()
    assert hpcdl.allreduce(np.ones(3), comm)[0] == 2


@pytest.mark.ranks(2)
def test_a_forked_child_does_not_finalise_its_parents_garbage(comm):
    """That of a plan calls MPI, whose lock the progress thread may have held at the fork."""
    plan = hpcdl.plan_allreduce(np.ones(1 << 16), comm, algorithm="ring")
    plan()
    gc.disable()
    try:
        plan.cycle, alive = plan, weakref.ref(plan)
        del plan
        if not (child := os.fork()):
            gc.collect()
            os._exit(alive() is None)
    finally:
        gc.enable()
    assert os.waitpid(child, 0)[1] == 0
    gc.collect()
    assert alive() is None
