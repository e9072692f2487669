"""hpcdl bench, tune, explain and selftest on device buffers. NCCL is a stand-in that sums by MPI."""

import inspect
import json
import re
import sys
from collections import defaultdict
from types import SimpleNamespace

import numpy as np
import pytest
from mpi4py import MPI
from own_algorithms import named, one_chunk_short
from pretended import on_nodes

import hpcdl
from hpcdl import settings
from hpcdl.arrays.device import device_of
from hpcdl.cli import tune
from hpcdl.cli.bench import gpu as gpus
from hpcdl.cli.bench import on_device
from hpcdl.cli.bench import routes as bench_routes
from hpcdl.cli.doctor.routes import about_routes
from hpcdl.collectives import ScheduleError
from hpcdl.comm.channel import channel
from hpcdl.comm.cuda import mpi_reads_devices
from hpcdl.runtime.gpu.ipc import setup as ipc_setup
from hpcdl.runtime.gpu.ipc.transport import IpcTransport
from hpcdl.tuning import table as tuning

QUICK = ("--min", "4100", "--max", "4100", "--time", "0.001s")
OURS = ["ring", "halving", "binary_blocks", "auto"]


@pytest.fixture
def bench(command):
    def run(buffers, *words, status=0):
        done = command("bench", "--buffers", buffers, *QUICK, "--iterations", "1", "--format", "json", *words)
        assert done.returncode == status, done.stderr
        if status == 2:
            return done.stderr
        found = json.loads(done.stdout)
        return found["header"], {row["algorithm"]: row for row in found["results"]}

    return run


def name_of(library):
    return "cupy" if library.name == "cupy" else "torch"


def test_bench_checks_and_times_all_on_the_ranks_own_gpu(comm, bench, library, with_nccl, emulators):
    header, rows = bench(name_of(library))
    aware = mpi_reads_devices()
    has_baseline = not header["nccl"].startswith("not timed: ")  # the emulated CuPy and torch have no NCCL of their own
    assert {name: (row["buffers"], row["wrong"]) for name, row in rows.items()} == {
        **dict.fromkeys(OURS + ["nccl"] * has_baseline, ("device", 0)),
        "native": ("device" if aware else "staged", 0),
    }
    assert header["gpu"].startswith("2 x ") and ("EMULATED" in header["gpu"]) == bool(emulators.cupy)
    assert header["auto"].startswith("by NCCL 2.") == (settings.NCCL is not False)
    assert header["path"].startswith("by NCCL" if settings.NCCL else "device pointers" if aware else "staged")
    assert all(row["ratio"] for row in rows.values())
    by_mpi = "device pointers" if aware else "staged"
    by_auto = "staged" if settings.NCCL is False else "NCCL"  # the array is short
    by_name = "NCCL" if settings.NCCL else "staged"
    assert [rows[name]["route"] for name in ("ring", "auto", "native")] == [by_name, by_auto, by_mpi]
    assert {(row["array"], row["emulated"]) for row in rows.values()} == {(name_of(library), bool(emulators.cupy))}
    assert has_baseline or "--algorithms nccl: " in bench(name_of(library), "--algorithms", "ring,nccl", status=2)


def test_the_columns_are_those_of_host_buffers(command, cupy_library):
    host, device = (
        command("bench", "--buffers", kind, *QUICK, "--iterations=1", "--algorithms=ring", "--format=csv")
        for kind in ("private", "device")
    )
    assert host.stdout.splitlines()[0] == device.stdout.splitlines()[0] and "hpcdl: gpu: " in device.stderr


@pytest.mark.parametrize(
    "words", ["--out-of-place --form call", "--dtype float16", "--dtype bfloat16", "--dtype int32 --op max"]
)
def test_other_calls_are_right(bench, gpu, words):
    assert set(OURS) <= set(bench("torch", *words.split())[1])


def test_a_wrong_result_is_counted(bench, library, monkeypatch):
    monkeypatch.setattr(on_device, "our_call", lambda *_: lambda: None)
    _, rows = bench(name_of(library), "--algorithms", "ring,native", status=1)
    assert (rows["ring"]["wrong"], rows["native"]["wrong"]) == (2 * 1025, 0)


