"""GPU arrays over NCCL, through the real nccl4py: on real GPUs, or on the stand-in of tests/gpu/fakenccl."""

import json
import random
import sys
import threading
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from itertools import chain
from types import SimpleNamespace

import numpy as np
import pytest
from cases import call
from limits import HANG_S
from pretended import on_nodes

import hpcdl
from hpcdl import settings
from hpcdl.arrays.device import device_of
from hpcdl.arrays.handoff import stream_ordered
from hpcdl.cli.selftest.cases import put, read
from hpcdl.comm import agreement, cuda, start_and_wait
from hpcdl.comm.channel import channel
from hpcdl.diagnostics import record
from hpcdl.diagnostics.trace import Tracer
from hpcdl.runtime.compile import rounds
from hpcdl.runtime.compile.signature import Preferred
from hpcdl.runtime.gpu import report
from hpcdl.runtime.gpu.nccl import library as binding
from hpcdl.runtime.gpu.nccl import setup as nccl_setup
from hpcdl.runtime.gpu.nccl import speed as nccl_speed
from hpcdl.runtime.gpu.nccl import watch as nccl_watch
from hpcdl.runtime.gpu.offer import switched

N = 10_007


@pytest.fixture(autouse=True)
def _by_default(monkeypatch, general_path):
    monkeypatch.setattr(settings, "NCCL", None)
    monkeypatch.setattr(settings, "CUDA_IPC", False)


@pytest.fixture
def fresh(monkeypatch):
    """As in a process that has not tried NCCL yet."""
    monkeypatch.setattr(nccl_setup, "outcomes", {})
    monkeypatch.setattr(nccl_setup, "reported", set())


@contextmanager
def lines_of_all(comm):
    """Give a list that afterwards holds all ranks' warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield (lines := [])
    lines += chain(*comm.allgather([str(each.message) for each in caught]))


def array_of(library, values):
    put(x := library.ones(len(values)), np.asarray(values, "float32"))
    return x


def last_route():
    return record.operations[-1][record.ABOUT].route


def of_type(library, x, dtype):
    return x.astype(dtype) if library.name == "cupy" else x.to(getattr(sys.modules["torch"], dtype))


# ---- what it costs


def calls_of(run, monkeypatch):
    """Return the Python and C calls of this thread, without the failed polls, which count the peers' delay."""
    count = 0

    def profile(frame, event, _):
        nonlocal count
        count += event in ("call", "c_call") and frame.f_code.co_filename != __file__

    def patient(requests, test=agreement._Requests.Test):
        sys.setprofile(None)
        while not test(requests):
            time.sleep(1e-4)
        sys.setprofile(profile)
        return test(requests)

    def wait(self, wait=start_and_wait.Message.Wait):
        sys.setprofile(None)
        wait(self)
        sys.setprofile(profile)
        return wait(self)

    with monkeypatch.context() as patch:
        patch.setattr(agreement._Requests, "Test", patient)
        patch.setattr(start_and_wait.Message, "Wait", wait)
        # A call that the progress thread has taken over is polled in a loop, which would count the peers' delay.
        patch.setattr("hpcdl.runtime.gpu.order.Ticket.is_neglected", lambda *_: False)
        sys.setprofile(profile)
        try:
            run()
        finally:
            sys.setprofile(None)
    return count


