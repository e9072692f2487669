"""What a call costs on a GPU, in kernels, allocations and calls before its first launch; and the bits of its sums."""

import random
import sys
import time
from contextlib import contextmanager
from functools import cache, partial
from itertools import product
from unittest.mock import Mock

import numpy as np
import pytest
from cases import call

import hpcdl
from hpcdl import settings
from hpcdl.arrays.host import TYPES
from hpcdl.arrays.vector import UserArray, check_op
from hpcdl.cli.selftest.cases import read
from hpcdl.comm import agreement, start_and_wait
from hpcdl.comm.channel import channel
from hpcdl.runtime.compile import launches, messages, rounds, slots
from hpcdl.runtime.gpu import driver, kernels, short
from hpcdl.runtime.gpu.nccl import library as binding
from hpcdl.runtime.native import OPS

pytestmark = pytest.mark.filterwarnings("ignore:.*staged through host memory")


@pytest.fixture(params=["nccl", "mpi", "ipc"])
def route(request, take_route):
    take_route(request.param)
    return request.param


def numpy_type(dtype):
    return pytest.importorskip("ml_dtypes").bfloat16 if dtype == "bfloat16" else np.dtype(dtype)


def on_gpu(library, values):
    if library.name == "cupy":
        return sys.modules["cupy"].asarray(values)
    torch = sys.modules["torch"]
    if values.dtype.name == "bfloat16":
        return torch.from_numpy(values.view("int16")).view(torch.bfloat16).cuda()
    return torch.from_numpy(values).cuda()


# ---- allocations


@contextmanager
def allocations_after_the_check(library, comm):
    """Give a list that gets an entry for each allocation on the GPU, once the communicator's next check has begun."""
    found, before = [], channel(comm).last_number

    def note(what):
        if channel(comm).last_number != before:
            found.append(what)

    if library.name == "cupy":
        cupy = sys.modules["cupy"]
        allocate = cupy.cuda.get_allocator()
        cupy.cuda.set_allocator(lambda nbytes: note(nbytes) or allocate(nbytes))  # for all threads
        try:
            yield found
        finally:
            cupy.cuda.set_allocator(allocate)
        return

    from torch.utils._python_dispatch import TorchDispatchMode

    class Watch(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            result = function(*args, **kwargs or {})
            if getattr(result, "is_cuda", False) and not function._schema.returns[0].alias_info:
                note(function)
            return result

    with Watch():
        yield found


def is_defined(op, dtype):
    try:
        check_op(op, dtype)
    except TypeError:
        return False
    return True


def loop_over_ranks(terms, op):
    """Return what a plain loop gives, with 16-bit floats combined in float32 and rounded once."""
    combine = getattr(np, hpcdl.kernel.arithmetic.UFUNCS[op])
    wide = np.dtype("float32") if terms[0].dtype.name.endswith("float16") else terms[0].dtype
    total = terms[0].astype(wide)
    for term in terms[1:]:
        total = combine(total, term.astype(wide)).astype(wide)
    return (total / len(terms) if op == "mean" else total).astype(terms[0].dtype)


@pytest.mark.ranks(3)
@pytest.mark.parametrize("extent", ["sample", pytest.param("all", marks=pytest.mark.exhaustive)])
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["cupy", "nccl"])
def test_nothing_is_allocated_after_the_check(comm, library, route, monkeypatch, extent):
    """Every algorithm meets every collective. "all" has every type with every operation; each compiles a kernel."""
    monkeypatch.setattr(short, "SHORT_BYTES", -1)
    hpcdl.allreduce(library.ones(9), comm)  # the set-up allocates, and agrees on a failure
    generator = random.Random(0)
    arithmetic = [("mean", "float32"), ("mean", "bfloat16"), ("max", "float32"), ("lxor", "int32")]
    if extent == "all":
        arithmetic = [pair for pair in product(OPS, TYPES) if is_defined(*pair)]
    calls = [("allreduce", "radix")]
    for name in ("allreduce", "reduce_scatter", "reduce", "scan"):
        calls += [(name, algorithm) for algorithm in ("auto", *hpcdl.collectives.names(comm.size, name))]
    for number in range(max(len(calls), 2 * len(arithmetic))):
        (name, algorithm), (op, dtype) = calls[number % len(calls)], arithmetic[number % len(arithmetic)]
        terms = [np.random.default_rng(rank).integers(0, 4, (41, 6)).astype(numpy_type(dtype)) for rank in range(3)]
        x, right = on_gpu(library, terms[comm.rank]), terms[: comm.rank + 1] if name == "scan" else terms
        if generator.random() < 0.3:
            x, right = x.T, [term.T for term in right]
        form = generator.choice(("plain", "i", "plan"))
        with allocations_after_the_check(library, comm) as found:
            result = call(name, form, x, comm, op=op, algorithm=algorithm)
        case = name, algorithm, op, dtype, form
        assert not found, case
        expected = loop_over_ranks(right, op).reshape(-1)
        if name == "reduce_scatter":
            expected = expected[hpcdl.share(expected.size, comm)]
        if result is not None:  # a GPU divides complex numbers by another formula
            assert np.allclose(read(result).astype(complex), expected.astype(complex), rtol=1e-6, atol=0), case