def test_the_gpu_is_idle_whenever_the_clock_is_read(bench, gpu, torchdevice, torchs_nccl, monkeypatch):
    timed, pending = on_device.timed, []

    def watched(comm, competitors, *others):
        for step in (step for each in competitors.values() for step in (each.prepare, each.call)):
            step()
            pending.append(torchdevice.pending(device_of(gpu).current_stream()))
        return timed(comm, competitors, *others)

    monkeypatch.setattr(on_device, "timed", watched)
    bench("torch", "--algorithms", "ring,native,nccl")
    assert len(pending) == 8 and not any(pending)


def test_the_header_names_ipc_only_where_it_is_used(bench, cupy_library, monkeypatch):
    for setting in (True, None):
        monkeypatch.setattr(settings, "CUDA_IPC", setting)
        assert ("CUDA IPC" in bench("cupy", "--algorithms", "ring")[0]["path"]) == bool(setting)


def changed(monkeypatch, **fields):
    """Let the GPU that CuPy finds differ in these fields."""
    find = gpus._by_cupy
    monkeypatch.setattr(gpus, "_by_cupy", lambda *given: find(*given)._replace(**fields))


def test_what_cannot_be_done_is_refused_on_all_ranks(comm, bench, cupy_library, monkeypatch):
    for words, said in {
        "--floor": "measure host memory",
        "--overlap": "measure host memory",
        "--peer gloo": "measure host memory",
        "--algorithms shared": "--algorithms shared: ",
    }.items():
        assert said in bench("cupy", *words.split(), status=2)
    assert "add --buffers device" in bench("private", "--algorithms", "nccl", status=2)
    changed(monkeypatch, free_bytes=10_000 if comm.rank else 1 << 30)
    assert "of a GPU's memory" in bench("cupy", status=2)
    changed(monkeypatch, free_bytes=20_000, identity="the same")
    assert "for the 2 ranks that share it" in bench("cupy", status=2)


def test_a_library_must_have_a_gpu_on_every_rank(comm, bench, gpu, cupy_library, monkeypatch):
    # Its note would be a second line on one core.
    monkeypatch.setattr("hpcdl.cli.collective_errors.crowding", lambda _: None)
    if comm.rank == 1:
        monkeypatch.setitem(sys.modules, "cupy", None)
    assert ", torch " in bench("device", "--algorithms", "ring")[0]["gpu"]
    if comm.rank == 0:
        monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    said = bench("device", status=2)
    assert said.count("\n") == 1 and "no GPU found" in said and "pip install" in said


def test_a_real_gpu_is_known_by_its_hardware(comm, gpu, monkeypatch):
    """With --gpus-per-task, each rank calls its own GPU number 0."""
    card = SimpleNamespace(name="A100", uuid=f"GPU-{comm.rank}")
    monkeypatch.setattr("torch.cuda.get_device_properties", lambda _: card)
    monkeypatch.setattr("torch.cuda.mem_get_info", lambda _: (5, 9))
    monkeypatch.setattr("torch.cuda.device_count", lambda: 1)
    found = gpus.find_gpu(comm, ("torch",), "float32")
    assert found.free_bytes == 5 and gpus.describe(comm, found) == f"2 x A100 for 2 ranks, torch {found.version}"


# ---- NCCL


@pytest.fixture
def cupys_nccl(comm, cupy, monkeypatch):
    """cupy.cuda.nccl, with the signatures of cupy_backends/cuda/libs/nccl.pyx and the numbers of nccl.h."""
    types, ops = {2: ("INT32", "int32"), 7: ("FLOAT32", "float32")}, {0: ("SUM", MPI.SUM), 2: ("MAX", MPI.MAX)}

    class NcclCommunicator:
        def __init__(self, ndev, commId, rank):
            assert (ndev, commId, rank, cupy.cuda.Device().id) == (comm.size, b"id of 0", comm.rank, comm.rank)
            api.open += 1

        def allReduce(self, sendbuf, recvbuf, count, datatype, op, stream):
            runtime, host = cupy.cuda.runtime, np.empty(count, types[datatype][1])
            runtime.memcpyAsync(host.ctypes.data, sendbuf, host.nbytes, runtime.memcpyDeviceToHost, stream)
            runtime.streamSynchronize(stream)
            comm.Allreduce(MPI.IN_PLACE, host, ops[op][1])
            runtime.memcpyAsync(recvbuf, host.ctypes.data, host.nbytes, runtime.memcpyHostToDevice, stream)
            runtime.streamSynchronize(stream)

        def destroy(self):
            api.open -= 1

    api = SimpleNamespace(
        available=True,
        open=0,
        get_unique_id=lambda: b"id of %d" % comm.rank,
        get_version=lambda: 22703,
        NcclCommunicator=NcclCommunicator,
        **{f"NCCL_{name}": number for each in (types, ops) for number, (name, _) in each.items()},
    )
    monkeypatch.setattr(cupy.cuda, "nccl", api, raising=False)
    if cupy.cuda.runtime.getDeviceCount() < comm.size:
        pytest.skip("needs 2 GPUs, one for each rank of NCCL")
    return api


