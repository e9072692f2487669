"""How device calls are ordered, what they wait for, and how much pinned memory they take."""

import gc
import random
from contextlib import nullcontext
from functools import partial

import numpy as np
import pytest
from cases import call

import hpcdl
from hpcdl.arrays.device import device_of
from hpcdl.arrays.handoff import Handoff, stream_ordered
from hpcdl.cli.selftest.cases import put, read
from hpcdl.comm.channel import channel
from hpcdl.comm.cuda import mpi_reads_devices
from hpcdl.diagnostics.record import begin
from hpcdl.runtime.gpu import message_queues
from hpcdl.runtime.gpu.kernels import GpuKernel
from hpcdl.runtime.plan import NAMELESS, Work

pytestmark = pytest.mark.usefixtures("by_mpi")

SHORT, LONG, SEGMENTS = 1000, 100_003, 7 << 20
"""Elements of float32: reduced on the host if staged; one segment a round; several."""


def numbers(n, rank):
    return (np.arange(n, dtype="float32") % 1009) * (rank + 1)


def total(n, comm):
    return sum(numbers(n, rank) for rank in range(comm.size))


def filled_late(library, values):
    """An array that gets these values from kernels that are still pending."""
    x, source = library.ones(len(values)), library.ones(len(values))
    put(source, values)
    library.work()
    x *= source
    return x


@pytest.fixture
def staged(take_route):
    take_route("staged")


# ---- order


@pytest.mark.parametrize(
    ("n", "transport"), [(SHORT, "mpi"), (LONG, "mpi"), (LONG, "nccl"), (SEGMENTS, "mpi")], indirect=["transport"]
)
@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.exhaustive(but=["1000-mpi", "100003-mpi", "100003-nccl", "torch-default-True"])
def test_a_call_comes_between_earlier_and_later_kernels(comm, library, library_stream, transport, n, ordered):
    for form in ("plain", "i", "plan") if n < SEGMENTS else ("plain",):
        x = filled_late(library, numbers(n, comm.rank))
        with stream_ordered() if ordered else nullcontext():
            call("allreduce", form, x, comm, algorithm="ring")
        x += 1
        assert np.array_equal(read(x), total(n, comm) + 1), form


@pytest.mark.parametrize("n", [SHORT, LONG])
def test_a_result_is_complete_for_every_stream(comm, library, transport, n):
    for form in ("plain", "i", "plan"):
        with library.stream():
            x = call("allreduce", form, filled_late(library, numbers(n, comm.rank)), comm, op="mean")
        assert np.array_equal(read(x), total(n, comm) / comm.size), form


@pytest.mark.parametrize("n", [SHORT, LONG, SEGMENTS])
@pytest.mark.exhaustive(only="7340032")
def test_calls_in_a_row_do_not_overwrite_what_is_yet_to_be_uploaded(comm, library, n):
    arrays = [filled_late(library, numbers(n, number + comm.rank)) for number in range(3)]
    with stream_ordered():
        for x in arrays:
            hpcdl.broadcast(x, comm)
    assert all(np.array_equal(read(x), numbers(n, number)) for number, x in enumerate(arrays))


def test_a_freed_communicator_has_no_upload_pending(comm, cupy, cupy_library, staged):
    own, x = comm.Dup(), filled_late(cupy_library, numbers(SHORT, comm.rank))
    with stream_ordered():
        hpcdl.broadcast(x, own)
    pinned = channel(own).pinned._slabs[0]
    own.Free()
    pinned[:] = 0  # as the next owner of that memory may
    assert np.array_equal(read(x), numbers(SHORT, 0))


def test_a_plan_made_on_one_stream_runs_on_another(comm, library, transport):
    base = library.ones(2 * LONG)
    library.synchronize()
    with library.stream():
        library.work()
        plan = hpcdl.plan_allreduce(base[::2], comm)
    base *= 3
    plan()
    assert (read(base)[::2] == 3 * comm.size).all()


def test_a_closed_plans_packed_copy_is_not_reused_too_early(comm, library):
    base = library.ones(2 * 44_444)
    library.synchronize()
    with library.stream():
        plan = hpcdl.plan_allreduce(base[::2], comm)
        with library.stream(), stream_ordered():
            plan()
        plan.close()
        del plan
        gc.collect()
        read([library.ones(44_444).__imul__(9) for _ in range(8)][-1])
    library.synchronize()
    assert (read(base)[::2] == comm.size).all()


def test_the_share_of_a_packed_array_is_not_reused_too_early(comm, library):
    x, kept = library.ones(33_332).reshape(2, -1).T, library.ones(33_332)[hpcdl.share(33_332, comm)]
    library.synchronize()
    device = device_of(x)
    with library.stream():
        maker, plan = device.current_stream(), hpcdl.plan_reduce_scatter(x, comm)
    share = plan()
    library.work()
    kept += share
    plan.close()
    del share, plan
    gc.collect()
    with device.using_stream(maker):
        read([library.ones(33_332).__imul__(9) for _ in range(8)][-1])
    assert (read(kept) == 1 + comm.size).all()


