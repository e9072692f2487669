"""A call leaves the program's current device, streams and allocators as it found them, however they were chosen."""

import sys
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from itertools import count

import numpy as np
import pytest

import hpcdl
from hpcdl.arrays.device import device_of
from hpcdl.arrays.handoff import Handoff, stream_ordered
from hpcdl.cli.selftest.cases import read
from hpcdl.runtime.gpu import short

pytestmark = pytest.mark.filterwarnings("ignore:.*staged through host memory")
N = 1000


# ---- what a program can choose


def cupy_state():
    cupy = sys.modules["cupy"]
    devices = range(cupy.cuda.runtime.getDeviceCount())
    return {
        "device": cupy.cuda.runtime.getDevice(),
        "streams": [cupy.cuda.get_current_stream(index) for index in devices],
        "allocator": cupy.cuda.get_allocator(),
        "pool's limit": cupy.get_default_memory_pool().get_limit(),
        "pinned allocator": type(cupy.cuda.alloc_pinned_memory(1).mem),  # CuPy has no getter
    }


def torch_state():
    torch = sys.modules["torch"]
    return {
        "device": torch.cuda.current_device(),
        "streams": [torch.cuda.current_stream(index) for index in range(torch.cuda.device_count())],
        "default device": torch.get_default_device(),
        "modes": (torch.is_grad_enabled(), torch.is_inference_mode_enabled()),
    }


@contextmanager
def used(stream):
    """Choose a CuPy stream by `use()`."""
    previous = sys.modules["cupy"].cuda.get_current_stream()
    stream.use()
    try:
        yield
    finally:
        previous.use()


@contextmanager
def by_set_stream(stream):
    cuda = sys.modules["torch"].cuda
    previous = cuda.current_stream()
    cuda.set_stream(stream)
    try:
        yield
    finally:
        cuda.set_stream(previous)


@contextmanager
def without_pools(cupy):
    cupy.cuda.set_pinned_memory_allocator(None)
    try:
        with cupy.cuda.using_allocator(None):
            yield
    finally:
        cupy.cuda.set_pinned_memory_allocator(cupy.get_default_pinned_memory_pool().malloc)


def cupy_choices():
    """Return, by name, the context managers that together make one choice."""
    cupy = sys.modules["cupy"]
    first = cupy.cuda.Stream(non_blocking=True)
    second = cupy.cuda.Stream(non_blocking=True)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        deprecated_external = cupy.cuda.ExternalStream(first.ptr)
    return {
        "default": [],
        "with": [first],
        "use": [used(first)],
        "use inside with": [first, used(second)],
        "with inside use": [used(first), second],
        "the null stream inside with": [first, used(cupy.cuda.Stream.null)],
        "external": [used(cupy.cuda.Stream.from_external(first))],
        "ExternalStream": [nullcontext(first), used(deprecated_external)],  # it does not keep `first` alive
        "per-thread default": [used(cupy.cuda.Stream.ptds)],
        "per-thread default by with": [cupy.cuda.Stream.ptds],
        "another pool": [cupy.cuda.using_allocator(cupy.cuda.MemoryPool().malloc)],
        "no pools": [without_pools(cupy)],
    }


def torch_choices():
    torch = sys.modules["torch"]
    first = torch.cuda.Stream()
    return {
        "default": [],
        "with": [torch.cuda.stream(first)],
        "set_stream": [by_set_stream(first)],
        "set_stream inside with": [torch.cuda.stream(first), by_set_stream(torch.cuda.Stream())],
        "external": [by_set_stream(torch.cuda.ExternalStream(first.cuda_stream))],
        "inference": [torch.inference_mode(), by_set_stream(first)],
    }


LIBRARIES = {"cupy": (cupy_state, cupy_choices), "cuda": (torch_state, torch_choices)}
PLACES = ("the array's GPU", "another GPU", "another thread")


# ---- the calls: each gets an array of ones, and returns an array in which each element is the number of ranks


def left_to_the_progress_thread(work):
    while not work.has_ended:
        time.sleep(0.001)
    return work.result()


