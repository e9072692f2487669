"""Memory that all ranks of a node map: arrays in it, the all-reduce there, and what happens where it cannot be had."""

from __future__ import annotations

import errno
import gc
import os
import time
import warnings
import weakref
from collections.abc import Callable
from functools import partial
from itertools import permutations, product
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from cases import BY_NODE, FORMS, call
from mpi4py import MPI
from pretended import on_nodes

import hpcdl
from hpcdl import collectives
from hpcdl.comm import queues
from hpcdl.comm.channel import channel
from hpcdl.kernel import port_twin, twin
from hpcdl.kernel.instructions import ROOM

pytestmark = [pytest.mark.ranks(2), pytest.mark.thorough(only=["np1", "np4", "np5"])]


def mapped() -> int:
    """How many of our memories this process maps: files in /dev/shm without a name."""
    queues.offer()  # those of freed communicators, which are kept for the next
    gc.collect()  # those of earlier tests
    return Path("/proc/self/maps").read_text().count("/dev/shm/#")


def opened() -> int:
    """How many descriptors this process has, but for sockets: another rank may ask something just now."""
    links = [Path(f"/proc/self/fd/{number}") for number in os.listdir("/proc/self/fd")]
    return sum(link.is_symlink() and "socket:" not in os.readlink(link) for link in links)


def total(comm: MPI.Intracomm) -> int:
    return sum(range(comm.size))


def used(comm: MPI.Intracomm) -> MPI.Intracomm:
    """A communicator with all it will ever keep: what is counted afterwards is somebody else's."""
    for x in (np.ones(3), hpcdl.empty(3, "float32", comm)):
        for n in (3, 100_000):
            hpcdl.allreduce(np.resize(x, n), comm, algorithm="by_node")
        hpcdl.allreduce(x, comm, algorithm="by_node")
    return comm


@pytest.mark.thorough
def test_an_array_outlives_its_communicator_and_its_memory_goes_with_the_last_view(comm: MPI.Intracomm) -> None:
    torch = pytest.importorskip("torch", reason="torch is not installed")
    from hpcdl.torch import empty

    used(comm)
    before, files = mapped(), opened()
    duplicate = comm.Dup()
    x, t = hpcdl.empty((100, 10), "float64", duplicate), empty(5000, torch.bfloat16, duplicate)
    for array in (x, t):
        array[...] = 1
        hpcdl.allreduce(array, duplicate)
        hpcdl.iallreduce(array, duplicate).wait()
        with hpcdl.plan_allreduce(array, duplicate) as plan:
            plan()
        hpcdl.plan_allreduce(array, duplicate)  # left open
    duplicate.Free()
    assert (x == comm.size**3).all()
    view = x[50:, ::2]
    del x, array, plan
    x = view.base
    for array in (view, x, t):  # of the same processes
        array[...] = comm.rank
        assert (hpcdl.allreduce(array, comm) == total(comm)).all()
    assert mapped() == before + 2
    del x, array, t
    assert mapped() == before + 1
    view += 1
    assert (view == total(comm) + 1).all()
    del view
    assert mapped() == before
    assert opened() == files


@pytest.mark.thorough
def test_a_freed_communicator_and_a_closed_plan_keep_no_memory(comm: MPI.Intracomm) -> None:
    hpcdl.barrier(comm)
    before = mapped()
    with on_nodes(comm, "1+1") as duplicate:
        used(duplicate)
    duplicate = comm.Dup()
    used(duplicate)
    plans = [hpcdl.plan_allreduce(np.ones(n), duplicate, algorithm="shared") for n in (1, 5000, 500_000)]
    assert mapped() > before
    for plan in plans:
        plan()
        plan.close()
    duplicate.Free()
    assert mapped() == before