@pytest.fixture
def torchs_nccl(comm, gpu, monkeypatch):
    """torch.distributed's functions, whose arguments must fit the real ones. Returns the groups that are open."""
    import torch
    from torch import distributed

    groups = []

    def init_process_group(backend, store, rank, world_size, device_id):
        assert (backend, rank, world_size, device_id) == ("nccl", comm.rank, comm.size, gpu)
        groups.append(store)

    def all_reduce(tensor, op):
        host = tensor.cpu()
        comm.Allreduce(MPI.IN_PLACE, host.numpy(), MPI.MAX if op == distributed.ReduceOp.MAX else MPI.SUM)
        tensor.copy_(host.pin_memory(), non_blocking=True)

    for stand_in in (init_process_group, all_reduce):
        signature = inspect.signature(getattr(distributed, stand_in.__name__))

        def checked(*given, signature=signature, stand_in=stand_in, **named):
            stand_in(**signature.bind(*given, **named).arguments)

        monkeypatch.setattr(distributed, stand_in.__name__, checked)
    monkeypatch.setattr(distributed, "destroy_process_group", groups.pop)
    monkeypatch.setattr(distributed, "is_nccl_available", lambda: True)
    monkeypatch.setattr(torch.cuda.nccl, "version", lambda: (2, 27, 3))
    if torch.cuda.device_count() < comm.size:
        pytest.skip("needs 2 GPUs, one for each rank of NCCL")
    return groups


@pytest.mark.parametrize("words", ["", "--algorithms nccl --out-of-place --dtype int32 --op max"])
def test_nccl_competes_through_cupy(bench, cupy_library, cupys_nccl, words):
    header, rows = bench("cupy", *words.split())
    assert (header["nccl"], rows["nccl"]["wrong"], cupys_nccl.open) == ("2.27.3, through CuPy", 0, 0)


def test_nccl_competes_through_torch(bench, torchs_nccl):
    header, rows = bench("torch", "--algorithms", "nccl", "--op", "max")
    assert (header["nccl"], rows["nccl"]["wrong"], torchs_nccl) == ("2.27.3, through torch.distributed", 0, [])
    assert "no all-reduce out of place" in bench("torch", "--algorithms", "nccl", "--out-of-place", status=2)


@pytest.mark.parametrize("why", ["cannot load NCCL", "does not work: TypeError", "2 ranks share a GPU"])
def test_nccl_that_one_rank_cannot_have_is_left_out_by_all(comm, bench, cupy_library, cupys_nccl, monkeypatch, why):
    if "share" in why:
        changed(monkeypatch, identity="the same")
    elif comm.rank == 1:
        setattr(cupys_nccl, "available" if "load" in why else "NcclCommunicator", None)
    header, rows = bench("cupy")
    assert why in header["nccl"] and list(rows) == [*OURS, "native"] and cupys_nccl.open == 0


# ---- routes


@pytest.mark.ranks(3)
def test_every_route_is_checked_and_timed_beside_nccl(comm, command, gpu, cupy_library, with_nccl, monkeypatch):
    monkeypatch.setattr(settings, "NCCL", None)
    with on_nodes(comm, "2+1") as own:
        groups = bench_routes.groups_of(own)
    monkeypatch.setattr(bench_routes, "groups_of", lambda _: groups)
    done = command("bench", "--routes", *QUICK, "--iterations", "1")
    assert done.returncode == 0, done.stderr
    titles, *lines = [re.split(r"  +", line.strip()) for line in done.stdout.splitlines() if not line.startswith("#")]
    rows = {tuple(line[:2]): {title for title, cell in zip(titles, line, strict=True) if cell == "-"} for line in lines}
    absent = set() if mpi_reads_devices() else {"device pointers"}
    assert titles[4:] == ["staged", "device pointers", "CUDA IPC", "NCCL", 'algorithm="nccl"', "NCCL alone"]
    assert [*rows] == [(ranks, name) for ranks in ("2 of a node", "2 nodes", "all 3") for name in ("cupy", "torch")]
    assert rows["2 of a node", "cupy"] == rows["all 3", "torch"] == absent