@pytest.mark.ranks(4)
@pytest.mark.parametrize("nodes", ["4", "2+2"])
@pytest.mark.thorough
@pytest.mark.exhaustive(only="cupy")
def test_a_planned_sum_stays_on_the_gpus_and_takes_few_calls(comm, library, emulator, nccl, nodes, monkeypatch):
    """The stripes are scaled: 256 KiB stand for 256 MiB, and 4 MiB for any greater length."""
    monkeypatch.setattr(rounds, "STRIPE_BYTES", 256 << 10)
    half = "float16" if library.name == "cupy" else "bfloat16"
    with on_nodes(comm, nodes) as own:
        for dtype, nbytes in (("float32", 256 << 10), (half, 256 << 10), ("float32", 4 << 20), (half, 4 << 20)):
            x = of_type(library, library.ones(nbytes // (4 if dtype == "float32" else 2)), dtype)
            with hpcdl.plan_allreduce(x, own) as plan:
                before, sent = emulator.counts(), nccl.counts()
                with stream_ordered():
                    plan()
                counts, sent = emulator.counts(before), nccl.counts(sent)
                # The profiler sees neither nccl4py's calls nor those of a partial.
                calls = calls_of(plan, monkeypatch) + 2 * (sent["groups"] + sent["messages"]) + counts["kernels"]
            if comm.rank == 0:  # for pytest -s
                figures = f"{calls} calls, {sent['groups']} groups, scratch {plan.scratch_bytes / nbytes:.2f}"
                print(f"{library.name}, {nodes}, {nbytes} bytes of {dtype}: {figures}")
            assert counts["bytes_down"] == counts["bytes_up"] == counts["pinned_bytes"] == counts["waits"] == 0
            assert sent["bytes_sent"] >= 1.5 * nbytes and not sent["collectives"]
            assert calls <= 500
            assert sent["groups"] <= 6 or nbytes > rounds.STRIPE_BYTES
            assert (read(of_type(library, x, "float32")) == 16).all()


def test_plans_share_their_scratch_and_communicators_their_connection(comm, library, nccl, fresh):
    before, other = nccl.counts(), comm.Dup()
    arrays = [array_of(library, np.arange(N) * number) for number in range(3)]
    plans = [hpcdl.plan_allreduce(x, own) for x, own in zip(arrays, (comm, comm, other), strict=True)]
    assert nccl.counts(before)["communicators"] == 1
    assert len(hpcdl.runtime.gpu.nccl.transport._scratch) <= 2  # CuPy's and torch's
    hpcdl.waitall([plan.start() for plan in plans])
    assert all((read(x) == np.arange(N) * number * comm.size).all() for number, x in enumerate(arrays))
    other.Free()


# ---- the same bits


@pytest.mark.ranks(3)
@pytest.mark.exhaustive(only="cupy")
def test_the_bits_are_the_hosts_on_every_route(comm, library, with_nccl, monkeypatch):
    monkeypatch.setattr(rounds, "STRIPE_BYTES", 50_000)
    values = np.random.default_rng(comm.rank).standard_normal(70_001)
    with on_nodes(comm, "2+1") as own:
        for algorithm in (
            (*hpcdl.collectives.names(own.size), "by_node:stream") if library.name != "cupy" else ("ring", "by_node")
        ):
            for dtype in ("float32", "float16"):
                with monkeypatch.context() as patch:
                    without_memory = replace(channel(own).position, memory=False)  # for the schedule's own order
                    patch.setattr(channel(own), "position", without_memory)
                    host = hpcdl.allreduce(values.astype("float32").astype(dtype), own, op="mean", algorithm=algorithm)
                for on in (True, False):
                    with switched(own, nccl=on, ipc=False):
                        x = of_type(library, array_of(library, values), dtype)
                        hpcdl.allreduce(x, own, op="mean", algorithm=algorithm)
                    assert (last_route() == "NCCL") == on
                    assert read(x).tobytes() == host.tobytes(), (algorithm, dtype, on)


@pytest.mark.ranks(3)
def test_long_arrays_travel_aligned_wherever_they_start(comm, library, with_nccl, emulators):
    def values(n, dtype):
        return (np.random.default_rng([n, comm.rank]).standard_normal(n) * 9).astype(dtype)

    cases = [(name, "float32", 0) for name in ("allreduce", "reduce_scatter", "allgather", "broadcast", "alltoall")]
    for name, dtype, skipped in [*cases, ("allreduce", "float16", 0), ("allreduce", "float32", 1)]:
        host = values(3 * N + (name != "alltoall") + skipped, dtype)
        x = of_type(library, array_of(library, host), dtype)[skipped:]
        with switched(comm, nccl=False, ipc=False):
            right = read(call(name, "plain", x * 1, comm))
        before = emulators.nccl and emulators.nccl.counts()
        assert read(call(name, "plain", x, comm)).tobytes() == right.tobytes() and last_route() == "NCCL", (name, dtype)
        assert not before or emulators.nccl.counts(before)["unaligned_bytes"] < 0.01 * host.nbytes, (name, dtype)


# ---- one order


@pytest.mark.ranks(3)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(1, 6))])
def test_plans_and_communicators_may_start_in_any_order(comm, library, auto_by_nccl, fresh, seed):
    """Every pair of ranks has a communicator too, and each is first used here."""
    dice, pairs = random.Random(3 * seed + comm.rank), [comm.Split(comm.rank == out) for out in range(3)]
    arrays = [(library.ones(N + number), comm) for number in range(4)]
    starts = [hpcdl.plan_allreduce(x, comm).start for x, _ in arrays]
    for number, pair in enumerate(pairs):
        hpcdl.barrier(pair)
        arrays.append((x := library.ones(N - number), pair))
        starts.append(lambda x=x, pair=pair: hpcdl.iallreduce(x, pair))
    for _ in range(3):
        with stream_ordered() if dice.random() < 0.5 else nullcontext():
            works = [start() for start in dice.sample(starts, len(starts))]
        for work in dice.sample(works, len(works)):
            work.wait()
    assert all((read(x) == own.size**3).all() for x, own in arrays)


