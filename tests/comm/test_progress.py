"""Non-blocking means what it means in MPI: a start never blocks, and a call completes whatever its rank does next."""

import random
import threading
import time
from contextlib import nullcontext, suppress
from pathlib import Path

import numpy as np
import pytest
from conditions import until
from limits import HANG_S
from mpi4py import MPI
from pretended import on_nodes

import hpcdl
from hpcdl import kernel
from hpcdl.comm import progress, queues
from hpcdl.comm.channel import channel
from hpcdl.testing import run_ranks

on_ranks = pytest.mark.ranks(2, 3)
LENGTHS = (5, 1 << 19)


@pytest.fixture(params=["one node", "nodes"])
def new(comm, request):
    """A communicator that hpcdl has not used; those made from it are on the same nodes."""
    with on_nodes(comm, f"{comm.size - 1}+1" if request.param == "nodes" else "") as on:
        yield on


def before_the_others(comm, start):
    """Return what `start` does, which on rank 0 has returned before any other rank calls it."""
    if comm.rank:
        comm.Barrier()
    started = start()
    if not comm.rank:
        comm.Barrier()
    return started


def until_the_thread_sleeps():
    """`_asleep` alone also holds for a thread that has been woken but has not run yet."""
    progress.engine.wake()  # in case no call has started it
    until(lambda: progress.engine.idle and progress.engine._asleep)


@on_ranks
@pytest.mark.parametrize("algorithm", ["auto", "by_node", "native"])
@pytest.mark.thorough(but=["np2", "native"])
def test_no_start_waits_for_another_rank_and_the_calls_keep_their_order(comm, new, algorithm):
    def start():
        sums = [hpcdl.iallreduce(np.full(n, n), new, algorithm=algorithm) for n in LENGTHS * 2]
        return sums, hpcdl.ibarrier(new), hpcdl.iallreduce("no array", new), hpcdl.igather(np.ones(2), new)

    for _ in ("the first call", "later calls"):
        sums, barrier, refused, gathered = before_the_others(comm, start)
        assert gathered.result() is None if comm.rank else gathered.result().shape == (2 * comm.size,)
        with pytest.raises(hpcdl.UnsupportedArrayError, match="is not an array"):
            refused.wait()
        while not barrier.is_completed():
            pass
        for work in sums[:: 1 if comm.rank else -1]:
            assert (work.result() == comm.size * work.result().size).all()


@on_ranks
def test_a_group_of_tensors_starts_at_once_too(comm, new):
    torch = pytest.importorskip("torch", reason="torch is not installed")
    from hpcdl.torch import grouped_iallreduce

    def start():
        return [grouped_iallreduce([torch.ones(3)], new, algorithm=name) for name in ("native", "auto")]

    assert all((work.result()[0] == comm.size).all() for work in before_the_others(comm, start))


@on_ranks
@pytest.mark.parametrize("algorithm", ["auto", "native"])
def test_first_calls_on_two_communicators_may_start_in_either_order(comm, new, algorithm):
    comms = [new.Dup(), new.Dup()]
    works = [hpcdl.iallreduce(np.ones(3), each, algorithm=algorithm) for each in comms[:: 1 if comm.rank else -1]]
    assert all((work.result() == comm.size).all() for work in works)
    for each in comms:
        each.Free()


@on_ranks
def test_a_pending_first_call_disturbs_neither_mpis_collectives_nor_a_receive_of_any_tag(comm, new):
    """Open MPI's MPI_Comm_idup fails the first, and its MPI_Comm_create_group the second."""
    chance = random.Random(comm.rank)
    for _ in range(15):
        fresh, x = new.Dup(), np.ones(5)
        standing = fresh.Irecv(bytearray(64), MPI.ANY_SOURCE, MPI.ANY_TAG)
        work = hpcdl.iallreduce(np.ones(3), fresh)
        for _ in range(chance.choice([0, 2, 5, 30])):
            work.is_completed()
        fresh.Iallreduce(MPI.IN_PLACE, x).Wait()
        assert x[0] == work.result()[0] == comm.size and not standing.Test()
        standing.Cancel()
        standing.Wait()
        fresh.Free()


@on_ranks
@pytest.mark.parametrize("threads", [True, False])
def test_a_first_call_advances_the_calls_in_flight(comm, new, monkeypatch, threads):
    if not threads:
        monkeypatch.setattr(progress.Engine, "_has_work", lambda _: False)
    work = hpcdl.iallreduce(np.ones(1 << 19), comm)
    if comm.rank:
        work.wait()
    assert hpcdl.allreduce(np.ones(4), new)[0] == comm.size == work.result()[-1]


