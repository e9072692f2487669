"""GPUs of a node reach each other by CUDA IPC, when asked to and when it works."""

import random
from contextlib import nullcontext

import numpy as np
import pytest
from cases import call
from pretended import on_nodes

import hpcdl
from hpcdl import collectives, settings
from hpcdl.arrays.device import device_of
from hpcdl.arrays.handoff import stream_ordered
from hpcdl.arrays.ipc import open_memory
from hpcdl.comm.channel import channel
from hpcdl.comm.cuda import mpi_reads_devices
from hpcdl.runtime.device import ipc
from hpcdl.tuning.table import Ipc, Table

pytestmark = pytest.mark.usefixtures("by_mpi")

SEGMENTS = 7 << 20


@pytest.fixture(autouse=True)
def _ask_for_ipc(monkeypatch):
    monkeypatch.setattr(settings, "CUDA_IPC", True)


def numbers(n, rank):
    return (np.arange(n, dtype="float32") % 1009) * (rank + 1)


def is_right(cupy, comm, n=100_003, form="plain", **options):
    x = call("allreduce", form, cupy.asarray(numbers(n, comm.rank)) * 1, comm, **options)
    return np.array_equal(x.get(), sum(numbers(n, rank) for rank in range(comm.size)))


def through_host(fakecuda, comm, x, **options):
    before = fakecuda.counts()
    hpcdl.allreduce(x, comm, **options)
    counts = fakecuda.counts(before)
    return counts["bytes_down"] + counts["bytes_up"]


@pytest.mark.ranks(2, 3)
@pytest.mark.exhaustive(but="np3")
def test_sums_are_right(comm, cupy, take_route):
    take_route("ipc")
    assert is_right(cupy, comm, SEGMENTS, "i", algorithm="ring")
    for algorithm in collectives.names(comm.size):
        for n, form in ((0, "plain"), (1, "i"), (100_003, "plan")):
            assert is_right(cupy, comm, n, form, algorithm=algorithm), f"{algorithm}, {form}"
    assert ipc.works(comm)


def test_nothing_passes_through_host_memory_and_the_host_need_not_wait(comm, cupy, fakecuda):
    arrays = [cupy.ones(n, "float32") for n in (1, 5, SEGMENTS)]
    hpcdl.allreduce(arrays[0], comm)  # with the check
    before = fakecuda.counts()
    with stream_ordered():
        for x in arrays[1:]:
            hpcdl.allreduce(x, comm)
    counts = fakecuda.counts(before)
    assert counts["bytes_down"] == counts["bytes_up"] == counts["pinned_bytes"] == counts["waits"] == 0
    assert all((x.get() == comm.size).all() for x in arrays)


def test_a_slot_is_not_refilled_before_the_peer_has_read_it(comm, cupy, take_route):
    take_route("ipc")
    x = cupy.asarray(numbers(SEGMENTS, comm.rank))
    with stream_ordered():
        hpcdl.broadcast(x, comm)
    for rank in range(comm.size):  # the sender's stream runs as far as it can before the receiver's does
        if rank == comm.rank:
            found = x.get()
        comm.Barrier()
    assert np.array_equal(found, numbers(SEGMENTS, 0))


@pytest.mark.ranks(3)
def test_by_node_sends_messages_between_nodes_only(comm, cupy, fakecuda):
    with on_nodes(comm, "2+1") as nodes:
        assert is_right(cupy, nodes, algorithm="by_node") and ipc.works(nodes)
        x = cupy.ones(1 << 18, "float32")
        moved = nodes.allgather(through_host(fakecuda, nodes, x, algorithm="by_node"))
        assert sum(moved[:2]) == moved[2] == (0 if mpi_reads_devices() else 2 * x.nbytes)


