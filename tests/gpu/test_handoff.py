"""The device interface, and work that is handed to another thread."""

import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor

import pytest
import torch
from limits import HANG_S

import hpcdl
from hpcdl.arrays.device import HOST, choose_device, device_of
from hpcdl.arrays.handoff import Handoff
from hpcdl.cli.selftest.cases import read

pytestmark = pytest.mark.thorough(only="np2")


def in_a_thread(*call):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(*call).result()


def test_the_work_comes_between_the_callers_earlier_and_later_kernels(library, library_stream):
    x = library.ones(1000)
    library.work()
    x += 1
    handoff = Handoff({"nested": [x]})
    result = in_a_thread(handoff.run, lambda: (library.work(), x.__imul__(3))[1])
    handoff.join(result)
    assert (read(x + 1) == 7).all()


def test_the_work_waits_for_every_stream_that_was_added(library):
    x, handoff = library.ones(1000), Handoff()
    handoff.add(x)
    with library.stream():
        y = library.ones(1000)
        library.work()
        y += 1
        handoff.add(y)
    in_a_thread(handoff.run, x.__iadd__, y)
    handoff.join()
    assert (read(x) == 3).all()


def test_an_input_that_the_caller_drops_is_not_reused_too_early(library):
    x, total = library.ones(77_777), library.ones(77_777)
    handoff = Handoff(x, total)
    in_a_thread(handoff.run, total.__iadd__, x)
    del x
    others = [library.ones(77_777).__imul__(9) for _ in range(8)]
    read(others[-1])
    handoff.join()
    assert (read(total) == 2).all()


def test_a_result_that_the_caller_drops_is_not_reused_too_early(library):
    total = library.ones(55_555)
    handoff = Handoff(total)
    result = in_a_thread(handoff.run, library.ones, 55_555)
    handoff.join(result)
    library.work()
    total += result
    del result
    in_a_thread(handoff.run, lambda: read([library.ones(55_555).__imul__(9) for _ in range(8)][-1]))
    assert (read(total) == 2).all()


def test_each_step_of_a_generator_runs_on_the_communication_stream(library, library_stream):
    x = library.ones(1000)
    device, handoff = device_of(x), Handoff(x)

    def steps():
        for _ in range(2):
            x.__imul__(2)
            yield device.current_stream()

    for stream in handoff.steps(steps()):
        assert stream == device.communication_stream() != device.current_stream()
    handoff.join()
    assert (read(x) == 4).all()


def test_the_host_does_not_wait(library, emulator):
    x = library.ones(1000)
    library.synchronize()
    x += 1
    before, handoff = emulator.counts(), Handoff(x)
    handoff.join(in_a_thread(handoff.run, x.__add__, x))
    assert emulator.counts(before)["waits"] == 0


def test_the_thread_opens_no_other_gpu(comm, library, emulator, other_gpu):
    with library.on(other_gpu):
        emulator.forget_contexts()
        x = library.ones(100_003)
        handoff = Handoff(x)
        handoff.join(in_a_thread(handoff.run, hpcdl.allreduce, x, comm))
        assert (read(x) == comm.size).all()
        assert 0 not in emulator.contexts()


SUMS_OF_ONES = {
    "short": lambda ones, comm: hpcdl.iallreduce(ones(8), comm),
    "long": lambda ones, comm: hpcdl.iallreduce(ones(100_003), comm),
    "strided": lambda ones, comm: hpcdl.iallreduce(ones(2000)[::2], comm, out=ones(3000)[::3]),
    "native": lambda ones, comm: hpcdl.iallreduce(ones(1000), comm, algorithm="native"),
    "mixed": lambda ones, comm: hpcdl.iallreduce(torch.ones(1000) if comm.rank else ones(1000), comm),
    "scattered": lambda ones, comm: hpcdl.ireduce_scatter(ones(1001), comm),
    "counts": lambda ones, comm: hpcdl.iallgatherv(ones(5 + comm.rank) * comm.size, comm),
    "gathered": lambda ones, comm: hpcdl.iallgather(x := ones(5) * comm.size, comm, out=x),
}


ALWAYS_BY_MPI = "native", "mixed"
CALLS_BY_ROUTE = [(call, "mpi") for call in SUMS_OF_ONES]
CALLS_BY_ROUTE += [(call, "nccl") for call in SUMS_OF_ONES if call not in ALWAYS_BY_MPI]


@pytest.mark.parametrize(("call", "route"), CALLS_BY_ROUTE)
def test_the_progress_thread_opens_no_other_gpu(comm, library, emulator, other_gpu, take_route, call, route):
    from hpcdl.comm.background_jobs import Jobs
    from hpcdl.comm.progress import in_flight

    if call not in ALWAYS_BY_MPI:
        take_route(route)
    for _ in range(2):  # the first call also sets up the communicator
        with library.on(0):
            Jobs().submit(device_of(library.ones(1)).use).result()  # where a new thread starts
        with library.on(other_gpu):
            emulator.forget_contexts()
            time.sleep(0.02 * comm.rank)
            work = SUMS_OF_ONES[call](library.ones, comm)
            while in_flight:  # work.wait() would advance the call on this thread
                time.sleep(0.001)
            assert (read(work.result()) == comm.size).all()
            assert 0 not in emulator.contexts()


