"""Arrays on a GPU, CuPy's and torch's. `make test-gpu` emulates GPUs where there is none."""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from subprocess import CompletedProcess
from threading import Barrier
from typing import Any

import numpy as np
import pytest
from cases import DeviceShelf, call, check_all, every_two
from gpus import Library
from mpi4py import MPI

import hpcdl
from hpcdl import collectives, settings
from hpcdl.cli.selftest.cases import put, read
from hpcdl.comm.cuda import mpi_reads_devices
from hpcdl.runtime import compiled
from hpcdl.runtime.gpu.kernels import GpuKernel


@pytest.mark.ranks(2, 3)
@pytest.mark.exhaustive(but="cupy-np3")
def test_every_two_circumstances_meet_on_the_device(
    comm: MPI.Intracomm, library: Library, take_route: Callable[[str], None], emulators: Any
) -> None:
    if settings.NCCL is None:
        take_route("nccl" if (library.name, comm.size) == ("cuda", 2) else "mpi")
    if library.name == "cupy" and comm.size > 2 and emulators.cupy:
        pytest.skip("slow on the emulator; torch runs the same scripts")
    halves = ("float16",) if library.name == "cupy" else ("float16", "bfloat16")
    circumstances = {
        "dtype": (*halves, "float32", "float64", "int64", "uint8", "bool", "complex64"),
        "layout": ("torch", "contiguous", "strided", "fortran", "out")[library.name == "cupy" :],
        "length": (0, 1, 5, 100_003, 1_500_000),  # the last is more than one piece of pinned memory
    }
    cases = every_two(comm, algorithm=collectives.names(comm.size), **circumstances)
    circumstances["dtype"] = ("float32", "int64", "uint8")
    cases += every_two(comm, algorithm=["native"], collective=["allreduce"], **circumstances)
    check_all(comm, cases, DeviceShelf(comm, library.name))


def test_kernels_of_a_stream_have_ended_when_the_numbers_travel(comm: MPI.Intracomm, library: Library) -> None:
    """Behind a long kernel on a stream of its own stand the kernels that fill x."""
    with library.stream():
        x, one = library.ones(50_000), library.ones(50_000)
        with hpcdl.plan_allreduce(x, comm, algorithm="binary_blocks") as plan:
            for step in range(20):
                library.work()
                x *= 0
                x += one * (comm.rank + step)
                plan() if step % 2 else hpcdl.allreduce(x, comm, algorithm="ring")
                assert (read(x) == sum(rank + step for rank in range(comm.size))).all(), f"step {step}"


@pytest.mark.parametrize("form", ["plain", "i", "plan"])
def test_arrays_need_not_be_on_the_current_device(
    comm: MPI.Intracomm, library: Library, other_gpu: int, monkeypatch: pytest.MonkeyPatch, form: str
) -> None:
    monkeypatch.setattr(settings, "CUDA_AWARE", False)  # such an MPI wants the array's device to be current
    mine = np.arange(1000, dtype="float32") + comm.rank
    right = sum(np.arange(1000) + rank for rank in range(comm.size))
    for algorithm in collectives.names(comm.size):
        with library.on(other_gpu):
            x, base = library.ones(1000), library.ones(2000)
            put(x, mine)
            put(base[::2], mine)
        call("allreduce", form, x, comm, algorithm=algorithm)
        call("allreduce", form, base[::2], comm, algorithm=algorithm)
        with library.on(other_gpu):
            assert (read(x) == right).all()
            assert (read(base)[::2] == right).all()
            assert (read(base)[1::2] == 1).all()


def test_ranks_may_hold_host_and_device_memory_side_by_side(comm: MPI.Intracomm, library: Library) -> None:
    """The bytes on the wire are the same, and cut in the same places."""
    for algorithm in collectives.names(comm.size):
        for n in (1, 100_003):
            for form in ("plain", "i", "plan"):
                x = np.ones(n, "float32") if comm.rank == 0 else library.ones(n)
                call("allreduce", form, x, comm, algorithm=algorithm)
                assert (read(x) == comm.size).all(), f"{form} by {algorithm} of {n}"


@pytest.mark.parametrize("form", ["plain", "i", "plan"])
def test_native_takes_them_side_by_side(comm: MPI.Intracomm, library: Library, form: str) -> None:
    for op, right in (("sum", comm.size), ("max", 1)):
        x = library.ones(1000) if comm.rank else np.ones(1000, "float32")
        assert (read(call("allreduce", form, x, comm, op=op, algorithm="native")) == right).all()


