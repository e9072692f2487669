"""The shortcuts of a blocking all-reduce, on the host and by CUDA IPC, do what the general path does."""

import sys
from contextlib import nullcontext

import numpy as np
import pytest

import hpcdl
from hpcdl import settings
from hpcdl.arrays.handoff import stream_ordered
from hpcdl.cli.selftest.cases import put, read
from hpcdl.runtime.gpu import shortcut
from hpcdl.runtime.gpu.shortcut import ByIpc, OnHost

LONG = 50_003


@pytest.fixture(autouse=True)
def taken(monkeypatch):
    """Gets an entry for each all-reduce: the class of its shortcut, or None."""
    entries, find = [], shortcut.find

    def note(*arguments):
        way = find(*arguments)
        entries.append(way and type(way))
        return way

    monkeypatch.setattr(settings, "NCCL", False)
    monkeypatch.setattr(settings, "CUDA_IPC", True)
    monkeypatch.setattr(shortcut, "find", note)
    return entries


def random_numbers(library, comm, n):
    x = library.ones(n)
    put(x, np.random.default_rng(comm.rank).standard_normal(n).astype("float32"))
    return x * 3  # which a kernel has yet to compute


@pytest.mark.ranks(3)
@pytest.mark.parametrize("memory", [True, False])
def test_it_has_the_bits_of_a_plan(comm, library, library_stream, taken, monkeypatch, memory):
    """Without shared memory, `auto` would add in another order on the host."""
    own = comm.Dup()
    if not memory:
        monkeypatch.setattr("hpcdl.comm.channel.warn", lambda _: None)
        hpcdl.comm.channel.channel(own).refuse_memory("a test")
    for algorithm, n in (
        ("auto", 1),
        ("auto", 999),
        ("ring", 999),
        ("binary_blocks", 20_000),
        ("auto", LONG),
        ("ring", LONG),
    ):
        with hpcdl.plan_allreduce(random_numbers(library, comm, n), own, algorithm=algorithm, op="mean") as plan:
            expected = read(plan())
        for _ in range(2):  # the first call compiles
            x = random_numbers(library, comm, n)
            assert hpcdl.allreduce(x, own, algorithm=algorithm, op="mean") is x
            with library.stream():  # the result is there for every stream
                assert read(x).tobytes() == expected.tobytes(), (algorithm, n)
    assert taken == [OnHost if memory else None] * 4 + [OnHost] * 4 + [ByIpc] * 4
    own.Free()


def test_it_launches_no_kernel_and_runs_little_python(comm, library, emulator):
    x, functions = library.ones(256), set()
    for _ in range(2):
        hpcdl.allreduce(x, comm)
    before = emulator.counts()
    sys.setprofile(lambda frame, *_: functions.add(frame.f_code))
    try:
        hpcdl.allreduce(x, comm)
    finally:
        sys.setprofile(None)
    counts = emulator.counts(before)
    assert (counts["kernels"], counts["downloads"], counts["uploads"]) == (0, 1, 1)
    assert sum("/hpcdl/" in code.co_filename for code in functions) <= 60


@pytest.mark.parametrize(("n", "way"), [(5, OnHost), (LONG, ByIpc)])
def test_ranks_that_take_it_and_ranks_that_cannot_work_together(comm, library, taken, n, way):
    hpcdl.allreduce(library.ones(LONG), comm)
    strided = library.ones(2 * n)[::2] if comm.rank else library.ones(n)
    on_host = np.ones(n, "float32") if comm.rank else library.ones(n)
    for x in (strided, on_host):
        assert (read(hpcdl.allreduce(x, comm)) == 2).all()
    assert taken[1] == (None if comm.rank else way)


@pytest.mark.ranks(4)
def test_the_bits_do_not_depend_on_which_ranks_take_it(comm, cupy, cupy_library):
    x = random_numbers(cupy_library, comm, 999)
    strided = cupy.repeat(x, 2)[::2] if comm.rank == 1 else x.copy()
    assert hpcdl.allreduce(strided, comm).get().tobytes() == hpcdl.allreduce(x, comm).get().tobytes()