def test_a_plan_that_a_peer_has_not_started_or_does_not_drive_holds_up_no_other(comm, library, auto_by_nccl):
    first, second = (hpcdl.plan_allreduce(library.ones(n), comm) for n in (N, 5))
    early = first.start() if comm.rank == 0 else None
    assert (read(second()) == 2).all()
    late = early or first.start(aside=True)
    assert (read(second()) == 4).all() and (read(late.result()) == 2).all()


def test_threads_and_libraries_share_one_order(comm, gpu, cupy, auto_by_nccl):
    import torch

    comms = [comm.Dup(), comm.Dup()]

    def sums(number):
        with cupy.cuda.Device(gpu.index), stream_ordered():
            x = cupy.ones(N, "float32") if number else torch.ones(N + 1, device=gpu)
            for step in range(6):
                time.sleep(0.002 * ((step + number + comm.rank) % 2))
                hpcdl.allreduce(x, comms[number])
            return read(x)

    with ThreadPoolExecutor(2) as pool:
        assert all((each == 64).all() for each in pool.map(sums, (0, 1)))


def test_one_librarys_launch_waits_for_the_others_kernels(comm, gpu, cupy, nccl, auto_by_nccl):
    import torch

    with cupy.cuda.Device(gpu.index), stream_ordered():
        x, y = torch.ones(N, device=gpu), cupy.ones(N, "float32")
        hpcdl.allreduce(x, comm)
        hpcdl.allreduce(y, comm)
        assert nccl.counts()["pending_groups"] <= 2  # those of y
        assert (read(x) == 2).all() and (read(y) == 2).all()


def test_the_set_up_waits_for_earlier_launches(comm, library, nccl, auto_by_nccl, fresh, monkeypatch):
    with stream_ordered():
        x = hpcdl.allreduce(library.ones(N), comm)
    pending = []

    def make(*given, **named):
        pending.append(nccl.counts())
        return binding.Communicator(*given, **named)

    monkeypatch.setattr(nccl_setup, "Communicator", make)
    hpcdl.allreduce(library.ones(N), comm.Split(0, -comm.rank))
    assert pending[0]["pending_groups"] == 0 and (read(x) == 2).all()


# ---- the default


def test_auto_takes_nccl_and_a_named_schedule_only_if_told(comm, library, with_nccl, emulators, monkeypatch):
    def by_nccl(algorithm):
        before = emulators.nccl and emulators.nccl.counts()
        x = hpcdl.allreduce(library.ones(N), comm, algorithm=algorithm)
        assert not before or (last_route() == "NCCL") == bool(emulators.nccl.counts(before)["groups"])
        assert (last_route() == "NCCL") == report.describe(comm, device_of(x), algorithm).startswith("by NCCL 2.")
        return last_route() == "NCCL"

    names = ("auto", Preferred("direct"), "ring", "halving", "binary_blocks", "native")
    for setting, taken in ((None, 2), (True, 5), (False, 0)):
        monkeypatch.setattr(settings, "NCCL", setting)
        assert [by_nccl(name) for name in names] == [number < taken for number in range(6)]