@pytest.mark.ranks(1, 2)
def test_arrays_of_any_type_and_shape_hold_zeros_and_begin_on_a_line(comm: MPI.Intracomm) -> None:
    shapes = (7, (), 0, (3, 0, 2), (2, 3, 5))
    for make, dtype, shape in product((hpcdl.empty, hpcdl.zeros), ("float32", "bool", "complex128", np.int8), shapes):
        x = make(shape, dtype, comm)
        assert (x.shape, x.dtype) == (shape if isinstance(shape, tuple) else (shape,), dtype)
        assert x.ctypes.data % 64 == 0 and x.flags.writeable and x.flags.c_contiguous and not x.any()
        x[...] = 1
        assert (hpcdl.allreduce(x, comm, op="prod") == 1).all()
    torch = pytest.importorskip("torch", reason="torch is not installed")
    from hpcdl.torch import empty, zeros

    assert empty(3, comm=comm).dtype == torch.get_default_dtype()
    for dtype, shape in product((torch.bfloat16, torch.float32, torch.bool), shapes):
        t = zeros(shape, dtype, comm)
        assert (tuple(t.shape), t.dtype) == (shape if isinstance(shape, tuple) else (shape,), dtype)
        assert t.data_ptr() % 64 == 0 and not t.any()
        assert hpcdl.allreduce(t.fill_(1), comm, op="max").all()


def test_what_one_rank_asks_for_wrongly_no_rank_gets(comm: MPI.Intracomm) -> None:
    odd = comm.rank == comm.size - 1
    for shape, dtype in ((4 if odd else 5, "f4"), ((5, 1) if odd else 5, "f4"), (5, "int32" if odd else "f4")):
        with pytest.raises(hpcdl.MismatchError, match="empty of") as caught:
            hpcdl.empty(shape, dtype, comm)
        assert len(set(comm.allgather(str(caught.value)))) == 1
        assert len(caught.value.table) == comm.size
    for dtype in ("object", ">f8", "float128", "nonsense", "M8[s]"):
        with pytest.raises(hpcdl.UnsupportedArrayError):
            hpcdl.empty(5, dtype if odd else "float32", comm)
    with pytest.raises(ValueError, match="must not have negative lengths"):
        hpcdl.empty((2, -1) if odd else (2, 1), "float32", comm)
    assert hpcdl.allreduce(hpcdl.empty(5, "float32", comm) + 1, comm)[0] == comm.size


def test_a_forked_child_may_look_and_leave(comm: MPI.Intracomm) -> None:
    x = hpcdl.empty(1000, "int64", comm)
    x[...] = 1
    plan = hpcdl.plan_allreduce(x, comm)
    plan()
    child = os.fork()
    if child == 0:
        os._exit(0 if x.sum() == 1000 * comm.size else 1)
    assert os.waitpid(child, 0)[1] == 0
    plan()
    assert (hpcdl.allreduce(x, comm) == comm.size**3).all()