@pytest.mark.ranks(3)
def test_routes_are_saved_as_they_are_timed_on_the_groups_that_they_serve(comm, command, gpu, folder, monkeypatch):
    file, compete, saved = folder / "routes.json", bench_routes.compete_on_routes, []

    def watched(*given):
        saved.append(comm.rank or {row["ranks"] for row in json.loads(file.read_text())["results"]})
        return compete(*given)

    monkeypatch.setattr(bench_routes, "compete_on_routes", watched)
    words = "bench", "--routes", "--buffers=torch", *QUICK, "--iterations=1", "--format=json", "--algorithms"
    done = command(*words, f"halving,{named('trivance')}", "--output", file)
    assert done.returncode == 0 and "halving on all 3 is left out" in done.stderr, done.stderr
    assert comm.bcast(saved) == [set(), {"2 of a node"}]
    rows = [row for row in json.loads(file.read_text())["results"] if row["algorithm"] != "nccl"]
    assert {(row["algorithm"], row["layout"]) for row in rows} == {("halving", "1x2"), (named("trivance"), "1x3")}
    assert command(*words, named("one_chunk_short")).returncode == 2


def test_a_users_function_is_proved_at_the_length_of_a_device_array(comm, cupy):
    with pytest.raises(ScheduleError):
        hpcdl.allreduce(cupy.ones(999, "float32"), comm, algorithm=one_chunk_short)


def test_a_route_that_gives_wrong_sums_is_named(comm, command, gpu, with_nccl, monkeypatch):
    monkeypatch.setattr(settings, "NCCL", None)
    monkeypatch.setattr("hpcdl.runtime.gpu.nccl.transport.Launches.launch", lambda *_: None)
    done = command("bench", "--routes", "--buffers", "torch", *QUICK, "--iterations", "1")
    assert done.returncode == 1 and done.stdout.count("WRONG") == 2 and "auto@torch (NCCL, 2 of a node)" in done.stderr
    assert "leave out" in command("bench", "--routes", "--buffers", "private").stderr


def test_the_doctor_sends_between_the_ranks_on_each_route(comm, gpu, with_nccl, monkeypatch):
    def findings():
        own, phases = comm.Dup(), []
        found = [*about_routes(own, "torch", SimpleNamespace(report_phase=lambda phase, **_: phases.append(phase)))]
        assert "sending GPU memory between the ranks by device pointers" in phases  # which a crash is reported with
        return comm.bcast([(each.level, each.observation) for each in found])

    monkeypatch.setattr(settings, "NCCL", None)
    found = findings()
    assert [level for level, _ in found] == (["ok", "ok", "note", "ok"] if mpi_reads_devices() else ["ok", "ok"])
    assert "travel by NCCL 2." in found[-1][1]
    assert "The arrays travel by NCCL 2." in hpcdl.explain(1 << 20, comm, kind="device").why
    monkeypatch.setattr("hpcdl.runtime.gpu.nccl.transport.Launches.launch", lambda *_: None)
    assert findings()[0] == ("error", "a sum of torch arrays on all ranks by NCCL is wrong")
    monkeypatch.setattr("hpcdl.runtime.gpu.nccl.setup.outcomes", {})
    monkeypatch.setitem(sys.modules, "nccl.bindings.nccl", None)
    assert findings()[0] == ("warning", "nccl4py is not installed: pip install 'hpcdl[nccl]'")
    monkeypatch.setattr(settings, "NCCL_REQUIRED", True)
    assert findings()[0][0] == "error"


def test_bench_times_an_odd_length_too(command, gpu):
    done = command(
        "bench", "--buffers=torch", "--min=1K", "--max=4K", "--time=0.001s", "--algorithms=auto", "--format=json"
    )
    assert [row["count"] for row in json.loads(done.stdout)["results"]] == [256, 1023, 1024]


# ---- tune


def test_tune_times_the_schedules_on_the_route_of_auto(command, gpu, with_nccl, folder, monkeypatch):
    monkeypatch.setattr(settings, "NCCL", None)
    monkeypatch.setattr(tune, "fit_links", lambda *_: {})
    monkeypatch.setattr("hpcdl.runtime.gpu.mpi.MpiTransport.run", None)
    done = command("tune", *QUICK, "--buffers", "torch", "--output", folder / "table.json")
    assert done.returncode == 0 and "messages: NCCL" in done.stdout, done.stderr