def test_ranks_that_differ_in_the_variable_use_mpi(comm, library, with_nccl, monkeypatch):
    monkeypatch.setattr(settings, "NCCL", bool(comm.rank))
    for form in ("plain", "i", "plan"):
        assert (read(call("allreduce", form, library.ones(N), comm)) == 2).all() and last_route() != "NCCL"


@pytest.mark.ranks(3)
@pytest.mark.parametrize(
    ("how", "said"),
    [
        ("missing", "nccl4py is not installed (on rank 1)"),
        ("init", "no network interface was found (on rank 1)"),
        ("silent", "did not answer within 1 s"),
        ("mute", "did not answer within 1 s"),
        ("wrong", "a test pattern arrived changed through NCCL (on rank 1)"),
        ("shared", "with NCCL 2.30 or newer set NCCL_MULTI_RANK_GPU_ENABLE=1"),
        ("hidden", "add --gpu-bind=none to --gpus-per-task (on rank 1)"),
        ("old", "nccl4py 0.3.1 is too old: pip install 'hpcdl[nccl]' (on rank 1)"),
    ],
)
@pytest.mark.exhaustive(only=["hidden", "mute"])
def test_all_fall_back_together_with_one_line(comm, gpu, nccl, fresh, monkeypatch, how, said):
    import torch

    values = torch.from_numpy(np.random.default_rng(comm.rank).standard_normal(1 << 20, np.float32))
    monkeypatch.setattr(settings, "NCCL_S", 1 if how in ("init", "silent", "mute", "hidden") else HANG_S)
    with nccl.broken(how if comm.rank == 1 else ""), monkeypatch.context() as patch, lines_of_all(comm) as lines:
        if (how, comm.rank) == ("missing", 1):
            patch.setitem(sys.modules, "nccl.bindings.nccl", None)
        if (how, comm.rank) == ("old", 1):
            patch.setattr(binding, "installed", lambda _: "0.3.1")
            patch.setattr(binding, "_binding_version", binding._binding_version.__wrapped__)
        works = [hpcdl.iallreduce(values.to(gpu), comm) for _ in range(2)]
        results = [*hpcdl.waitall(works), call("allreduce", "plan", values.to(gpu), comm.Dup())]
        with pytest.raises(ValueError, match="the algorithm nccl cannot be used") as refused:
            hpcdl.allreduce(values.to(gpu), comm, algorithm="nccl")
        deadline = time.monotonic() + HANG_S
        while any(left := [nccl.counts()[name] for name in ("pending_groups", "spinning")]):
            assert time.monotonic() < deadline, f"kernels and spinning threads of the set-up are left: {left}"
            time.sleep(0.01)
    assert len(lines) == 1 and said in lines[0] and "\n" not in lines[0], lines
    assert said in str(refused.value) and said in report.describe(comm)

    monkeypatch.setattr(settings, "NCCL_S", HANG_S)
    nccl_setup.outcomes.clear()
    by_nccl = hpcdl.allreduce(values.to(gpu), comm.Dup())
    assert last_route() == "NCCL" and all(by_nccl.equal(each) for each in results)


@pytest.mark.parametrize("others_idle", [True, False])
def test_ranks_that_share_a_gpu_while_others_idle_get_the_missing_line(
    comm, library, with_nccl, fresh, monkeypatch, others_idle
):
    with library.on(0), lines_of_all(comm) as lines:
        x = library.ones(N)
        if not others_idle:
            monkeypatch.setattr(type(device_of(x)), "count", lambda _: 1)
        assert (read(hpcdl.allreduce(x, comm)) == 2).all()
    (line,) = lines
    missing = "cupy.cuda.Device(hpcdl.local_rank()" if library.name == "cupy" else "set_device(hpcdl.local_rank()"
    assert "share a GPU" in line and (missing in line) == others_idle


@pytest.mark.parametrize("all_on_gpus", [True, False])
def test_calls_that_first_exchange_their_lengths(comm, library, with_nccl, route_log, all_on_gpus):
    x = library.ones(2 + comm.rank) if all_on_gpus or comm.rank else np.ones(2, "float32")
    assert read(hpcdl.iallgatherv(x, comm).result()).tolist() == [1] * 5
    assert (route_log.taken == {"NCCL"}) == all_on_gpus