@pytest.mark.parametrize("n", [6, 2 * LONG])
def test_an_array_in_fortran_order_takes_none(comm, library, n):
    hpcdl.allreduce(library.ones(LONG), comm)
    values, x = np.arange(n, dtype="float32").reshape(2, -1), library.ones(n)
    x = x.reshape(-1, 2).T if comm.rank else x.reshape(2, -1)
    x[...] = x.new_tensor(values) if library.name != "cupy" else sys.modules["cupy"].asarray(values)
    assert np.array_equal(read(hpcdl.allreduce(x, comm)), 2 * values.ravel())


def test_each_reduction_of_one_shape_has_its_own(comm, library, taken):
    hpcdl.allreduce(library.ones(LONG), comm)
    for op, expected in [("sum", 3), ("max", 2), ("mean", 1.5)] * 2:
        assert (read(hpcdl.allreduce(library.ones(LONG) * (comm.rank + 1), comm, op=op)) == expected).all()
    assert taken[1:] == [ByIpc] * 6


@pytest.mark.ranks(4)
def test_a_call_that_needs_scratch_takes_the_general_path(comm, cupy, taken):
    for _ in range(2):
        assert (hpcdl.allreduce(cupy.ones(2 * LONG, "float16"), comm, algorithm="halving").get() == 4).all()
    assert taken == [None, None]


@pytest.mark.parametrize("n", [4, LONG])
def test_ranks_that_differ_raise_and_keep_their_arrays(comm, library, n):
    hpcdl.allreduce(library.ones(LONG), comm)
    x = library.ones(n + comm.rank)
    with pytest.raises(hpcdl.MismatchError):
        hpcdl.allreduce(x, comm)
    assert (read(x) == 1).all() and (read(hpcdl.allreduce(library.ones(n), comm)) == 2).all()


@pytest.mark.parametrize("n", [5, LONG])
def test_a_call_may_be_in_flight_on_some_ranks(comm, library, taken, n):
    hpcdl.allreduce(library.ones(LONG), comm)
    earlier, x = library.ones(LONG), library.ones(n)
    work = hpcdl.iallreduce(earlier, comm)
    if comm.rank:
        work.wait()
    hpcdl.allreduce(x, comm)
    assert (read(x) == 2).all() and (read(work.result()) == 2).all()
    assert n == LONG or taken[1] is OnHost  # or the bits would depend on the timing


def test_a_stream_ordered_call_is_between_the_callers_kernels(comm, library, library_stream, taken):
    hpcdl.allreduce(library.ones(LONG), comm)
    x = library.ones(5) * 3
    with stream_ordered():
        hpcdl.allreduce(x, comm)
    assert (read(x * 2) == 12).all() and taken[1] is ByIpc


def test_it_takes_each_kind_of_tensor(comm, gpu, taken):
    torch = sys.modules["torch"]
    with torch.inference_mode():
        inferred = torch.ones(3, device=gpu)
    scalar = torch.tensor(1, dtype=torch.bfloat16, device=gpu)
    conjugate = torch.full((LONG,), 1j, device=gpu).conj()
    hpcdl.allreduce(torch.ones(LONG, device=gpu), comm)
    for mode in (torch.inference_mode, nullcontext):
        for x in (inferred, scalar, conjugate, torch.nn.Parameter(torch.ones(2, 2, device=gpu))):
            expected = 2 * x.detach().cpu()
            with mode():
                hpcdl.allreduce(x, comm)
            assert x.detach().cpu().equal(expected)
    assert taken[1:] == [OnHost, OnHost, None, OnHost] * 2


@pytest.mark.parametrize("n", [3, LONG])
def test_autograd_notices_the_change(comm, gpu, n):
    torch = sys.modules["torch"]
    hpcdl.allreduce(torch.ones(LONG, device=gpu), comm)
    x = torch.ones(n, device=gpu, requires_grad=True)
    loss = (x * x).sum()
    hpcdl.allreduce(x, comm)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()