@on_ranks
@pytest.mark.parametrize("algorithm", ["auto", "ring", "by_node", "native"])
@pytest.mark.thorough(only=["one node-auto-np2", "nodes-auto-np3", "nodes-ring-np3", "nodes-native-np3"])
def test_a_call_completes_while_its_rank_is_in_a_call_of_mpis(comm, new, algorithm):
    x = np.ones(1 << 19)
    for form in ("first", "later", "plan"):
        x[:] = 1
        with hpcdl.plan_allreduce(x, new, algorithm=algorithm) if form == "plan" else nullcontext() as plan:
            work = plan.start() if plan else hpcdl.iallreduce(x, new, algorithm=algorithm)
            if comm.rank:
                work.wait()
            comm.Barrier()
            assert (work.result() == comm.size).all()


@on_ranks
def test_a_call_completes_while_its_rank_does_not_call_anything(comm, new):
    x, end = np.ones(1 << 19), time.monotonic() + HANG_S
    work = hpcdl.iallreduce(x, new)
    while progress.in_flight and time.monotonic() < end:
        time.sleep(0.001)
    assert (x == comm.size).all() and work.is_completed()


@on_ranks
def test_a_late_call_advances_behind_many_that_cannot(comm, new):
    stuck, other = new.Dup(), new.Dup()
    hpcdl.barrier(stuck)

    def start_many():
        return [hpcdl.iallreduce(np.full(2, n), stuck) for n in range(5 * progress.WINDOW + 3)]

    works = [] if comm.rank else start_many()
    last = hpcdl.iallreduce(np.ones(1 << 19), other, algorithm="ring")
    if comm.rank:
        last.wait()
        works = start_many()
    assert [work.result()[0] for work in works] == [n * comm.size for n in range(len(works))]
    assert (last.result() == comm.size).all()
    stuck.Free()
    other.Free()


@on_ranks
@pytest.mark.parametrize("used", [False, True])
def test_calls_outlive_their_communicator_which_is_freed_after_them(comm, new, used):
    for algorithm in ("auto", "ring", "native"):
        freed = new.Dup()
        if used:
            hpcdl.barrier(freed)
        works = [hpcdl.iallreduce(np.ones(n), freed, algorithm=algorithm) for n in LENGTHS]
        own = channel(freed, waits=False)
        freed.Free()
        assert all((work.result() == comm.size).all() for work in works)
        while progress.in_flight:
            progress.drive_all()
        assert not own.wire


@pytest.mark.ranks(2)
def test_a_deferred_action_is_in_flight_until_it_has_ended(comm):
    """The engine's thread may take it, so an empty `in_flight` would otherwise not mean that all is freed."""
    seen, is_made = [], threading.Event()

    def action():
        is_made.wait()
        seen.append(sequel in progress.in_flight)

    sequel = progress.DeferredAction((), action)
    is_made.set()
    while not seen or sequel in progress.in_flight:
        progress.drive_all()
    assert seen == [True]


@on_ranks
def test_a_communicator_may_be_freed_while_a_request_of_the_programs_is_pending(comm, new):
    """MPICH then reports the Free from inside another call, in which ours would abort it."""
    freed = new.Dup()
    for _ in range(4):
        hpcdl.allreduce(np.ones(3), freed, algorithm="ring")
    request, own = freed.Irecv(bytearray(1), comm.rank), channel(freed)
    freed.Free()
    request.Cancel()
    request.Wait()
    hpcdl.barrier(comm)
    while progress.in_flight:
        progress.drive_all()
    assert not own.wire


@pytest.mark.ranks(3)
@pytest.mark.parametrize("planned", [False, True])
def test_a_rank_that_waits_in_its_node_serves_mpi(comm, planned):
    """Also once the other node's message has arrived, which a probe for any tag would find."""
    x, letter = np.ones(1000), np.zeros(1 << 20)
    with on_nodes(comm, "2+1") as on, hpcdl.plan_allreduce(x, on) as plan:
        request = comm.Irecv(letter, 1) if comm.rank == 0 else MPI.REQUEST_NULL
        if comm.rank == 1:
            time.sleep(0.1)
            comm.Send(letter, 0)
        plan() if planned else hpcdl.allreduce(x, on)
        request.Wait()
    assert (x == 3).all()