@pytest.mark.filterwarnings("ignore:GPU arrays travel by MPI")
def test_a_test_that_names_nccl_fails_if_its_data_falls_back(comm, library, take_route, route_log, fresh):
    take_route("nccl")
    with pytest.raises(AssertionError, match="but took"):
        route_log.check()  # no data at all
    with library.on(0):
        assert (read(hpcdl.allreduce(library.ones(N), comm)) == 2).all()
    with pytest.raises(AssertionError, match="but took"):
        route_log.check()
    route_log.expected = set()


def test_a_trace_names_the_route(comm, library, with_nccl):
    hpcdl.plan_allreduce(library.ones(N), comm)()
    tracer = SimpleNamespace(_threads={}, _offset=0, start=0, rank=0)
    assert json.loads(Tracer._line(tracer, record.operations[-1]))["args"]["route"] == "NCCL"


def test_mpi_gets_no_device_pointers_once_nccl_is_used(comm, library, with_nccl, monkeypatch):
    monkeypatch.setattr(settings, "CUDA_AWARE", None)
    monkeypatch.setattr(settings, "CUDA_IPC", False)
    monkeypatch.setattr(cuda, "_detected", lambda rocm: cuda.Awareness(True, "it says so"))
    monkeypatch.setattr(cuda, "is_nccl_used", False)
    assert cuda.mpi_reads_devices()
    hpcdl.allreduce(library.ones(N), comm)
    assert (read(hpcdl.allreduce(library.ones(N), comm, algorithm="ring")) == comm.size).all()
    assert last_route() == "staged"
    monkeypatch.setattr(settings, "CUDA_AWARE", True)
    assert cuda.mpi_reads_devices()


def test_long_staged_arrays_warn_once_with_the_remedy(comm, library, fresh, monkeypatch):
    monkeypatch.setitem(sys.modules, "nccl.bindings.nccl", None)
    monkeypatch.setattr(settings, "CUDA_AWARE", False)
    with lines_of_all(comm) as lines:
        hpcdl.allreduce(library.ones(N), comm)
    assert not lines and last_route() == "staged"
    with lines_of_all(comm) as lines:
        for form in ("plan", "plain"):
            call("allreduce", form, library.ones(1 << 20), comm)
    assert len(lines) == 1 and "staged through host memory" in lines[0] and "pip install 'hpcdl[nccl]'" in lines[0]


@pytest.mark.parametrize(("how", "said"), [("launch", "the network is down"), ("mute", "has not matched a message")])
def test_an_error_of_nccl_is_raised_and_frees_the_stream(comm, library, nccl, fresh, how, said):
    own, sibling = comm.Dup(), comm.Dup()
    for each in (own, sibling):
        hpcdl.allreduce(library.ones(N), each)
    with nccl.broken(how if comm.rank else ""), nccl.patience(0.3), pytest.raises(hpcdl.HpcdlError) as raised:
        hpcdl.allreduce(library.ones(N), own)
    texts = "".join(comm.allgather(str(raised.value)))  # the other may hear of it from the watchdog
    assert said in texts and f" in allreduce sum of float32 {N} by auto: " in texts
    library.synchronize()
    with pytest.raises(hpcdl.HpcdlError, match="continue with a new communicator"):
        hpcdl.allreduce(library.ones(N), sibling)
    assert (read(hpcdl.allreduce(library.ones(N), comm)) == 2).all() and last_route() == "NCCL"


def test_a_job_can_insist_on_nccl(comm, library, with_nccl, fresh, monkeypatch):
    monkeypatch.setattr(settings, "NCCL", True)
    monkeypatch.setattr(settings, "NCCL_REQUIRED", comm.rank == 1)
    assert (read(hpcdl.allreduce(library.ones(N), comm)) == 2).all() and last_route() == "NCCL"
    with pytest.raises(ValueError, match="HPCDL_NCCL=require, but not all ranks"):
        hpcdl.allreduce(library.ones(N) if comm.rank else np.ones(N, "float32"), comm)
    nccl_setup.outcomes.clear()
    with library.on(0), lines_of_all(comm) as lines:
        own = comm.Dup()
        for form in ("plain", "i", "plan"):
            with pytest.raises(ValueError, match=r"HPCDL_NCCL=require, but .* share a GPU"):
                call("allreduce", form, library.ones(N), own)
    assert not lines and hpcdl.allreduce(np.ones(1), own) == 2