class Neglected:
    """An operation in flight that only notes that it was driven."""

    def __init__(self):
        self.was_driven = threading.Event()

    def drive(self):
        return bool(self.was_driven.set())

    def is_neglected(self, _):
        return True


def test_the_progress_thread_has_the_arrays_context_whenever_it_drives_an_mpi_that_reads_gpus(
    comm, library, emulator, by_mpi, monkeypatch
):
    """UCX up to 1.18 opens a peer's memory in the calling thread's context, and a new thread has none."""
    from hpcdl.comm import progress

    contexts, pump = [], progress.pump
    monkeypatch.setattr(hpcdl.settings, "CUDA_AWARE", True)
    # A call on this rank alone hands MPI no pointer, which the emulator's closed memory would not survive.
    hpcdl.allreduce(library.ones(9), comm.Split(comm.rank))
    with monkeypatch.context() as patch:
        patch.setattr(progress, "pump", lambda: contexts.append(emulator.context()) or pump())
        patch.setitem(progress.in_flight, operation := Neglected(), None)
        (engine := progress.Engine()).wake()
        assert operation.was_driven.wait(HANG_S)
        engine.stop()
    in_a_job = Future()
    (engine := progress.Engine()).run(lambda: in_a_job.set_result(emulator.context()))
    contexts.append(in_a_job.result(HANG_S))
    engine.stop()
    assert set(contexts) == {comm.rank} and in_a_thread(emulator.context) is None


def test_a_job_keeps_the_gpu_that_it_chose(comm, cupy, other_gpu):
    from hpcdl.comm.background_jobs import Jobs

    with cupy.cuda.Device(1):
        other = device_of(cupy.ones(1))
    with cupy.cuda.Device(0):
        mine = device_of(cupy.ones(1))

    def job():
        with mine.using_stream(mine.communication_stream()):
            other.synchronize()
            in_a_block = cupy.cuda.runtime.getDevice()
        mine.use()
        other.synchronize()
        return in_a_block, cupy.cuda.runtime.getDevice()

    assert Jobs().submit(job).result() == (0, 0)


def test_ranks_take_the_gpus_in_turn(gpu):
    count = torch.cuda.device_count()
    for name in ("cuda", "auto"):
        assert [choose_device(name, rank).name for rank in range(5)] == [f"cuda:{rank % count}" for rank in range(5)]
    assert choose_device("cuda:0", 1) is device_of(torch.ones(1, device="cuda:0")) is device_of(gpu)
    assert choose_device("cuda", 0).type == "cuda" and device_of(torch.ones(1)) is HOST
    with pytest.raises(ValueError, match=f"cuda:0 to cuda:{count - 1}, got cuda:{count}"):
        choose_device(f"cuda:{count}", 0)


def test_without_a_gpu_auto_is_the_host_and_cuda_an_error(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert choose_device("auto", 0) is HOST
    with pytest.raises(ValueError, match="finds none"):
        choose_device("cuda", 0)


def test_the_random_state_is_that_of_the_device_and_not_of_the_current_one(gpu):
    device = choose_device("cuda", torch.cuda.device_count() - 1)
    state = device.random_state()
    first = torch.rand(9, device=device.name)
    device.set_random_state(state)
    assert first.equal(torch.rand(9, device=device.name))


def test_collectives_work_where_a_gpu_is_the_default_device(comm, gpu):
    with torch.device(gpu):
        for n in (8, 100_003):
            assert (read(hpcdl.allreduce(torch.ones(n), comm)) == comm.size).all()
        assert read(hpcdl.allgatherv(torch.ones(comm.rank), comm)).sum() == sum(range(comm.size))
        assert (read(hpcdl.allreduce(torch.ones(4, 2, device="cpu").t(), comm)) == comm.size).all()


def test_a_request_for_the_stream_can_be_awaited_after_another_thread_has_finished_its_steps(library, monkeypatch):
    x = library.ones(1000)
    # A real kernel may end at any time, and the later call would then not need to wait.
    monkeypatch.setattr(type(device_of(x).ready(device_of(x).current_stream())), "query", lambda event: False)
    earlier = Handoff(x).steps(each for each in ["in flight"])
    next(earlier)
    later = Handoff(x).steps(each for each in ())
    request = next(later)
    assert [*earlier, *later] == []
    assert request.Test()


@pytest.mark.parametrize("call", SUMS_OF_ONES)
def test_a_thread_that_waits_for_a_call_opens_no_other_gpu(comm, library, emulator, other_gpu, call):
    with library.on(other_gpu):
        emulator.forget_contexts()
        for _ in range(3):
            time.sleep(0.02 * comm.rank)
            assert (read(in_a_thread(SUMS_OF_ONES[call](library.ones, comm).result)) == comm.size).all()
        assert 0 not in emulator.contexts()