@pytest.mark.ranks(2)
def test_the_thread_sleeps_without_calls_and_leaves_those_alone_that_are_waited_for(comm, monkeypatch):
    def status(field):
        text = Path(f"/proc/self/task/{progress.engine._thread.native_id}/status").read_text()
        return [line for line in text.splitlines() if field in line]

    def pause(*_, **__):
        """Rank 0 waits: for 0.3 s its call is old enough for the thread, and then the others come."""
        if threading.current_thread() is threading.main_thread():
            patch.undo()
            progress.NEGLECTED_NS = 0
            time.sleep(0.3)
            progress.NEGLECTED_NS = 10**18
            comm.Barrier()

    drivers, drive_all = [], progress.drive_all
    hpcdl.ibarrier(comm).wait()
    until_the_thread_sleeps()  # it may have helped with the set-up, and be in its last turn
    monkeypatch.setattr(progress, "drive_all", lambda *but: drivers.append(threading.get_ident()) or drive_all(*but))
    monkeypatch.setattr(progress, "NEGLECTED_NS", 10**18)
    with monkeypatch.context() as patch:
        comm.Barrier() if comm.rank else patch.setattr(progress.Backoff, "pause", pause)
        hpcdl.iallreduce(np.ones(3), comm).wait()
    assert progress.engine._thread.ident not in drivers
    until_the_thread_sleeps()
    until(lambda: time.sleep(0.1) or status("(sleeping)"))
    before = status("ctxt_switches")
    time.sleep(0.1)
    assert status("ctxt_switches") == before


@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    ("call", "computes"), [("poll", True), ("note_computing", True), ("note_computing", False), ("", True)]
)
@pytest.mark.parametrize("link_ns", [8.4, 0.1], ids=["1 Gbit/s", "10 GB/s"])
def test_the_thread_wakes_seldom_only_for_a_caller_that_computes(comm, monkeypatch, call, computes, link_ns):
    naps, nap, enough = [], progress.engine._nap, threading.Event()

    class Stuck:
        turns = 0  # not naps: the thread may still pace itself with the function that an earlier test gave it

        def drive(self):
            self.turns += 1
            if self.turns >= 20:
                enough.set()
            return False

        def is_neglected(self, before_ns):
            return True

    until_the_thread_sleeps()  # or it could make all its turns before the call
    monkeypatch.setattr(progress._CpuUsage, "is_computing", lambda _: computes)
    monkeypatch.setattr(progress, "STANDBY_NS", 10**12)
    monkeypatch.setattr(progress.engine, "link_ns", link_ns)
    monkeypatch.setattr(progress.engine, "polled_ns", -(10**12))
    monkeypatch.setattr(progress.engine, "computing_ns", -(10**12))
    monkeypatch.setattr(progress.engine, "_nap", lambda seconds: (naps.append(seconds), nap(seconds)))
    with monkeypatch.context() as patch:
        patch.setitem(progress.in_flight, Stuck(), None)
        if call:
            getattr(progress, call)()
        progress.engine.wake()
        assert enough.wait(HANG_S)
    assert (progress.STANDBY_NAP_S in naps) == bool(call and computes and link_ns > 1)
    if call and computes and link_ns < 1:
        assert pytest.approx((4 << 20) / 10e9) in naps  # as long as a window lasts


@pytest.mark.ranks(2)
def test_the_thread_leaves_the_core_to_a_long_kernel_unless_the_rank_is_blocked(comm, monkeypatch):
    """While the rank counts as computing, its gradients are not coded for a small gain."""
    monkeypatch.setattr(progress, "STANDBY_NS", 10**13)
    engine = progress.Engine()
    engine.computing_ns = progress.now() - 2 * progress.RECENT_NS
    assert not engine.is_computing()  # the rank's own thread, which waits
    engine._claim_role()
    assert engine.is_computing()
    engine.mark_urgent(object())
    assert not engine.is_computing()


@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    ("polled_ms", "began_ms", "takes_over"), [(20, 100, False), (20, 500, True), (2, 500, False), (60, 100, True)]
)
def test_between_polls_the_thread_helps_only_with_a_backlog(comm, monkeypatch, polled_ms, began_ms, takes_over):
    class Call:
        def drive(self):
            return False

        def is_neglected(self, before_ns):
            return 10**12 - began_ms * 10**6 < before_ns

    engine = progress.Engine()
    engine.polled_ns = 10**12 - polled_ms * 10**6
    with monkeypatch.context() as patch:
        patch.setattr(progress, "now", lambda: 10**12)
        patch.setattr(progress, "in_flight", {Call(): None})
        assert engine._has_work() == takes_over


@on_ranks
def test_a_new_communicator_takes_over_the_memory_of_a_freed_one_of_the_same_ranks(comm, new, monkeypatch):
    def queues_of(made):
        assert (hpcdl.allreduce(np.ones(50_000), made) == comm.size).all()
        found = channel(made).queues
        made.Free()
        return found

    first = queues_of(new.Dup())
    assert queues_of(new.Split(0, comm.rank)) is first
    assert first is None or queues_of(new.Split(0, -comm.rank)) is not first
    if comm.rank == 0:
        queues.offer()  # this rank has none to offer any more
    assert first is None or queues_of(new.Dup()) is not first