# ---- a slow network


@pytest.mark.parametrize(("slowdown", "setting"), [(1, None), (100, None), (100, True)])
@pytest.mark.exhaustive(but="1-None")
def test_a_slow_nccl_between_nodes_is_named_and_avoided(comm, gpu, nccl, fresh, monkeypatch, slowdown, setting):
    """The factor leaves room for a busy machine. The next test has the threshold."""
    import torch

    monkeypatch.setattr(settings, "NCCL", setting if comm.rank else None)
    monkeypatch.setattr(nccl_speed, "TIMED_BYTES", 2 << 20)
    if slowdown == 1:
        monkeypatch.setattr(nccl_speed, "SAMPLING_NS", 30 * 10**9)
    values = torch.from_numpy(np.random.default_rng(comm.rank).standard_normal(1 << 20, np.float32))
    is_avoided = slowdown > 1 and not setting
    with on_nodes(comm, "1+1") as own, lines_of_all(comm) as lines:
        with nccl.slowed(slowdown):
            hpcdl.allreduce(torch.ones(1, device=gpu), own)
        for form, each in (("plain", own), ("plan", own), ("i", own.Dup())):
            found = call("allreduce", form, values.to(gpu), each)
            assert (last_route() != "NCCL") == is_avoided
        assert setting or ("network plugin" in report.describe(own)) == is_avoided
        assert hpcdl.allreduce(values.to(gpu), own, algorithm="nccl").equal(found) and last_route() == "NCCL"
    assert len(lines) == (slowdown > 1) and all("aws-ofi-nccl" in line for line in lines), lines
    assert all(("by MPI instead" in line) == is_avoided for line in lines)


@pytest.mark.ranks(3)
@pytest.mark.parametrize(
    ("between", "everywhere", "warns", "route"),
    [
        ([1], [1], False, "NCCL"),
        ([90, 30, 20, 10, 1.5], [], False, "NCCL"),
        ([20], [5], True, ""),
        ([20], [0.5], True, "NCCL"),
    ],
)
def test_the_best_samples_decide(comm, gpu, with_nccl, fresh, monkeypatch, between, everywhere, warns, route):
    """The clock is faked: MPI takes 10 ms, and NCCL these multiples, between the nodes and with a node's peers too."""
    import torch

    clock, series = [0], iter([between, everywhere])

    def exchanges(*_):
        factors = [*next(series)]

        def taking(factor):
            clock[0] += int(factor * 10**7)
            yield from ()

        return lambda: taking(factors.pop(0) if factors[1:] else factors[0]), lambda: taking(1)

    monkeypatch.setattr(nccl_speed, "_exchanges", exchanges)
    monkeypatch.setattr(nccl_speed, "now", lambda: clock[0])
    with on_nodes(comm, "2+1") as own, lines_of_all(comm) as lines:
        assert (hpcdl.allreduce(torch.ones(N, device=gpu), own).cpu() == 3).all()
        assert (last_route() == "NCCL") == (route == "NCCL")
    assert len(lines) == warns


# ---- errors after a call has returned