@pytest.mark.parametrize("op", ["min", "max"])
def test_native_spreads_nan_in_a_minimum_and_a_maximum(comm: MPI.Intracomm, library: Library, op: str) -> None:
    put(x := library.ones(3), np.array([comm.rank, np.nan if comm.rank else 0, 5], "float32"))
    found = read(hpcdl.allreduce(x, comm, op=op, algorithm="native"))
    np.testing.assert_array_equal(found, [(comm.size - 1) * (op == "max"), np.nan, 5])


def test_works_may_be_waited_for_in_any_order(comm: MPI.Intracomm, library: Library) -> None:
    """MPI matches its own collectives by their order; the longer one would not fit the shorter."""
    for algorithm in ("ring", "native"):
        arrays = [library.ones(n) for n in (10, 100_003)]
        works = [hpcdl.iallreduce(x, comm, algorithm=algorithm) for x in arrays]
        for work in works[:: -1 if comm.rank else 1]:
            work.wait()
        assert all((read(x) == comm.size).all() for x in arrays)


def test_out_must_lie_where_x_lies(comm: MPI.Intracomm, library: Library) -> None:
    x, host = library.ones(5), np.ones(5, "float32")
    for mine, out in ((x, host), (host, x)):
        with pytest.raises(hpcdl.UnsupportedArrayError, match="both in host memory"):
            hpcdl.allreduce(mine, comm, out=out)


class Foreign:
    """Another library's array in CUDA memory."""

    def __init__(self, x: Any, *, read_only: bool = False) -> None:
        self.__cuda_array_interface__ = x.__cuda_array_interface__ | {"data": (x.data.ptr, read_only)}
        self.memory = x


def test_an_array_of_another_library_is_reduced_in_its_own_memory(
    comm: MPI.Intracomm, cupy_library: Library, cupy: Any
) -> None:
    """Also on a device that is not the current one: cupy.asarray would copy, and the sum would go into the copy."""
    with cupy_library.on((comm.rank + (not mpi_reads_devices())) % cupy_library.devices):
        foreign = Foreign(cupy_library.ones(1000))
    cupy.cuda.get_current_stream().synchronize()
    assert hpcdl.allreduce(foreign, comm) is foreign
    assert (read(foreign.memory) == comm.size).all()


class OnItsOwnStream(Foreign):
    """As a JAX array: only DLPack says that it is still being computed."""

    def __init__(self, library: Library, cupy: Any, n: int) -> None:
        self._stream = cupy.cuda.Stream(non_blocking=True)
        with self._stream:
            library.work()
            super().__init__(library.ones(n) * 3, read_only=True)
        self.__cuda_array_interface__["stream"] = None
        self.__dlpack_device__ = self.memory.__dlpack_device__

    def __dlpack__(self, **options: Any) -> Any:
        with self._stream:
            return self.memory.__dlpack__(**options)


@pytest.mark.parametrize("n", [6, 70_000])
def test_an_array_of_another_library_is_read_after_that_librarys_kernels(
    comm: MPI.Intracomm, cupy_library: Library, cupy: Any, n: int
) -> None:
    out = hpcdl.allreduce(OnItsOwnStream(cupy_library, cupy, n), comm, out=cupy_library.ones(n))
    assert (read(out) == 3 * comm.size).all()
    with pytest.raises(hpcdl.UnsupportedArrayError, match="read-only"):
        hpcdl.allreduce(OnItsOwnStream(cupy_library, cupy, n), comm)


def test_a_call_that_advances_during_a_capture_does_not_spoil_it(
    comm: MPI.Intracomm, cupy_library: Library, cupy: Any, fakecuda: Any
) -> None:
    x, stream = cupy_library.ones(70_000), cupy.cuda.Stream(non_blocking=True)
    hpcdl.allreduce(x, comm)
    if comm.rank == 0:
        work = hpcdl.iallreduce(x, comm)
        with fakecuda.capturing(stream):
            comm.Barrier()  # the peer joins the call only now
            while not work.has_ended:
                time.sleep(0.001)
    else:
        comm.Barrier()
        work = hpcdl.iallreduce(x, comm)
    assert (read(work.result()) == comm.size**2).all()


