"""The GPUs of a node reach each other by CUDA IPC, when asked to and when it works."""

import random
import sys
from collections import defaultdict
from contextlib import nullcontext

import numpy as np
import pytest
from cases import call
from limits import HANG_S
from pretended import on_nodes

import hpcdl
from hpcdl import collectives, settings
from hpcdl.arrays.device import device_of
from hpcdl.arrays.handoff import stream_ordered
from hpcdl.cli.selftest.cases import put, read
from hpcdl.comm.channel import channel
from hpcdl.comm.cuda import mpi_reads_devices
from hpcdl.runtime.compile import slots
from hpcdl.runtime.gpu.driver import Current, driver_of
from hpcdl.runtime.gpu.ipc import setup
from hpcdl.testing.launch import run_ranks

pytestmark = pytest.mark.filterwarnings("ignore:.*staged through host memory")

LONG = 100_003
"""Longer than the arrays that are added on the host."""


@pytest.fixture(autouse=True)
def _ask_for_ipc_without_nccl(monkeypatch):
    monkeypatch.setattr(settings, "NCCL", False)
    monkeypatch.setattr(settings, "CUDA_IPC", True)


@pytest.fixture
def short_slots(monkeypatch):
    """Makes LONG arrays take several stripes, and go round the slots several times."""
    monkeypatch.setattr(slots, "ROUND_BYTES", 30 << 10)
    monkeypatch.setattr(slots, "SLOT_BYTES", 64 << 10)
    monkeypatch.setattr(setup, "_shared", defaultdict(setup._Shared))


def numbers(n, rank):
    return (np.arange(n, dtype="float32") % 1009) * (rank + 1)


def total(n, comm):
    return sum(numbers(n, rank) for rank in range(comm.size))


def filled(library, n, rank):
    """Return numbers that a kernel has yet to write."""
    x = library.ones(n)
    put(x, numbers(n, rank))
    return x * 1


def is_right(library, comm, n=LONG, form="plain", **options):
    x = call("allreduce", form, filled(library, n, comm.rank), comm, **options)
    return np.array_equal(read(x), total(n, comm))


def read_in_turn(comm, arrays):
    """Return the arrays' values. Each rank's stream runs as far as it can before the next rank's does."""
    for rank in range(comm.size):
        if rank == comm.rank:
            values = [read(x) for x in arrays]
        comm.Barrier()
    return values


@pytest.mark.ranks(2, 3)
@pytest.mark.exhaustive(but="np3")
def test_sums_are_right(comm, library, take_route, short_slots):
    take_route("ipc")
    for algorithm in collectives.names(comm.size):
        for n, form in ((0, "plain"), (1, "i"), (LONG, "plan")):
            assert is_right(library, comm, n, form, algorithm=algorithm), f"{algorithm}, {form}"