@pytest.mark.parametrize("name", ["allgather", "broadcast", "gather", "scatter", "alltoall", "allreduce"])
def test_unaligned_arrays_and_an_out_on_another_gpu_allocate_nothing_after_the_check(
    request, comm, library, transport, name
):
    hpcdl.allreduce(library.ones(9), comm)
    x, options = library.ones(70_001)[1:], {}
    if name == "allreduce":
        with library.on(request.getfixturevalue("other_gpu")):
            options["out"] = library.ones(70_000)
    with allocations_after_the_check(library, comm) as found:
        call(name, "plain", x, comm, **options)
    assert not found


@pytest.mark.thorough
@pytest.mark.parametrize("form", ["plain", pytest.param("plan", marks=pytest.mark.exhaustive)])
def test_a_kernel_that_one_rank_cannot_load_is_an_error_on_all_before_any_data_moves(
    comm, cupy, transport, monkeypatch, form
):
    dtype, op = "int16", "bor"
    monkeypatch.setattr(kernels, "_loaded", cache(kernels.GpuKernel))  # so that no other test has loaded this kernel
    monkeypatch.setattr(short, "SHORT_BYTES", -1)
    # The same moves with another op, whose kernel must not count as this one.
    call("allreduce", form, cupy.ones((40, 3), dtype)[:, :2], comm, op="max", algorithm="ring")
    values, load, loaded_after = np.full((40, 3), 1 << comm.rank, dtype), driver.Driver.load_kernel, []
    x = cupy.asarray(values)[:, :2]
    with monkeypatch.context() as patch:
        if comm.rank == 1:
            patch.setattr(driver.Driver, "load_kernel", Mock(side_effect=RuntimeError("out of memory")))
        with pytest.raises(hpcdl.UnsupportedArrayError, match="out of memory"):
            call("allreduce", form, x, comm, op=op, algorithm="ring")
    before = channel(comm).last_number

    def note_and_load(*arguments):
        loaded_after.append(channel(comm).last_number - before)
        return load(*arguments)

    monkeypatch.setattr(driver.Driver, "load_kernel", note_and_load)
    call("allreduce", form, x, comm, op=op, algorithm="ring")
    assert not any(loaded_after) and (loaded_after or comm.rank == 0)
    assert x.base.get().tolist() == [[3, 3, 1 << comm.rank]] * 40


# ---- kernels and calls


@pytest.mark.ranks(4)
@pytest.mark.parametrize(
    ("algorithm", "by", "count"),
    [
        *(("ring", "mpi", 6), ("halving", "mpi", 6), ("binary_blocks", "mpi", 6), ("auto", "mpi", 2)),
        *(("auto", "nccl", 1), ("ring", "ipc", 7), ("halving", "ipc", 5), ("auto", "ipc", 3)),
    ],
)
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["ring-mpi-6", "ring-ipc-7", "auto-ipc-3"])
def test_each_addition_is_one_kernel(comm, cupy, fakecuda, take_route, monkeypatch, algorithm, by, count):
    """The messages are scaled: 400 KiB stand for 25 MiB. By CUDA IPC there is one before each round, and one after."""
    take_route(by)
    monkeypatch.setattr(messages, "MESSAGE_BYTES", 64 << 10)
    x = cupy.ones(100 << 10, "float32")
    hpcdl.allreduce(x, comm, algorithm=algorithm, op="mean")  # which connects
    with hpcdl.plan_allreduce(x, comm, algorithm=algorithm) as plan:
        for run in (plan, lambda: hpcdl.allreduce(x, comm, algorithm=algorithm, op="mean")):
            before = fakecuda.counts()
            run()
            assert fakecuda.counts(before)["kernels"] == count
    assert (read(x) == 4).all()