@pytest.fixture
def endings(monkeypatch):
    """Collects what the watching thread reports. In place of ending the job, it waits for `go_on` and returns."""
    found = SimpleNamespace(lines=[], threads=[], ended=threading.Event(), go_on=threading.Event())

    def end_job():
        found.threads.append(threading.current_thread())
        found.ended.set()
        found.go_on.wait()
        sys.exit()  # which ends the thread

    monkeypatch.setattr(nccl_watch, "report", found.lines.append)
    monkeypatch.setattr(nccl_watch, "watch", SimpleNamespace(end_job=end_job))
    yield found
    found.go_on.set()
    for thread in found.threads:  # or its SystemExit would be reported in the next test
        thread.join()


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("why", ["error", "stall", "abort"])
def test_the_job_ends_before_kernels_can_use_half_a_sum(comm, library, nccl, fresh, endings, monkeypatch, why):
    own = comm.Dup()
    x = hpcdl.allreduce(library.ones(N), own)
    communicator, device = channel(own).nccl.outcome.communicator, device_of(x)
    monkeypatch.setattr(nccl_watch, "ABORT_DELAY_S", 0.5)
    with nccl.broken("mute"), nccl.patience(0.3 if why == "error" else 100):
        comm.Barrier()
        with stream_ordered():
            hpcdl.allreduce(x, own)
        later_kernels = device.record(device.current_stream())
        if why == "stall":
            monkeypatch.setattr(nccl_watch, "settings", SimpleNamespace(STALL_S=0.2, STALL_ABORT=True))
        elif why == "abort":
            communicator.abort()
        while not endings.ended.wait(0.01):
            assert not later_kernels.query()
        assert not later_kernels.query()
        comm.Barrier()
        communicator.free()
        library.synchronize()
    (line,) = endings.lines
    assert "NCCL" in line and f"on rank {comm.rank} in allreduce sum of float32 {N} by auto" in line
    assert {"error": "has not matched", "stall": "have not ended", "abort": "was aborted"}[why] in line


def test_a_call_whose_kernels_an_abort_has_ended_raises(comm, library, nccl, fresh):
    own = comm.Dup()
    plan = hpcdl.plan_allreduce(library.ones(N), own)
    with nccl.broken("mute"):
        comm.Barrier()
        before, work = nccl.counts(), plan.start(aside=True)
        while not nccl.counts(before)["groups"]:
            work.is_completed()
        comm.Barrier()
        channel(own).nccl.outcome.communicator.free()
        library.synchronize()
    with pytest.raises(hpcdl.HpcdlError, match="aborted"):
        work.wait()


def test_a_launch_does_not_use_a_communicator_that_was_freed_meanwhile(comm, library, with_nccl, fresh, monkeypatch):
    own = comm.Dup()
    hpcdl.allreduce(library.ones(N), own)
    communicator, ticket = channel(own).nccl.outcome.communicator, hpcdl.runtime.gpu.nccl.transport.Ticket
    monkeypatch.setattr(
        "hpcdl.runtime.gpu.nccl.transport.Ticket",
        lambda *given, **named: communicator.free() or ticket(*given, **named),
    )
    # Otherwise the faster rank's error could be raised instead.
    monkeypatch.setattr(channel(own), "check_errors", lambda: None)
    with pytest.raises(hpcdl.HpcdlError, match="aborted"):
        hpcdl.allreduce(library.ones(N), own)


# ---- NCCL's own collectives


@pytest.mark.ranks(3)
@pytest.mark.parametrize("n", [0, 2, 3000, 3001])
@pytest.mark.exhaustive(but=["0", "torch"])
def test_nccls_own_collectives_give_the_hosts_results(comm, library, auto_by_nccl, emulators, n):
    cases = [("allreduce", op, "float32") for op in ("sum", "mean", "min", "max", "prod")]
    cases += [("allreduce", "sum", dtype) for dtype in ("float16", "int64", "complex64")]
    cases += [(name, "sum", "float32") for name in ("reduce", "reduce_scatter")]
    cases += [(name, None, "int16") for name in ("broadcast", "allgather", "gather")]
    values, before = 3 * ((np.arange(n) + comm.rank) % 5), emulators.nccl and emulators.nccl.counts()
    for number, (name, op, dtype) in enumerate(cases * 2):
        options = ({"op": op} if op else {}) | ({"root": 1} if name in ("reduce", "broadcast", "gather") else {})
        host, x, outs = values.astype(dtype), of_type(library, array_of(library, values), dtype), (None, None)
        if number >= len(cases) and name != "gather":
            mine = hpcdl.share(n, comm)
            outs = [(each[mine] if name == "reduce_scatter" else each) * 0 for each in (host, x)]
            host, x = (host[mine], x[mine]) if name == "allgather" else (host, x)
        right = call(name, "plain", host, comm, out=outs[0], **options)
        found = call(name, ("plain", "i", "plan")[number % 3], x, comm, out=outs[1], algorithm="nccl", **options)
        assert found is right is None or np.array_equal(read(found), right), (name, op, dtype)
    assert not before or emulators.nccl.counts(before)["collectives"] >= (24 if n else 0)