def test_an_array_that_is_longer_than_the_real_slots(comm, cupy_library, take_route):
    take_route("ipc")
    assert is_right(cupy_library, comm, slots.SLOT_BYTES // 4 + 12345, algorithm="ring")


@pytest.mark.parametrize("algorithm", ["auto", "ring", "halving", "binary_blocks"])
def test_it_carries_long_arrays_without_scratch(comm, library, algorithm):
    for n, route in ((LONG, "CUDA IPC"), (5, "staged")):
        with hpcdl.plan_allreduce(filled(library, n, comm.rank), comm, algorithm=algorithm) as plan:
            assert np.array_equal(read(plan()), total(n, comm))
            assert (plan.route, plan.scratch_bytes) == (route, 0)


def test_nothing_passes_through_host_memory_and_the_host_need_not_wait(comm, library, emulator):
    arrays = [library.ones(n) for n in (LONG, 5, LONG)]
    hpcdl.allreduce(arrays[0], comm)  # with the test
    before = emulator.counts()
    with stream_ordered():
        for x in arrays[1:]:
            hpcdl.allreduce(x, comm)
    counts = emulator.counts(before)
    assert counts["bytes_down"] == counts["bytes_up"] == counts["pinned_bytes"] == counts["waits"] == 0
    assert all((read(x) == comm.size).all() for x in arrays)


@pytest.mark.parametrize("collective", ["broadcast", "scatter"])
def test_a_slot_is_not_refilled_before_the_peer_has_read_it(comm, library, take_route, short_slots, collective):
    """A broadcast goes in stripes, and a scatter in plain copies."""
    take_route("ipc")
    with stream_ordered():
        x = getattr(hpcdl, collective)(filled(library, 2 * LONG, comm.rank), comm)
    expected = numbers(2 * LONG, 0)
    expected = expected if collective == "broadcast" else np.split(expected, 2)[comm.rank]
    assert np.array_equal(*read_in_turn(comm, [x]), expected)


def test_a_call_does_not_write_over_what_the_peer_has_yet_to_read_of_the_last(comm, library, take_route):
    take_route("ipc")
    other = comm.Dup()  # which shares the slots
    for each in (comm, other):
        hpcdl.allreduce(library.ones(1), each)
    arrays = [filled(library, 99, 10 * comm.rank + number) for number in range(3)]
    with stream_ordered():
        for x, each in zip(arrays, (comm, comm, other), strict=True):
            hpcdl.broadcast(x, each)
    assert np.array_equal(read_in_turn(comm, arrays), [numbers(99, number) for number in range(3)])
    other.Free()


def test_cupys_and_torchs_streams_share_the_slots(comm, cupy, gpu, take_route):
    take_route("ipc")
    torch = sys.modules["torch"]
    hpcdl.allreduce(cupy.ones(1), comm)
    arrays = [cupy.full(99, 1.0), torch.full((99,), 2.0, device=gpu), cupy.full(99, 3.0)]
    arrays = [x * (comm.rank == 0) for x in arrays]
    with stream_ordered():
        for x, root in zip(arrays, (0, 1, 0), strict=True):  # rank 1 reads nothing in the second call
            hpcdl.broadcast(x, comm, root=root)
    assert [{*values.tolist()} for values in read_in_turn(comm, arrays)] == [{1}, {0}, {3}]


@pytest.mark.ranks(3)
def test_by_node_sends_messages_between_nodes_only(comm, library, emulator):
    with on_nodes(comm, "2+1") as nodes:
        assert is_right(library, nodes, algorithm="by_node")
        x, before = library.ones(1 << 18), emulator.counts()
        hpcdl.allreduce(x, nodes, algorithm="by_node")
        counts = emulator.counts(before)
        moved = nodes.allgather(counts["bytes_down"] + counts["bytes_up"])
        assert sum(moved[:2]) == moved[2] == (0 if mpi_reads_devices() else 2 * x.nbytes)


@pytest.mark.ranks(3)
@pytest.mark.parametrize("algorithm", ["auto", "ring", "binary_blocks"])
def test_slots_and_lanes_work_together(comm, cupy_library, take_route, short_slots, algorithm):
    take_route("ipc")
    with on_nodes(comm, "2+1") as nodes:
        assert is_right(cupy_library, nodes, algorithm=algorithm)


@pytest.mark.ranks(2, 3)
def test_plans_of_several_communicators_run_in_any_order(comm, library, take_route, short_slots):
    take_route("ipc")
    arrays, dice, other = [library.ones(n) * n for n in (LONG, 5, LONG + 1, 999)], random.Random(comm.rank), comm.Dup()
    plans = [hpcdl.plan_allreduce(x, each, algorithm="ring") for x, each in zip(arrays, [comm, other] * 2, strict=True)]
    works = [plan.start() for plan in dice.sample(plans, len(plans))]
    for work in dice.sample(works, len(works)):
        work.wait()
    assert all((read(x) == len(x) * comm.size).all() for x in arrays)
    other.Free()


@pytest.mark.parametrize("how", ["memory", "export", "open", "event", "wrong"])
def test_where_it_fails_on_one_rank_all_fall_back(comm, cupy_library, fakecuda, how, monkeypatch):
    monkeypatch.setattr(setup, "warn", (warnings := []).append)
    monkeypatch.setattr(setup, "reported", set())
    monkeypatch.setattr(setup, "_shared", defaultdict(setup._Shared))
    allocations, _ = fakecuda.ipc_allocations()
    with fakecuda.broken_ipc(how) if comm.rank == 1 else nullcontext():
        assert is_right(cupy_library, comm, form="i")
    with hpcdl.plan_allreduce(cupy_library.ones(LONG), comm) as plan:
        assert plan.route in ("staged", "device pointers")
    assert len(warnings) == (comm.rank == 0) and all("CUDA IPC does not work (on rank" in text for text in warnings)
    assert "CUDA IPC does not work" in hpcdl.explain(1 << 20, comm, kind="device").why
    if how == "memory":  # which the program may need
        assert fakecuda.ipc_allocations()[0] == allocations


def test_ranks_that_offer_it_and_ranks_that_do_not_work_together(comm, cupy, cupy_library, monkeypatch):
    for form in ("plain", "i", "plan"):
        x = cupy.ones(LONG, "float32") if comm.rank else np.ones(LONG, "float32")
        assert (cupy.asnumpy(call("allreduce", form, x, comm)) == comm.size).all()
    with monkeypatch.context() as patch:
        patch.setattr(settings, "CUDA_IPC", comm.rank == 0)
        assert is_right(cupy_library, comm)
    assert channel(comm).ipc.problem is None
    assert is_right(cupy_library, comm) and channel(comm).ipc.problem == ""
    with stream_ordered() if comm.rank else nullcontext():  # only then would a short array take it
        assert is_right(cupy_library, comm, 5, "i")
    with cupy_library.on(0):  # on rank 1 another GPU than that of its slots
        assert is_right(cupy_library, comm)


def test_pieces_of_unequal_lengths_take_it_if_any_rank_has_long_ones(comm, library, route_log):
    route_log.expected = {"CUDA IPC"}
    x = filled(library, LONG if comm.rank else 3, comm.rank)
    for gathered in (hpcdl.gatherv(x, comm, root=1), hpcdl.igatherv(x, comm, root=1).result()):
        assert not comm.rank or np.array_equal(read(gathered), np.concatenate([numbers(3, 0), numbers(LONG, 1)]))


def test_further_communicators_take_no_further_memory(comm, cupy_library, fakecuda):
    found = []
    for _ in range(3):
        own, x = comm.Dup(), cupy_library.ones(LONG) * (comm.rank + 1)
        with stream_ordered():
            hpcdl.broadcast(x, own)
        own.Free()
        assert (x.get() == 1).all()
        found.append(fakecuda.ipc_allocations())
    assert found[0] == found[1] == found[2]


ENDS_AFTER_A_BROADCAST = """
import time, cupy, hpcdl
from hpcdl.arrays.handoff import stream_ordered
from mpi4py import MPI

rank = hpcdl.rank()
cupy.cuda.Device(rank % cupy.cuda.runtime.getDeviceCount()).use()
x = hpcdl.broadcast(cupy.ones(100_003, "float32")) * (7 - rank)
with stream_ordered():
    hpcdl.broadcast(x)
MPI.Finalize()
if rank:
    time.sleep(1)  # rank 0 is usually gone by then
    print("received", x[-1:].get())
"""


@pytest.mark.thorough
def test_a_rank_does_not_end_before_it_has_written_what_its_peers_wait_for(cupy, tmp_path):
    (program := tmp_path / "ends.py").write_text(ENDS_AFTER_A_BROADCAST)
    done = run_ranks(2, str(program), env={"HPCDL_NCCL": "0", "HPCDL_CUDA_IPC": "1"}, timeout_s=HANG_S)
    assert "received [7.]" in done.stdout, done.stderr


def test_cuda_has_the_restrictions_of_the_emulator(comm, cupy):
    driver = driver_of(device_of(cupy.empty(1)))
    with Current(driver):
        handle = driver.export_memory(driver.allocate(1 << 21))
        with pytest.raises(RuntimeError, match="cuIpcOpenMemHandle"):
            driver.open_memory(handle)
        assert driver.open_memory(comm.allgather(handle)[comm.rank - 1])