def calls_before_the_first_launch(run, x, monkeypatch):
    """Return the Python and C calls of `run` up to its first NCCL group or download, without those of failed polls."""
    count, has_launched = 0, False

    def profile(frame, event, _):
        nonlocal count
        count += event in ("call", "c_call") and not has_launched and frame.f_code.co_filename != __file__

    def stopping(launch):
        def stop(*arguments):
            nonlocal has_launched
            has_launched = True
            return launch(*arguments)

        return stop

    def patient(test):
        def poll(request, *arguments):
            sys.setprofile(None)
            while not test(request, *arguments):
                time.sleep(1e-4)
            sys.setprofile(profile)
            return True

        return poll

    memory = type(UserArray(x).device)
    with monkeypatch.context() as patch:
        patch.setattr(binding.load(), "group_start", stopping(binding.load().group_start))
        patch.setattr(memory, "download", stopping(memory.download))
        patch.setattr(agreement._Requests, "Test", patient(agreement._Requests.Test))
        patch.setattr(start_and_wait.Queued, "Wait", patient(start_and_wait.Queued.Test))
        # A call that the progress thread has taken over is polled in a loop, which would count the peers' delay.
        patch.setattr("hpcdl.runtime.gpu.order.Ticket.is_neglected", lambda *_: False)
        sys.setprofile(profile)
        try:
            run()
        finally:
            sys.setprofile(None)
    return count


@pytest.mark.ranks(4)
@pytest.mark.thorough
@pytest.mark.parametrize(("algorithm", "n"), [("auto", 1 << 14), ("ring", 1 << 16)])
def test_a_plain_call_on_a_new_array_launches_nearly_as_soon_as_a_plan(
    comm, cupy, with_nccl, take_route, monkeypatch, algorithm, n
):
    take_route("nccl" if algorithm == "auto" else "staged")
    monkeypatch.setattr(settings, "NCCL", None)
    arrays = [cupy.ones(n, "float32") for _ in range(4)]
    runs = [partial(hpcdl.allreduce, x, comm, algorithm=algorithm) for x in arrays]
    plain = [calls_before_the_first_launch(run, arrays[0], monkeypatch) for run in runs]  # no plan keeps the scratch
    with hpcdl.plan_allreduce(arrays[0], comm, algorithm=algorithm) as plan:
        planned = [calls_before_the_first_launch(plan, arrays[0], monkeypatch) for _ in runs]
    fewest_plain, fewest_planned = comm.allreduce(min(plain), min), comm.allreduce(min(planned), min)
    if comm.rank == 0:  # for pytest -s
        print(f"{algorithm}: {fewest_plain} calls, with a plan {fewest_planned}")
    # A fixed budget for the plan, or a saving in the part that both share would count against the plain call.
    plan_budget = {"auto": 158, "ring": 269}[algorithm]
    assert fewest_planned <= plan_budget
    assert fewest_plain <= 1.5 * plan_budget


# ---- bits


@pytest.mark.ranks(2, 4)
@pytest.mark.thorough
@pytest.mark.parametrize("dtype", ["float32", "bfloat16", pytest.param("float16", marks=pytest.mark.exhaustive)])
@pytest.mark.exhaustive(only=["bfloat16-np4", "float32-np2"])
def test_a_sum_by_auto_depends_on_neither_length_nor_place(comm, library, route, monkeypatch, dtype):
    monkeypatch.setattr(rounds, "STRIPE_BYTES", 100_000)
    monkeypatch.setattr(slots, "ROUND_BYTES", 20_000)
    monkeypatch.setattr(messages, "MESSAGE_BYTES", 8192)
    generator = random.Random(dtype)
    terms = [np.random.default_rng(rank).standard_normal(80_000).astype(numpy_type(dtype)) for rank in range(comm.size)]
    for n in (1, 3, generator.randrange(4, 9000), generator.randrange(70_000, 79_000)):
        start, op = generator.randrange(1000), generator.choice(("sum", "mean"))
        right = loop_over_ranks(terms, op)[start : start + n].astype("float32")
        for name in ("allreduce", "reduce_scatter", "reduce"):
            x = on_gpu(library, terms[comm.rank])[start : start + n]
            result = call(name, generator.choice(("plain", "i", "plan")), x, comm, op=op)
            mine = right[hpcdl.share(n, comm)] if name == "reduce_scatter" else right
            assert result is None or read(result).astype("float32").tobytes() == mine.tobytes(), (name, n, op)