@pytest.mark.ranks(2, 3)
@pytest.mark.thorough(but="np2")
def test_arrays_may_lie_anywhere_on_every_rank(comm: MPI.Intracomm) -> None:
    n, last = 10_000, comm.rank == comm.size - 1
    y, z = hpcdl.empty(2 * n, "float32", comm), hpcdl.empty(2 * n, "float32", comm)
    turned, half = comm.Split(0, -comm.rank), comm.Split(comm.rank % 2)
    theirs = hpcdl.empty(2 * n, "float32", turned), hpcdl.empty(2 * n, "float32", half)
    turned.Free()
    half.Free()
    own = np.zeros(2 * n, np.float32)
    places = {  # each with the memory around it
        "alike": (y, y[7 : n + 7]),
        "at different places": (y, y[: n // 2] if last else y[n // 2 : n]),
        "at places that overlap": (y, y[comm.rank : n + comm.rank]),
        "of two arrays": (z, z[:n]) if last else (y, y[:n]),
        "one private": (own, own[:n]) if last else (y, y[:n]),
        "all but one private": (y, y[:n]) if last else (own, own[:n]),
        "of the ranks turned round": (theirs[0], theirs[0][:n]),
        "of half the ranks": (theirs[1], theirs[1][:n]),
        "turned": (y, y.reshape(2, n).T),
        "turned on one rank": (y, y.reshape(2, n).T if last else y.reshape(n, 2)),
        "every second": (y, y[::2]),
        "none at all": (y, y[comm.rank : comm.rank]),
    }
    for (name, (memory, x)), algorithm in product(places.items(), ("auto", "shared", "ring")):
        for form in (*FORMS, "plain"):
            memory[...] = -1
            x[...] = comm.rank + 1
            outside = np.count_nonzero(memory == -1)
            call("allreduce", form, x, comm, algorithm=algorithm)
            assert (x == total(comm) + comm.size).all(), f"{name}, {form}"
            assert np.count_nonzero(memory == -1) == outside, f"{name}, {form}"


@pytest.mark.ranks(2, 3)
def test_an_array_may_move_from_call_to_call(comm: MPI.Intracomm) -> None:
    """A plan was kept on some ranks, and not on others; for memory of one kind, and now it is another."""
    y, own = hpcdl.empty((40, 1000), "float32", comm), np.zeros((40, 1000), np.float32)
    dice = np.random.default_rng(3)  # alike on all ranks
    held = [y[:10], own[:10], y[10:20], own[20::2]]
    for step in range(80):
        place = dice.integers(0, 5, comm.size)[comm.rank]
        x = held[place] if place < 4 else np.empty((10, 1000), np.float32)
        x[...] = comm.rank + step
        assert (hpcdl.allreduce(x, comm) == total(comm) + comm.size * step).all()


@pytest.mark.ranks(2, 3)
def test_one_rank_may_work_in_place_and_another_not(comm: MPI.Intracomm) -> None:
    for n, form, shared in product((10, 10_000), FORMS, (True, False)):
        y = hpcdl.empty(n, "float32", comm) if shared else np.empty(n, np.float32)
        for step in range(3):
            y[...] = 1
            out = {"out": y} if comm.rank == 0 else {}
            call("allreduce", form, np.full(n, 1, np.float32) if out else y, comm, **out)
            assert (y == comm.size).all(), f"{n}, {form}, call {step}"


def pause(monkeypatch: pytest.MonkeyPatch, pause_s: Callable[[], float]) -> None:
    """A rank pauses ahead of all that it copies and adds: were a gate missing, the others would run past it."""
    for name in ("comm.queues.Queue", "kernel.lines.Routine"):
        monkeypatch.setattr(f"hpcdl.{name}", getattr(twin, name.rpartition(".")[2]))
    for name in ("comm.start_and_wait.Port", "kernel.lines.Program"):
        monkeypatch.setattr(f"hpcdl.{name}", getattr(port_twin, name.rpartition(".")[2]))
    move = twin.Routine._move
    monkeypatch.setattr(twin.Routine, "_move", lambda *arguments: (time.sleep(pause_s()), move(*arguments)))


@pytest.mark.ranks(3)
@pytest.mark.thorough
def test_the_result_may_go_to_a_shared_array(comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also where a rank is late with copying what it has there."""
    pause(monkeypatch, lambda: 0.003 if comm.rank == 2 else 0)
    for n, form in product((10, 20_000), FORMS):
        y, x, odd = hpcdl.empty(n, "float32", comm), np.empty(n, np.float32), np.empty((n, 2), np.float32)[:, 0]
        for source, target in ((x, y), (odd, y), (y, x), (y[: n // 2], y[n // 2 :])):
            for step in range(3):
                source[...] = comm.rank + step
                call("allreduce", form, source, comm, out=target, algorithm="shared")
                assert (target == 3 + 3 * step).all() and (source == comm.rank + step).all()


@pytest.mark.ranks(3, 4)
@pytest.mark.thorough
def test_calls_in_any_order_with_any_rank_slow(comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch) -> None:
    """Between a plan's runs nothing but the gates keeps the others back."""
    slow = 0
    for name, nbytes in (("CHUNK_BYTES", 1024), ("TILE_BYTES", 1024), ("WHOLE_BYTES", 64)):
        monkeypatch.setattr(f"hpcdl.runtime.compile.in_memory.{name}", nbytes)
    monkeypatch.setattr("hpcdl.runtime.compiled.WHOLE_BYTES", 64)
    dice = np.random.default_rng(comm.size)  # alike on all ranks
    shapes = {3: ("3", "2+1"), 4: ("4", "3+1")}[comm.size]
    pause(monkeypatch, lambda: 0.0005 if comm.rank == slow else 0)
    for nodes in shapes:
        with on_nodes(comm, nodes) as duplicate:
            options: Any = {"comm": duplicate, "algorithm": "by_node" if "+" in nodes else "shared"}
            y = hpcdl.empty(1400, "int32", duplicate)
            arrays = [a[:n] for a in (y, np.empty(1400, np.int32)) for n in (10, 200, 1400)]
            runs: list[Callable[[], object]] = [partial(hpcdl.allreduce, x, **options) for x in arrays]
            runs += [hpcdl.plan_allreduce(x, **options) for x in arrays]
            for step in range(50):
                slow, which = int(dice.integers(comm.size)), int(dice.integers(len(runs)))
                x = arrays[which % len(arrays)]
                x[...] = np.arange(x.size) + step * comm.rank
                runs[which]()
                right = np.arange(x.size) * comm.size + step * total(comm)
                assert (x == right).all(), f"{nodes}, call {step}: {which}, rank {slow} slow"


@pytest.mark.ranks(3)
def test_works_and_started_plans_end_in_any_order(comm: MPI.Intracomm) -> None:
    lengths = (1, 100, 50_000, 3, 7000)
    arrays = [hpcdl.empty(n, "float64", comm) for n in lengths]
    planned = [hpcdl.empty(n, "float32", comm) for n in lengths] + [np.empty(n, np.float32) for n in lengths]
    plans = [hpcdl.plan_allreduce(x, comm, algorithm="shared") for x in planned]
    for turn in range(6):
        for k, x in enumerate([*arrays, *planned]):
            x[...] = comm.rank * k + turn
        works = [hpcdl.iallreduce(x, comm, algorithm="shared") for x in arrays]
        works += [plan.start() for plan in plans]
        works.append(hpcdl.iallreduce(np.full(5000, turn), comm, algorithm="ring"))
        if turn == 2:
            assert hpcdl.allreduce(np.ones(3), comm)[0] == 3
        order = np.random.default_rng([turn, comm.rank]).permutation(len(works))
        while turn == 3 and sum(works[k].is_completed() for k in order) < len(works):
            pass
        for k in order:
            works[k].wait()
        for k, x in enumerate([*arrays, *planned]):
            assert (x == 3 * k + 3 * turn).all()
        assert (works[-1].result() == 3 * turn).all()


def test_more_works_than_the_board_has_room_for(comm: MPI.Intracomm) -> None:
    y = hpcdl.empty((2 * ROOM + 5, 10), "int64", comm)
    for turn in range(3):
        y[...] = np.arange(len(y))[:, None] + comm.rank
        works = [hpcdl.iallreduce(row, comm, algorithm="shared") for row in y]
        if turn == 1 and comm.rank == 0:
            works[0].wait()
        if turn == 2:
            hpcdl.barrier(comm)
        for work in works if comm.rank % 2 else works[::-1]:
            work.wait()
        assert (y == 2 * np.arange(len(y))[:, None] + 1).all()


def test_messages_go_on_while_a_rank_waits_in_shared_memory(comm: MPI.Intracomm) -> None:
    """MPI moves a long message only while both ranks are in some call of MPI's, and waiting here is none."""
    y, z, long = hpcdl.empty(10, "float32", comm), hpcdl.empty(10, "float32", comm), np.ones(1 << 20)
    plan = hpcdl.plan_allreduce(z, comm, algorithm="shared")
    for waits_in in ("a call", "a plan", "a call, with works in flight", "a loop that asks"):
        y[...] = z[...] = 1
        request = comm.Irecv(long, 0) if comm.rank else None  # the user's own
        hpcdl.barrier(comm)
        if comm.rank == 0:
            time.sleep(0.05)
            comm.Send(long, 1)
        work = hpcdl.iallreduce(y, comm) if waits_in in ("a call, with works in flight", "a loop that asks") else None
        while waits_in == "a loop that asks" and not work.is_completed():
            pass
        plan() if waits_in == "a plan" else hpcdl.allreduce(z, comm)
        assert (z == 2).all() and (work is None or (work.result() == 2).all())
        if request:
            request.Wait()
    for step in range(4):
        z[...], ours = comm.rank, np.full(1 << 20, comm.rank, np.float32)
        work = hpcdl.iallreduce(ours, comm, algorithm="ring")
        if comm.rank == step % 2:
            work.wait()
        plan() if step < 2 else hpcdl.allreduce(z, comm, algorithm="shared")
        assert (work.result() == 1).all() and (z == 1).all()


@pytest.mark.ranks(3)
@pytest.mark.thorough
def test_numbers_are_added_in_the_order_of_the_ranks(comm: MPI.Intracomm) -> None:
    """However they are spread over the ranks, wherever they lie, all ranks get these bits, and get them again."""
    spread = np.array(list(permutations([1e8, 1, -1e8, 1], comm.size))).T
    for dtype, nbytes in product(("float32", "float64", "float16"), (200, 20_000, 600_000)):
        n = nbytes // np.dtype(dtype).itemsize
        with np.errstate(over="ignore"):
            every = [np.resize(row, n).astype(dtype) for row in spread]
        if dtype == "float16":
            every = [np.clip(row, -2048, 2048) for row in every]  # 2048 + 1 is lost in float16, and not in float32
        right = every[0].astype("float32" if dtype == "float16" else dtype)
        for row in every[1:]:
            right = right + row
        right = right.astype(dtype).tobytes()
        shared = hpcdl.empty(n, dtype, comm)
        for form, x in ((form, x) for form in FORMS for x in (shared, np.empty(n, dtype))):
            for _ in range(2):
                x[...] = every[comm.rank]
                assert call("allreduce", form, x, comm, algorithm="shared").tobytes() == right, f"{n} {dtype}, {form}"


@pytest.mark.ranks(3, 4, 5)
@pytest.mark.thorough
@pytest.mark.exhaustive(only="np4")
def test_the_form_of_a_call_changes_no_bit(comm: MPI.Intracomm) -> None:
    """And all ranks get the same. Not for every map of ranks to nodes: that is an order of adding."""
    values = np.random.default_rng(comm.rank).standard_normal(40_003).astype(np.float32)
    for nodes in {3: ("", "2+1"), 4: ("0,0,1,1", "0,1,0,1", "3+1", "2+1+1")}.get(comm.size, ("",)):
        with on_nodes(comm, nodes) as duplicate:
            shared = hpcdl.empty(values.size, "float32", duplicate)
            for name in BY_NODE if nodes else [*collectives.names(comm.size), "shared"]:
                bits = set()
                for form, x in product(FORMS, (np.empty_like(shared), shared if nodes else np.empty_like(shared))):
                    x[...] = values
                    bits.add(call("allreduce", form, x, duplicate, algorithm=name).tobytes())
                assert len(set().union(*comm.allgather(bits))) == 1, f"{name} on {nodes}"


NO_ROOM = Mock(side_effect=OSError(errno.ENOSPC, "No space left on device"))


def warned(run: Callable[[], Any]) -> tuple[Any, list[str]]:
    """What it returns, and the warnings it gave."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        result = run()
    return result, [str(warning.message) for warning in caught if warning.category is RuntimeWarning]


def check_messages_only(comm: MPI.Intracomm, arrays: list[Any]) -> None:
    """All forms still work, and so does what asks for shared memory by name."""
    for algorithm, form, x in product(("shared", "auto", "by_node"), FORMS, arrays):
        x[...] = comm.rank
        _, told = warned(lambda a=algorithm, f=form, x=x: call("allreduce", f, x, comm, algorithm=a))
        assert (x == total(comm)).all() and not told
    assert hpcdl.choose(1 << 20, comm, kind="shared") != "shared"


@pytest.mark.ranks(2, 3)
@pytest.mark.thorough
def test_where_one_rank_gets_no_memory_none_does(comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch) -> None:
    own = np.ones(20_000, np.float32)
    for what, ask in {
        "a board": lambda comm, y: hpcdl.barrier(comm),
        "an array": lambda comm, y: hpcdl.empty(5000, "float32", comm),
        "a plan's own area": lambda comm, y: hpcdl.plan_allreduce(own, comm, algorithm="shared")(),
        "a gate": lambda comm, y: hpcdl.plan_allreduce(y, comm, algorithm="shared")(),
    }.items():
        own[...] = 1
        duplicate = comm.Dup()
        y = np.ones(20_000, np.float32) if what == "a board" else hpcdl.empty(20_000, "float32", duplicate)
        before = mapped()
        with monkeypatch.context() as patch:
            if comm.rank == comm.size - 1:
                patch.setattr("os.posix_fallocate", NO_ROOM)
            _, told = warned(partial(ask, duplicate, y))
        assert mapped() == before
        assert len(told) == (comm.rank == 0), what
        assert all(f"rank {comm.size - 1}: " in line and "No space left on device" in line for line in told)
        assert set(own) <= {1, comm.size}
        again, told = warned(lambda on=duplicate: hpcdl.empty((2, 3), "int8", on))
        assert again.shape == (2, 3) and not again.any() and not told
        check_messages_only(duplicate, [y, own])
        duplicate.Free()
    assert hpcdl.choose(1 << 20, comm, kind="shared") == "shared"  # there may be room by then


def test_a_plan_kept_from_better_days_is_not_used(comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another rank comes with a new array, and knows that there is no memory left to share."""
    x = np.ones(10)
    hpcdl.allreduce(x, comm, algorithm="shared")
    with monkeypatch.context() as patch:
        patch.setattr("os.posix_fallocate", NO_ROOM)
        warned(lambda: hpcdl.empty(10, "float32", comm))
    y = x if comm.rank == 0 else np.full(10, 2.0)
    assert (hpcdl.allreduce(y, comm, algorithm="shared") == 4).all()


def test_sharing_can_be_switched_off(comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch) -> None:
    y = hpcdl.empty(10, "float32", comm)  # of the same processes
    before = mapped()
    monkeypatch.setattr("hpcdl.settings.SHARED", False)
    duplicate = comm.Dup()
    x, told = warned(lambda: hpcdl.empty(10, "float32", duplicate))
    assert not told and not x.any()
    check_messages_only(duplicate, [x, y])
    assert mapped() == before
    duplicate.Free()


@pytest.mark.ranks(3)
def test_ranks_on_several_nodes_that_disagree_are_told(comm: MPI.Intracomm) -> None:
    with on_nodes(comm, "2+1") as duplicate:
        x = np.ones(10)
        for odd in range(3):
            with pytest.raises(hpcdl.MismatchError, match="allreduce max"):
                hpcdl.allreduce(x, duplicate, op="max" if comm.rank == odd else "sum")
            with pytest.raises(ValueError, match=r"shared requires all ranks on one node, got nodes of 2\+1"):
                hpcdl.allreduce(x, duplicate, algorithm="shared")
            assert (x == 1).all()
            assert (hpcdl.allreduce(np.ones(3), duplicate) == 3).all()


def test_small_plans_take_no_descriptor_and_little_memory(comm: MPI.Intracomm) -> None:
    def mapped_bytes() -> int:
        rows = [row.split()[0].split("-") for row in Path("/proc/self/maps").read_text().splitlines() if "shm/#" in row]
        return sum(int(end, 16) - int(start, 16) for start, end in rows)

    hpcdl.barrier(comm)
    files, before = opened(), mapped_bytes()
    plans = [make(np.ones(4), comm) for make in (hpcdl.plan_broadcast, hpcdl.plan_reduce_scatter) * 10]
    assert [plan()[0] for plan in plans] == [1, 2] * 10
    assert opened() <= files and mapped_bytes() - before <= len(plans) * comm.size * 2 * os.sysconf("SC_PAGESIZE")


@pytest.mark.ranks(2)
def test_a_sum_is_not_disturbed_by_a_thread_that_allocates_shared_memory(comm, monkeypatch):
    class Another:
        pass

    class Growing(weakref.WeakSet):
        def __iter__(self):
            for each in super().__iter__():
                if not added:
                    added.append(Another())
                    self.add(added[0])
                if each not in added:
                    yield each

    added = []
    monkeypatch.setattr("hpcdl.comm.channel.lent", Growing())
    x = hpcdl.empty(100_000, "f4", comm)
    x[:] = 1
    assert (hpcdl.allreduce(x, comm) == 2).all() and added


def test_an_array_for_which_one_rank_has_no_address_space_raises_on_all(comm, monkeypatch):
    with on_nodes(comm, "1+1") as apart:
        hpcdl.barrier(apart)
        monkeypatch.setattr(channel(apart), "no_memory", "as after a full /dev/shm")
        if comm.rank == 1:
            monkeypatch.setattr("hpcdl.runtime.host.shared_arrays.mmap", Mock(side_effect=OSError("no address space")))
        with pytest.raises(OSError, match="no address space"):
            hpcdl.empty(8, "float32", apart)
        assert hpcdl.allreduce(np.ones(1), apart) == 2