@pytest.mark.parametrize("form", ["plain", "i", "plan"])
def test_out_may_lie_on_another_gpu(comm, library, other_gpu, transport, form):
    with library.on(other_gpu):
        out = library.ones(2 * LONG)[::2]
        library.synchronize()
    x = filled_late(library, numbers(LONG, comm.rank))
    assert call("allreduce", form, x, comm, out=out) is out
    with library.on(other_gpu), library.stream():
        assert np.array_equal(read(out), total(LONG, comm))


def test_native_waits_for_the_kernels_that_fill_its_array(comm, library, library_stream):
    x = filled_late(library, numbers(LONG, comm.rank))
    assert np.array_equal(read(hpcdl.allreduce(x, comm, algorithm="native")), total(LONG, comm))


# ---- waits


@pytest.mark.parametrize("how", ["plain", "handed over", "queued"])
def test_a_later_call_does_not_make_an_earlier_one_wait_for_later_kernels(comm, gpu, transport, how):
    import torch

    from hpcdl.torch import calls

    other, x, y = comm.Dup(), torch.ones(LONG, device=gpu), torch.ones(LONG, device=gpu)
    for own in (comm, other):
        hpcdl.allreduce(torch.ones(1, device=gpu), own)
    if comm.rank:  # so that rank 0 starts its second call before the first can begin
        comm.Barrier()
    first = hpcdl.iallreduce(x, comm)
    torch.cuda._sleep(60 * 10**9)  # polls see it running for 30 s
    y *= 2
    computed = device_of(y).record(torch.cuda.current_stream())
    if how == "handed over":
        operation = begin(NAMELESS, 0, 0, None)
        steps = hpcdl.runtime.call.steps(
            channel(other), operation, hpcdl.runtime.call.CallRequest("allreduce", y, "sum")
        )
        finish = Work((handoff := Handoff(y)).steps(steps), operation).wait
    elif how == "queued":
        queue = calls.CallQueue(channel(other))
        finish = partial(queue.wait, queue.add((each for each in [calls.call("allreduce", y, other)]), y))
    else:
        finish = hpcdl.iallreduce(y, comm).wait
    if not comm.rank:
        comm.Barrier()
    first.wait()
    waited = computed.query()
    comm.Barrier()
    torch.cuda.current_stream().synchronize()
    finish()
    if how == "handed over":
        handoff.join()
    assert not waited and (read(x) == 2).all() and (read(y) == 4).all()


def test_a_later_call_of_unknown_length_does_not_make_an_earlier_one_wait(comm, gpu, transport):
    import torch

    other, x, y = comm.Dup(), torch.ones(LONG, device=gpu), torch.ones(LONG + comm.rank, device=gpu)
    for own in (comm, other):
        hpcdl.allreduce(torch.ones(1, device=gpu), own)
    if comm.rank == 0:
        first = hpcdl.iallreduce(x, comm)
        torch.cuda._sleep(60 * 10**9)
    y *= 2
    computed = device_of(y).record(torch.cuda.current_stream())
    second = hpcdl.iallgatherv(y, other)
    for _ in range(20):  # the lengths are exchanged before the first call can begin
        second.drive()
        comm.Barrier()
    if comm.rank:
        first = hpcdl.iallreduce(x, comm)
    first.wait()
    waited = comm.bcast(computed.query())
    torch.cuda.current_stream().synchronize()
    assert not waited and (read(x) == 2).all() and read(second.result()).tolist() == [2] * (2 * LONG + 1)


def test_a_stream_that_is_being_captured_is_refused(comm, library, emulator):
    x = library.ones(SHORT)
    with library.stream(), hpcdl.plan_allreduce(x, comm) as plan:
        library.synchronize()
        with emulator.capturing(device_of(x).current_stream()):
            for start in (plan, lambda: hpcdl.allreduce(x, comm), lambda: Handoff(x)):
                with pytest.raises(hpcdl.UnsupportedArrayError, match="captured into a CUDA graph"):
                    start()
        assert (read(plan()) == 2).all()


def test_downloads_uploads_and_additions_have_a_stream_each(comm, library, staged, monkeypatch):
    x, streams = library.ones(LONG), {}
    memory, device = type(hpcdl.arrays.vector.UserArray(x).device), device_of(x)
    for kind, name in ((memory, "download"), (memory, "upload"), (GpuKernel, "launch")):
        function = getattr(kind, name)

        def spy(*arguments, function=function, name=name):
            streams.setdefault(name, set()).add(device.handle(device.current_stream()))
            return function(*arguments)

        monkeypatch.setattr(kind, name, spy)
    hpcdl.allreduce(x, comm)
    assert [*map(len, streams.values())] == [1, 1, 1] and len(set.union(*streams.values())) == 3


@pytest.mark.parametrize("n", [SHORT, SEGMENTS])
def test_the_host_never_waits_for_the_compute_stream(comm, gpu, stream, torchdevice, n):
    """A kernel launched after the call has started is still pending when the call has ended."""
    import torch

    x, later = torch.ones(n, device=gpu), torch.ones(9, device=gpu)
    waits, work = torchdevice.waits_for(stream), hpcdl.iallreduce(x, comm)
    later += 1
    work.wait()
    assert torchdevice.waits_for(stream) == waits and torchdevice.pending(stream)
    assert (read(x) == comm.size).all()