@pytest.mark.ranks(3)
def test_more_terms_than_a_kernel_takes_are_added_in_the_same_order(comm, cupy, route, monkeypatch):
    monkeypatch.setattr(short, "SHORT_BYTES", -1)
    monkeypatch.setattr(launches, "MAX_TERMS", 2)
    for dtype in ("float32", "float16"):
        terms = [np.random.default_rng(rank).standard_normal(999).astype(dtype) for rank in range(3)]
        x = hpcdl.allreduce(cupy.asarray(terms[comm.rank]), comm, op="mean")
        assert x.get().tobytes() == loop_over_ranks(terms, "mean").tobytes()


@pytest.mark.ranks(3)
@pytest.mark.thorough
@pytest.mark.exhaustive(only="mpi")
def test_cupys_bfloat16_is_rounded_once_and_moved_whole(comm, cupy, transport):
    bfloat16 = numpy_type("bfloat16")
    for n in (12, 120_000):  # eighths, whose float32 sums are exact in any order
        terms = [(np.random.default_rng(rank).integers(-200, 200, n) / 8).astype(bfloat16) for rank in range(3)]
        for algorithm, op in product(("auto", "ring", "binary_blocks"), ("sum", "max")):
            x = hpcdl.allreduce(cupy.asarray(terms[comm.rank]), comm, algorithm=algorithm, op=op).get()
            assert x.dtype == bfloat16 and x.tobytes() == loop_over_ranks(terms, op).tobytes(), (n, algorithm, op)
        assert hpcdl.broadcast(cupy.asarray(terms[comm.rank]), comm).get().tobytes() == terms[0].tobytes()
        assert hpcdl.allgatherv(cupy.asarray(terms[comm.rank]), comm).get().tobytes() == np.stack(terms).tobytes()


def special_numbers(dtype, rank):
    """Return seeded numbers of every magnitude, and first each triple of zeros, infinities and NaNs."""
    generator = np.random.default_rng(rank)
    if dtype == "bool" or "int" in dtype:
        values = generator.integers(0, 256, 5000 * np.dtype(dtype).itemsize, "uint8")
        return values < 128 if dtype == "bool" else values.view(dtype) * generator.integers(0, 4, 5000).astype(dtype)
    real = numpy_type({"complex64": "float32", "complex128": "float64"}.get(dtype, dtype))
    tiny = {"float16": 1e-6, "float64": 1e-310, "complex128": 1e-310}.get(dtype, 1e-39)
    values = generator.normal(size=5000) * generator.choice([tiny, tiny**0.5, 1, 300], 5000)
    corners = [each[rank] for each in product((0.0, -0.0, -1.0, np.nan, -np.nan, np.inf, -np.inf), repeat=3)]
    return np.concatenate([corners, [1], values]).astype(real).view(numpy_type(dtype))


SAMPLE = [("mean", "float32"), ("max", "float32"), ("prod", "complex64"), ("mean", "bfloat16"), ("sum", "uint16")]


@pytest.mark.ranks(3)
@pytest.mark.parametrize("extent", ["sample", pytest.param("all", marks=pytest.mark.exhaustive)])
def test_the_kernel_has_the_hosts_bits_for_each_type_and_reduction(comm, library, take_route, extent):
    """Only a real GPU could flush subnormal numbers or fuse operations. make test-nvrtc checks the instructions."""
    take_route("ipc")
    torch = pytest.importorskip("torch")  # for bfloat16 on the host
    for op, dtype in SAMPLE if extent == "sample" else [pair for pair in product(OPS, TYPES) if is_defined(*pair)]:
        for algorithm, start in (("auto", 0), ("ring", 1)):  # the second is not aligned
            values = special_numbers(dtype, comm.rank)
            x = on_gpu(library, values)[start:]
            on_host = values[start:]
            if dtype == "bfloat16":
                on_host = torch.from_numpy(on_host.view("int16")).view(torch.bfloat16)
            hpcdl.allreduce(on_host, comm, op=op, algorithm=algorithm)
            hpcdl.allreduce(x, comm, op=op, algorithm=algorithm)
            found = x.get() if library.name == "cupy" else x.view(torch.uint8).cpu().numpy()
            assert found.tobytes() == values[start:].tobytes(), (op, dtype, algorithm)