@pytest.mark.ranks(2, 3)
def test_calls_in_flight_share_the_check_and_the_slots(comm, cupy):
    arrays, dice = [cupy.full(n, n, "float32") for n in (3 << 20, 5, 3 << 20, 100_003)], random.Random(comm.rank)
    plans = [hpcdl.plan_allreduce(x, comm, algorithm="ring") for x in arrays]
    works = [plan.start() for plan in dice.sample(plans, len(plans))]
    for work in dice.sample(works, len(works)):
        work.wait()
    assert all((x.get() == x.size * comm.size).all() for x in arrays) and ipc.works(comm)


@pytest.mark.parametrize("how", ["export", "open", "event", "wrong"])
def test_where_it_fails_on_one_rank_all_fall_back(comm, cupy, fakecuda, how, monkeypatch):
    monkeypatch.setattr(ipc, "warn", (warnings := []).append)
    monkeypatch.setattr(hpcdl.arrays.ipc, "_spare", {})
    _, opened = fakecuda.ipc_allocations()
    with fakecuda.broken_ipc(how) if comm.rank == 1 else nullcontext():
        assert is_right(cupy, comm, form="i") and is_right(cupy, comm, 5)
    assert not ipc.works(comm) and fakecuda.ipc_allocations()[1] == opened
    assert len(warnings) == (comm.rank == 1)


def test_ranks_that_offer_it_and_ranks_that_do_not_work_together(comm, cupy, cupy_library, monkeypatch):
    for form in ("plain", "i", "plan"):
        x = cupy.ones(100_003, "float32") if comm.rank else np.ones(100_003, "float32")
        assert (cupy.asnumpy(call("allreduce", form, x, comm)) == comm.size).all()
    with monkeypatch.context() as patch:
        patch.setattr(settings, "CUDA_IPC", comm.rank == 0)
        assert is_right(cupy, comm)
    assert not ipc.works(comm)
    assert is_right(cupy, comm) and ipc.works(comm)
    with cupy_library.on(0):  # on rank 1 another GPU than that of its links
        assert is_right(cupy, comm)


def test_it_is_used_only_when_asked_for_or_measured(comm, cupy, monkeypatch):
    def is_offered(setting, verdict=None, switch=None, nodes=(comm.size,)):
        monkeypatch.setattr(settings, "CUDA_IPC", setting)
        monkeypatch.setattr(channel(comm), "table", verdict and Table(ipc={nodes: Ipc(verdict, "A100")}))
        with nullcontext() if switch is None else ipc.switched(comm, switch):
            return ipc.offer(channel(comm), device_of(cupy.empty(1))) is not None

    assert is_offered(True) and is_offered(True, "slower") and is_offered(None, "faster")
    assert not (is_offered(None) or is_offered(None, "slower") or is_offered(False, "faster"))
    assert not is_offered(None, "faster", nodes=(1,) * comm.size)
    assert is_offered(None, switch=True) and not (is_offered(True, switch=False) or is_offered(False, switch=True))


def test_a_freed_communicator_closes_what_it_opened_and_its_outboxes_are_reused(comm, cupy, fakecuda):
    found = []
    for _ in range(3):
        own, x = comm.Dup(), cupy.full(100_003, comm.rank + 1, "float32")
        with stream_ordered():
            hpcdl.broadcast(x, own)
        own.Free()
        assert (x.get() == 1).all()
        found.append(fakecuda.ipc_allocations())
    assert found[0] == found[1] == found[2]


def test_the_emulator_has_cudas_restrictions(comm, cupy, fakecuda):
    api = cupy.cuda.runtime
    address = api.malloc(1 << 21)
    handle = api.ipcGetMemHandle(address)
    for wrong in (
        lambda: api.ipcGetMemHandle(address + 512),
        lambda: open_memory(handle),
        lambda: api.ipcGetEventHandle(api.eventCreateWithFlags(api.eventDisableTiming)),
        lambda: api.ipcCloseMemHandle(address),
    ):
        with pytest.raises(api.CUDARuntimeError):
            wrong()
    api.ipcCloseMemHandle(open_memory(comm.allgather(handle)[comm.rank - 1]))
    comm.Barrier()  # else the next line would abort
    api.free(address)