@pytest.mark.parametrize("n", [6, 70_000])
def test_a_read_only_array_is_accepted_wherever_it_is_only_read(
    comm: MPI.Intracomm, cupy: Any, transport: None, n: int
) -> None:
    """The oracle is the same call on a read-only NumPy array, also for what is refused."""

    def outcome(x: Any, empty: Callable[..., Any], name: str, form: str, out_length: int, **options: Any) -> Any:
        if out_length:
            options["out"] = empty(out_length, "float32")
        try:
            result = call(name, form, x, comm, **options)
        except hpcdl.UnsupportedArrayError as error:
            return "read-only" in str(error)
        result = getattr(result, "memory", result)
        return None if result is None else read(result).tolist()

    host = np.arange(n, dtype="float32") + comm.rank
    host.flags.writeable = False
    halves = [n // 2] * 2
    lengths = {"allreduce": n, "reduce": n, "broadcast": n, "scan": n, "exscan": n, "alltoall": n}
    lengths |= {"reduce_scatter": n // 2, "scatter": n // 2, "allgather": 2 * n, "gather": 2 * n}
    calls = [(name, length, {}) for name, out_length in lengths.items() for length in (0, out_length)]
    calls += [("allgatherv", 0, {}), ("gatherv", 0, {}), ("allreduce", n, {"algorithm": "native"})]
    for number, (name, out_length, options) in enumerate(calls):
        form = ("plain", "i", "plan")[number % 3]
        strided = cupy.asarray(host.repeat(2))[::2]
        for x in (Foreign(cupy.asarray(host), read_only=True), Foreign(strided, read_only=True)):
            found = outcome(x, cupy.zeros, name, form, out_length, **options)
            assert found == outcome(host, np.zeros, name, form, out_length, **options), (name, out_length)
            assert np.array_equal(read(x.memory), host)
    x = Foreign(cupy.asarray(host), read_only=True)
    assert np.array_equal(read(hpcdl.alltoallv(x, halves, comm)[0]), hpcdl.alltoallv(host, halves, comm)[0])
    assert np.array_equal(read(hpcdl.scatterv(x, halves, comm)), hpcdl.scatterv(host, halves, comm))
    assert hpcdl.broadcast(mine := x if comm.rank == 0 else cupy.zeros(n, "float32"), comm) is mine
    assert comm.rank == 0 or np.array_equal(read(mine), np.arange(n))
    with pytest.raises(hpcdl.UnsupportedArrayError, match="read-only"):
        hpcdl.allreduce(cupy.asarray(host), comm, out=x)


@pytest.mark.exhaustive(only="cupy")
def test_the_selftest_is_right_about_device_arrays(
    library: Library, command: Callable[..., CompletedProcess[str]]
) -> None:
    done = command("selftest", "--only", library.name, "--time", "2s")
    assert done.returncode == 0, done.stdout + done.stderr
    assert library.name in done.stdout


# ---- how it is done --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("threads", [1, 2])
def test_a_call_stays_on_the_stream_under_which_it_was_made(
    comm: MPI.Intracomm, library: Library, threads: int
) -> None:
    """Whoever waits for one call drives all others, and has a stream of his own."""
    comms, both_began = [comm.Dup(), comm.Dup()], Barrier(2)

    def fill_and_start(own: MPI.Intracomm) -> tuple[Any, hpcdl.Work]:
        x = library.ones(100_003)
        library.work()
        x += comm.rank
        return x, hpcdl.iallreduce(x, own, algorithm="ring")

    def in_a_thread(own: MPI.Intracomm) -> Any:
        with library.on(comm.rank % library.devices), library.stream():
            x, work = fill_and_start(own)
            both_began.wait()
            work.wait()
            return read(x)

    if threads == 2:
        with ThreadPoolExecutor(2) as pool:
            found = list(pool.map(in_a_thread, comms))
    else:
        with library.stream():
            x, work = fill_and_start(comms[0])
            with library.stream():
                y, other = fill_and_start(comms[1])
                other.wait()
                found = [read(y)]
            work.wait()
            found.append(read(x))
    right = sum(1 + rank for rank in range(comm.size))
    assert all(comm.allgather(all((each == right).all() for each in found)))


def test_scratch_lives_as_long_as_the_kernels_that_read_it(comm: MPI.Intracomm, library: Library) -> None:
    """Libraries give it to the next who asks under the stream on which it was got, and the plan runs on another."""
    n = 1000 * comm.size
    with library.stream():
        x = library.ones(n)
        plan = hpcdl.plan_reduce_scatter(x, comm, algorithm="ring")
        read(x)
        with library.stream():
            mine = plan()
            plan.close()
        others = [library.ones(1000) * 7 for _ in range(8)]  # some lie where the scratch was
        read(others[-1])
    read(library.ones(1))
    assert (read(mine) == comm.size).all()


@pytest.mark.usefixtures("by_mpi")
def test_where_one_rank_lacks_the_memory_all_refuse_and_can_go_on(
    comm: MPI.Intracomm, cupy_library: Library, cupy: Any
) -> None:
    def full(nbytes: int) -> None:
        raise cupy.cuda.memory.OutOfMemoryError(nbytes, 0, 0)

    x = cupy_library.ones(100_003)  # a short staged array needs no scratch on the GPU
    for form in ("plain", "i", "plan"):
        with (
            cupy.cuda.using_allocator(full) if comm.rank == 1 else nullcontext(),
            pytest.raises(hpcdl.UnsupportedArrayError, match=r"rank 1: .*Out of memory"),
        ):
            call("allreduce", form, x, comm, algorithm="ring")
    assert (read(hpcdl.allreduce(x, comm, algorithm="ring")) == comm.size).all()


class Asked:
    """How often a function is called, with what, and under which device and stream."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, cupy: Any, place: Any, name: str) -> None:
        self.calls: list[Any] = []
        self.streams: set[int] = set()
        function = getattr(place, name)

        def counted(*arguments: Any, **options: Any) -> Any:
            self.calls.append((cupy.cuda.Device().id, *arguments))
            self.streams.add(cupy.cuda.get_current_stream().ptr)
            return function(*arguments, **options)

        monkeypatch.setattr(place, name, counted)


def test_a_second_call_of_a_signature_compiles_nothing(
    comm: MPI.Intracomm, cupy: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    made, x = Asked(monkeypatch, cupy, compiled, "Compiled"), cupy.ones(1000, "float32")
    for form in ("plain", "i", "plan", "plain"):
        x = call("allreduce", form, cupy.array(x), comm)
    kinds = [signature.kind for _, _, signature in made.calls]
    assert (
        kinds in (["private", "device"], ["private", "device", "nccl"], ["device", "nccl"])
        and (read(x) == comm.size**4).all()
    )


def test_pieces_go_from_device_to_device(comm: MPI.Intracomm, library: Library) -> None:
    ranks = np.arange(comm.size)
    with library.stream():
        x = library.ones(2 * comm.size)
        library.work()
        x *= comm.rank
        assert type(swapped := hpcdl.alltoall(x, comm)) is type(x)
        assert np.array_equal(read(swapped), ranks.repeat(2))
        assert np.array_equal(read(hpcdl.scatter(swapped, comm)), [comm.rank] * 2)
        assert np.array_equal(read(hpcdl.allgatherv(x[: comm.rank], comm)), ranks.repeat(ranks))
        assert np.array_equal(read(hpcdl.alltoallv(x[: ranks.sum()], ranks, comm)[0]), ranks.repeat(comm.rank))
        whole = hpcdl.gather(x[:1], comm)
        assert whole is None if comm.rank else np.array_equal(read(whole), ranks)


def test_a_kept_plan_keeps_no_array(comm: MPI.Intracomm, cupy: Any) -> None:
    x = cupy.ones(1000, "float32")
    hpcdl.allreduce(x, comm)
    gone = weakref.ref(x)
    del x
    assert gone() is None
    y = cupy.ones(1000, "float32")  # where x was
    assert (read(hpcdl.allreduce(y, comm)) == comm.size).all()


@pytest.mark.filterwarnings("ignore:.*staged through host memory")
@pytest.mark.usefixtures("by_mpi")
def test_a_large_array_is_added_by_few_kernels(comm: MPI.Intracomm, cupy: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pieces of 1 MiB would suit a processor's cache."""
    added, x = Asked(monkeypatch, cupy, GpuKernel, "launch"), cupy.ones(comm.size << 20, "float32")
    hpcdl.allreduce(x, comm, algorithm="ring")
    assert len(added.calls) == comm.size - 1


def test_pinned_memory_is_a_few_pieces_under_the_devices_own_context(
    comm: MPI.Intracomm, cupy_library: Library, cupy: Any, take_route: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """However long the array. Under another device's, each rank would take some hundred MB there."""
    take_route("staged")
    pinned, last = Asked(monkeypatch, cupy, cupy.cuda, "alloc_pinned_memory"), cupy_library.devices - 1
    with cupy_library.on(last):
        x = cupy_library.ones(10 << 20)
    for algorithm in ("ring", "doubling"):
        hpcdl.allreduce(x, comm.Dup(), algorithm=algorithm)
        assert pinned.calls == [(last, 16 << 20)]
        pinned.calls.clear()