def by_plan(x, comm):
    with hpcdl.plan_allreduce(x[::2], comm) as plan:
        return plan()


def by_started_plan(x, comm):
    with hpcdl.plan_allreduce(x, comm) as plan:
        return plan.start().result()


def ordered_by_stream(x, comm):
    with stream_ordered():
        return hpcdl.allreduce(x, comm)


def ordered_by_the_progress_thread(x, comm):
    time.sleep(0.01 * comm.rank)  # so that rank 0 cannot finish at once
    with stream_ordered():
        work = hpcdl.iallreduce(x, comm)
    return left_to_the_progress_thread(work)


def handed_over(x, comm):
    """As a gradient hook runs where MPI allows no second thread."""
    handoff = Handoff(x)
    handoff.run(hpcdl.allreduce, x, comm)
    handoff.join()
    return x


def by_blocking_messages(x, comm):
    """A view of x goes to the peer's host, and gets what the peer's host has sent."""
    peer = 1 - comm.rank
    works = [hpcdl.irecv(np.zeros(N // 2, "float32"), peer, comm)]
    hpcdl.send(x[::2], peer, comm)
    works.append(hpcdl.isend(2 * works[0].result(), peer, comm))
    received = hpcdl.recv(x[::2], peer, comm)
    hpcdl.waitall(works)
    return received


def by_non_blocking_messages(x, comm):
    peer, host = 1 - comm.rank, np.zeros(N, "float32")
    hpcdl.waitall([hpcdl.isend(x, peer, comm), comm.Irecv(host, peer)])
    return hpcdl.waitall([hpcdl.irecv(x, peer, comm), comm.Isend(2 * host, peer)])[0]


def after_a_mismatch(x, comm):
    with pytest.raises(hpcdl.MismatchError):
        hpcdl.allreduce(x[comm.rank :], comm)
    return hpcdl.allreduce(x, comm)


def after_a_refusal(x, comm):
    with pytest.raises(ValueError, match="overlaps"):
        hpcdl.allreduce(x[1:], comm, out=x[:-1])
    return hpcdl.allreduce(x, comm)


CALLS = {
    "blocking": hpcdl.allreduce,
    "strided": lambda x, comm: hpcdl.allreduce(x[::2], comm),
    "non-blocking": lambda x, comm: hpcdl.iallreduce(x, comm).result(),
    "progress thread": lambda x, comm: left_to_the_progress_thread(hpcdl.iallreduce(x, comm)),
    "plan": by_plan,
    "started plan": by_started_plan,
    "stream-ordered": ordered_by_stream,
    "stream-ordered by the progress thread": ordered_by_the_progress_thread,
    "handed over": handed_over,
    "native": lambda x, comm: hpcdl.allreduce(x, comm, algorithm="native"),
    "new result": lambda x, comm: hpcdl.allgather(hpcdl.allreduce(x, comm), comm, out=x),
    "counts": lambda x, comm: hpcdl.allgatherv(hpcdl.allreduce(x, comm)[comm.rank :], comm),
    "mismatch": after_a_mismatch,
    "refusal": after_a_refusal,
}
MESSAGES = {
    "send and recv": by_blocking_messages,
    "isend and irecv": by_non_blocking_messages,
    "sendrecv": lambda x, comm: hpcdl.sendrecv(hpcdl.allreduce(x, comm), 1 - comm.rank, comm=comm),
}


@pytest.fixture(params=["nccl", "staged", "short", "ipc"])
def route(request, take_route, monkeypatch):
    take_route("staged" if request.param == "short" else request.param)
    if request.param != "short":
        monkeypatch.setattr(short, "SHORT_BYTES", 0)


def problems_of(library, comm, choice, call, place):
    """Make a choice on the next rank's GPU and call there, or with this rank's current. Return what is then wrong."""
    state_of, choices_of = LIBRARIES[library.name]
    with ExitStack() as stack:
        stack.enter_context(library.on((comm.rank + 1) % library.devices))
        for manager in choices_of()[choice]:
            stack.enter_context(manager)
        x = library.ones(N)
        with library.on(comm.rank % library.devices) if place == "another GPU" else nullcontext():
            before = state_of()
            result = (CALLS | MESSAGES)[call](x, comm)
            after = state_of()
        problems = [f"{name} changed" for name in before if after[name] != before[name]]
        if not np.all(read(result * 1) == comm.size):  # a kernel on the program's stream, as the next would be
            problems.append("old values")
        library.synchronize()
    return [f"{choice}, {call}, {place}: {problem}" for problem in problems]


@pytest.mark.parametrize("extent", ["sample", pytest.param("all", marks=pytest.mark.exhaustive)])
def test_a_call_leaves_what_it_found(comm, library, route, extent):
    """The sample has every choice, every call and every place."""
    choices = [*LIBRARIES[library.name][1]()]
    cases = [(choice, call, place) for choice in choices for call in CALLS for place in PLACES]
    if extent == "sample":
        cases = [*cases[::17], (choices[2], "handed over", "another GPU")]
        cases += [(choice, "stream-ordered by the progress thread", PLACES[0]) for choice in choices[8:9]]
    messages = [(choice, call, place) for choice in choices for call in MESSAGES for place in PLACES]
    cases += messages[::13] if extent == "sample" else messages
    own = comm.Dup()
    problems = []
    with ThreadPoolExecutor(1) as thread:
        for choice, call, place in cases:
            arguments = library, own, choice, call, place
            in_thread = place == "another thread"
            problems += thread.submit(problems_of, *arguments).result() if in_thread else problems_of(*arguments)
    own.Free()
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize("call", [hpcdl.allreduce, partial(hpcdl.sendrecv, dest=0)], ids=["allreduce", "sendrecv"])
def test_a_call_that_fails_on_the_gpu_leaves_what_it_found(comm, library, emulator, call):
    """The n-th call of the runtime fails. A rank is alone in its communicator, so that no other has to find out."""
    state_of, choices_of = LIBRARIES[library.name]
    switch = emulator.faults()
    for n in count(1):
        alone = comm.Split(comm.rank)
        with ExitStack() as stack:
            stack.enter_context(library.on(library.devices - 1))
            for manager in [*choices_of().values()][2]:
                stack.enter_context(manager)
            x, out = library.ones(2 * N)[::2], library.ones(3 * N)[::3]
            stack.enter_context(library.on(0))
            before = state_of()
            switch.arm("passing", n)
            with suppress(RuntimeError, hpcdl.UnsupportedArrayError):
                call(x, comm=alone, out=out)
            has_struck = switch.has_struck()
            switch.clear()
            assert state_of() == before, n
        alone.Free()
        if not comm.allreduce(has_struck):
            break
    assert n > 5


def test_a_block_of_another_stream_returns_to_the_communication_stream(cupy):
    device = device_of(cupy.ones(1))
    with device.using_stream(device.communication_stream()):
        with cupy.cuda.Stream():  # as an allocator or a library that the work calls may do
            pass
        assert cupy.cuda.get_current_stream() is device.communication_stream()


@pytest.mark.parametrize("place", ["the array's GPU", "another GPU"])
@pytest.mark.parametrize("has_threads", [True, False])
def test_a_training_step_leaves_what_it_found(request, comm, gpu, monkeypatch, place, has_threads):
    import torch

    from hpcdl.torch import DistributedDataParallel

    if not has_threads:
        monkeypatch.setattr("hpcdl.comm.background_jobs.has_threads", lambda: False)
    model = DistributedDataParallel(torch.nn.Linear(3, 1, device=gpu))
    current = gpu.index if place == "the array's GPU" else request.getfixturevalue("other_gpu")
    for name, managers in torch_choices().items():
        if name == "inference":
            continue
        with ExitStack() as stack:
            for manager in (*managers, torch.cuda.device(current)):
                stack.enter_context(manager)
            before = torch_state()
            model.zero_grad()
            model(torch.full((3,), 2.0 * comm.rank, device=gpu)).sum().backward()
            assert torch_state() == before, name
            assert model.module.weight.grad.tolist() == [[comm.size - 1] * 3], name
        torch.cuda.synchronize(gpu)