@pytest.fixture
def tuned(comm, command, folder, by_mpi, monkeypatch):
    """Runs hpcdl tune, in which IPC takes `ipc_s` seconds, messages one, and one algorithm on each path less."""
    compete, file = tune.compete_on_device, folder / "table.json"
    monkeypatch.setattr(tune, "fit_links", lambda *_: {})
    monkeypatch.setattr(settings, "CUDA_IPC", None)
    monkeypatch.setattr("hpcdl.runtime.gpu.short.SHORT_BYTES", 4000)

    def run(*words, ipc_s=1.0, status=0):
        def timed(comm, asked, nbytes, gpu):
            by_ipc = channel(comm).ipc_switch
            rows = compete(comm, asked._replace(algorithms=["tree", "direct"], iterations=(1, 1)), nbytes, gpu)
            for row in rows:
                best = row["algorithm"] == ("direct" if by_ipc else "tree")
                row["time_us"] = 1e6 * (ipc_s if by_ipc else 1) * (1 if best else 2)
            return rows

        monkeypatch.setattr(tune, "compete_on_device", timed)
        done = command("tune", *QUICK, "--output", file, *words)
        assert done.returncode == status, done.stderr
        return tuning.read(file), file

    return run


@pytest.mark.parametrize(("ipc_s", "verdict", "algorithm"), [(0.5, "faster", "direct"), (0.95, "slower", "tree")])
def test_programs_go_by_what_tune_has_measured(comm, cupy, tuned, monkeypatch, ipc_s, verdict, algorithm):
    table, file = tuned(ipc_s=ipc_s)
    assert {rule.kind for rule in table.rules} == {"private", "shared", "device"}
    assert tuned("--buffers", "private")[0].ipc[2,].verdict == verdict
    monkeypatch.setattr(settings, "TUNING", str(file))
    program = comm.Dup()
    with hpcdl.plan_allreduce(cupy.ones(100_003, "float32"), program) as plan:
        assert (plan().get() == 2).all()
    explanation = hpcdl.explain(4100, program, kind="device")
    assert (plan.route == "CUDA IPC", explanation.chosen) == (verdict == "faster", algorithm)
    assert tuning.VERDICTS[verdict] in explanation.why
    program.Free()


def test_ipc_is_not_judged_if_the_time_is_up_before_a_long_array(cupy_library, tuned):
    assert not tuned("--buffers", "cupy", "--min", "64", ipc_s=0.1)[0].ipc


def test_ipc_that_is_fast_and_wrong_stays_off(comm, cupy_library, tuned, monkeypatch):
    monkeypatch.setattr(IpcTransport, "run", lambda *_: ())
    table, _ = tuned("--buffers", "cupy", ipc_s=0.1, status=1)
    assert table.ipc[2,].verdict == "broken" and table.rules[0].sizes == [(0, "tree")]


def test_ipc_that_fails_its_check_stays_off(comm, cupy_library, fakecuda, tuned, monkeypatch):
    monkeypatch.setattr(channel(MPI.COMM_WORLD), "ipc", None)
    monkeypatch.setattr("hpcdl.runtime.gpu.ipc.setup._shared", defaultdict(ipc_setup._Shared))
    with fakecuda.broken_ipc("open" if comm.rank else ""):
        assert tuned("--buffers", "cupy", ipc_s=0.1)[0].ipc[2,].verdict == "broken"


def test_without_ipc_the_table_keeps_the_old_format(library, tuned, monkeypatch):
    monkeypatch.setattr(settings, "CUDA_IPC", False)
    table, file = tuned("--buffers", name_of(library))
    assert [rule.kind for rule in table.rules] == ["device"] and "hpcdl-tuning-1" in file.read_text()


def test_an_emulators_times_stay_out_of_the_users_table(command, cupy_library, fakecuda, folder, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(folder))
    monkeypatch.setattr(tune, "fit_links", lambda *_: {})
    asked, unasked = command("tune", *QUICK, "--buffers", "device"), command("tune", *QUICK)
    assert (
        (asked.returncode, unasked.returncode) == (2, 0) and "emulated" in asked.stderr and "emulated" in unasked.stderr
    )
    assert {rule.kind for rule in tuning.read(tuning.default_path()).rules} == {"private", "shared"}


def test_selftest_covers_device_arrays(command, library):
    done = command("selftest", "--only", f"{library.name},ring,float32,sum", "--time", "0.1s", "--json")
    assert done.returncode == 0 and json.loads(done.stdout)["passed"], done.stderr