def test_what_nccl_lacks_is_refused_by_name(comm, library, with_nccl, monkeypatch):
    x = library.ones(5)
    for name, given, options, said in (
        ("allreduce", x if comm.rank else np.ones(5, "float32"), {}, "nccl requires arrays on a GPU"),
        ("allreduce", of_type(library, x, "int16"), {}, "NCCL has no sum of int16"),
        ("allreduce", of_type(library, x, "int32"), {"op": "bxor"}, "NCCL has no bxor of int32"),
        ("scan", x, {}, "NCCL has no scan"),
    ):
        with pytest.raises((ValueError, TypeError), match=said):
            getattr(hpcdl, name)(given, comm, algorithm="nccl", **options)
    monkeypatch.setattr(settings, "NCCL", bool(comm.rank))
    with pytest.raises(ValueError, match="HPCDL_NCCL=0"):
        hpcdl.allreduce(x, comm, algorithm="nccl")


def test_the_numbers_are_those_of_the_binding(comm, with_nccl):
    api = binding.load()
    assert {name: api.DataType[name.capitalize()] for name in binding.TYPES} == binding.TYPES
    assert {name: api.RedOp["Avg" if name == "mean" else name.capitalize()] for name in binding.OPS} == binding.OPS
    assert len(bytes(api.UniqueId())) == binding.ID_BYTES


# ---- the stand-in itself


@pytest.mark.parametrize("mistake", [None, "no group", "count", "order of communicators"])
def test_the_stand_in_enforces_nccls_rules(comm, library, nccl, mistake):
    api, x = binding.load(), array_of(library, [comm.rank, 9, 9])
    ids = comm.bcast([bytes(api.get_unique_id()) for _ in range(2)])
    device = device_of(x)
    with ThreadPoolExecutor(1, initializer=device.use) as thread:  # this one has a current device in each emulator
        pair = [*thread.map(lambda each: binding.Communicator(2, comm.rank, each), ids)]
    address, stream = hpcdl.arrays.vector.UserArray(x).device.address, device.handle(device.current_stream())

    def swap(own, count=4, *, grouped=True):
        grouped and api.group_start()
        api.send(address, count, binding.BYTE, 1 - comm.rank, own.handle, stream)
        api.recv(address + 4, 4, binding.BYTE, 1 - comm.rank, own.handle, stream)
        grouped and api.group_end()

    for own in pair:  # which connects them
        swap(own)
    library.synchronize()
    comm.Barrier()
    with nccl.patience(0.2 if mistake else HANG_S):
        for own in pair[:: -1 if comm.rank and mistake == "order of communicators" else 1]:
            swap(own, 8 if mistake == "count" else 4, grouped=mistake != "no group")
        assert nccl.counts()["pending_groups"]
        comm.Barrier()
        ended = device.record(device.current_stream())
        while not (ended.query() or any(own.has_failed() for own in pair)):
            time.sleep(1e-3)
    failed = comm.allreduce(any(own.has_failed() for own in pair))
    for own in pair:
        own.abort()
    assert bool(failed) == bool(mistake) and (mistake or read(x)[1] == 1 - comm.rank)
    library.synchronize()


def test_the_stand_in_connects_each_direction_and_counts_unaligned_bytes(comm, library, nccl):
    api, x = binding.load(), library.ones(9)
    device, unique_id = device_of(x), comm.bcast(bytes(api.get_unique_id()))
    with ThreadPoolExecutor(1, initializer=device.use) as thread:
        own = thread.submit(binding.Communicator, 2, comm.rank, unique_id).result()
    address, stream = hpcdl.arrays.vector.UserArray(x).device.address, device.handle(device.current_stream())
    before = nccl.counts()
    (api.recv if comm.rank else api.send)(address + 4 * comm.rank, 32, binding.BYTE, 1 - comm.rank, own.handle, stream)
    library.synchronize()
    assert nccl.counts(before)["unaligned_bytes"] == 32 * comm.rank
    comm.Barrier()
    if comm.rank:
        with nccl.patience(0.1), pytest.raises(api.NCCLError):
            api.send(address, 32, binding.BYTE, 0, own.handle, stream)
    comm.Barrier()
    own.free()