@pytest.mark.ranks(2, 3)
@pytest.mark.exhaustive(only="cupy-np3")
def test_a_short_staged_call_costs_one_host_wait_and_no_kernel(comm, library, emulator, staged):
    arrays = [library.ones(SHORT) for _ in range(100)]
    before = emulator.counts()
    with stream_ordered():
        for x in arrays:
            hpcdl.allreduce(x, comm, op="mean")
    counts = emulator.counts(before)
    assert counts["waits"] <= counts["downloads"] == counts["uploads"] == len(arrays) and not counts["kernels"]
    assert (read(arrays[-1]) == 1).all()


def test_segments_are_copied_and_added_while_others_travel(comm, library, staged, monkeypatch):
    x, log = library.ones(SEGMENTS), []

    def spy(kind, name, word):
        function = getattr(kind, name)
        monkeypatch.setattr(kind, name, lambda *arguments: log.append(word(*arguments)) or function(*arguments))

    memory = type(hpcdl.arrays.vector.UserArray(x).device)
    spy(memory, "download", lambda *_: "down")
    spy(memory, "upload", lambda *_: "up")
    spy(GpuKernel, "launch", lambda *_: "add")
    spy(message_queues.MessageQueue, "_start", lambda _, transfer, buffer: "send" if transfer.sends else "receive")
    hpcdl.reduce_scatter(x, comm, algorithm="ring")
    assert log.count("down") == log.count("add") == 4
    assert log[: log.index("send")].count("down") == 2, "the next segment is on its way down while one is sent"
    assert "receive" in log[log.index("add") :], "a segment is added before the last one is received"


def test_device_pointers_need_no_copy(comm, library, emulator):
    if not mpi_reads_devices():
        pytest.skip("MPI gets no device pointers")
    arrays, before = [library.ones(n) for n in (SHORT, LONG)], emulator.counts()
    for x in arrays:
        hpcdl.allreduce(x, comm)
    assert not any(emulator.counts(before)[name] for name in ("downloads", "uploads", "pinned_bytes"))


def test_ranks_may_decide_differently_about_device_pointers(comm, library, monkeypatch):
    if not mpi_reads_devices():
        pytest.skip("MPI gets no device pointers")
    monkeypatch.setattr(hpcdl.settings, "CUDA_AWARE", comm.rank == 0)
    for n in (SHORT, SEGMENTS):
        for algorithm in ("ring", "doubling", "native"):
            x = hpcdl.allreduce(filled_late(library, numbers(n, comm.rank)), comm, algorithm=algorithm)
            assert np.array_equal(read(x), total(n, comm))


def test_new_arrays_compile_nothing_and_tell_nobody(comm, library, monkeypatch):
    hpcdl.allreduce(library.ones(LONG), comm)
    monkeypatch.setattr(hpcdl.runtime.compiled, "Compiled", None)
    monkeypatch.setattr(hpcdl.runtime.call, "call_on_all_ranks", None)
    for form in ("plain", "i", "plan"):
        assert (read(call("allreduce", form, library.ones(LONG), comm)) == comm.size).all()


# ---- pinned memory


@pytest.mark.ranks(2, 3)
@pytest.mark.exhaustive(but="torch-np3")
def test_many_started_plans_share_one_pool_and_end_in_any_order(comm, library):
    """Together they need several times the pool, and each rank starts and waits in an order of its own."""
    lengths, dice = [3 << 20] * 6 + [SHORT, LONG] * 2, random.Random(comm.rank)
    arrays = [library.ones(n).__imul__(number) for number, n in enumerate(lengths)]
    plans = [hpcdl.plan_allreduce(x, comm, algorithm="ring") for x in arrays]
    works = [plan.start() for plan in dice.sample(plans, len(plans))]
    for work in dice.sample(works, len(works)):
        work.wait()
    assert all((read(x) == number * comm.size).all() for number, x in enumerate(arrays))
    assert len(channel(comm).pinned._slabs) == (not mpi_reads_devices())


def test_a_plan_that_its_peer_starts_later_does_not_block_another(comm, library):
    first, second = (hpcdl.plan_allreduce(library.ones(5 << 20), comm, algorithm="ring") for _ in range(2))
    early = first.start() if comm.rank == 0 else None  # holds the whole pool
    assert (read(second()) == comm.size).all()
    assert (read((early or first.start()).result()) == comm.size).all()


@pytest.mark.exhaustive(only="cupy")
@pytest.mark.filterwarnings("ignore:cannot pin host memory")
def test_without_pinned_memory_calls_still_work(comm, library, staged, monkeypatch):
    def refuse(nbytes):
        raise MemoryError("locked memory is limited")

    arrays = [filled_late(library, numbers(n, comm.rank)) for n in (SHORT, SEGMENTS)]
    monkeypatch.setattr(device_of(arrays[0]), "pinned", refuse)
    for x in arrays:
        assert np.array_equal(read(hpcdl.allreduce(x, comm)), total(len(x), comm))