WITHOUT_THREADS = """
import mpi4py, threading
mpi4py.rc.thread_level = "funneled"
import numpy as np, hpcdl
from mpi4py import MPI
comm = MPI.COMM_WORLD
comms = [comm.Dup(), comm.Dup()]
hpcdl.barrier(comms[1])
works = [hpcdl.iallreduce(np.ones(1 << 18), each) for each in comms[:: 1 if comm.rank else -1]]
works.append(hpcdl.iallreduce(np.ones(3), comms[0], algorithm="native"))
assert all((work.result() == 2).all() for work in works)
assert not {"hpcdl engine", "hpcdl set-up"} & {each.name for each in threading.enumerate()}
"""
FINALIZING = """
import numpy as np, hpcdl
from mpi4py import MPI
comm, x = MPI.COMM_WORLD.Dup(), np.ones(3)
for _ in range(4):
    hpcdl.allreduce(x, comm, algorithm="ring"), hpcdl.iallreduce(x).wait(), hpcdl.barrier()
MPI.Finalize()
"""


@pytest.mark.parametrize("program", [WITHOUT_THREADS, FINALIZING], ids=["without threads", "finalizing"])
@pytest.mark.real_start
@pytest.mark.thorough
def test_programs_end_without_a_word(program):
    done = run_ranks(2, "-c", program, timeout_s=HANG_S, env={"HPCDL_NODES": "1+1"})
    assert (done.returncode, done.stdout + done.stderr) == (0, "")


HOLDING_THE_GIL = """
import time, numpy as np, hpcdl
from mpi4py import MPI
world = MPI.COMM_WORLD
for late, is_same, algorithm in (0, True, "auto"), (1, False, "auto"), (2, False, "native"):
    ours = world.Dup()
    if algorithm == "native":  # its first call creates a communicator too
        hpcdl.barrier(ours)
    other = world.Dup()
    time.sleep(0.2 * (world.rank == late))
    work = hpcdl.iallreduce(np.ones(3), ours, algorithm=algorithm)
    time.sleep(0.1)
    assert (ours if is_same else other).allreduce(1) == work.result()[0] == 3
"""


@pytest.mark.skipif(not kernel.NATIVE, reason="it takes the C kernel")
@pytest.mark.exhaustive
def test_a_first_call_does_not_hold_up_the_first_reduction_of_objects():
    """In that reduction mpi4py duplicates the communicator, and holds the GIL."""
    done = run_ranks(3, "-c", HOLDING_THE_GIL, timeout_s=HANG_S)
    assert (done.returncode, done.stdout + done.stderr) == (0, "")


@pytest.mark.ranks(2)
@pytest.mark.parametrize("is_first_call", [True, False])
def test_one_rank_may_enter_the_first_reduction_of_objects_while_another_waits_for_a_call(new, is_first_call):
    if not is_first_call:
        hpcdl.barrier(new)
    work = hpcdl.iallreduce(np.ones(1 << 22), new, algorithm="ring")
    if new.rank:
        work.wait()
    assert new.allreduce(1) == 2 and (work.result() == 2).all()


@pytest.mark.ranks(2)
def test_the_first_reduction_of_objects_waits_for_no_call_that_a_peer_may_start_later(comm, new):
    with hpcdl.plan_allreduce(np.ones(1), new) as plan:
        starts = plan.start, lambda: hpcdl.iallreduce(np.ones(1), comm)
        hpcdl.barrier(comm)
        works = [start() for start in starts if new.rank]
        assert new.allreduce(1) == 2
        assert hpcdl.waitall(works or [start() for start in starts]) == [2, 2]


FINALIZE_BY_NAME = """
from mpi4py.MPI import Finalize
import hpcdl
from hpcdl.comm.progress import engine
from mpi4py import MPI

hpcdl.ibarrier().wait()
is_alive = engine._thread.is_alive
MPI.COMM_SELF.Set_attr(MPI.Comm.Create_keyval(delete_fn=lambda *_: print(is_alive())), True)  # MPI_Finalize's first act
Finalize()
"""


@pytest.mark.thorough
def test_an_imported_finalize_stops_the_progress_thread_before_mpi_ends():
    done = run_ranks(2, "-c", FINALIZE_BY_NAME, timeout_s=HANG_S)
    assert (done.returncode, done.stdout.count("False")) == (0, 2), done


@pytest.mark.ranks(2)
def test_a_call_whose_start_is_interrupted_does_not_stay_in_flight(comm, monkeypatch):
    def interrupt():
        monkeypatch.undo()
        raise KeyboardInterrupt

    new = comm.Dup()
    hpcdl.iallreduce(np.ones(4), new).wait()
    if comm.rank == 0:
        until_the_thread_sleeps()
        monkeypatch.setattr(progress.engine, "wake", interrupt)
        with pytest.raises(KeyboardInterrupt):
            hpcdl.iallreduce(np.ones(4), new)
    comm.Barrier()
    if comm.rank:
        with suppress(hpcdl.HpcdlError):
            hpcdl.iallreduce(np.ones(4), new).wait()
    until(lambda: not progress.in_flight)
    comm.Barrier()
    new.Free()
