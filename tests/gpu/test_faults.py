"""Any call of the CUDA runtime or of NCCL may fail on one rank: it raises, and no rank hangs or gets a wrong sum."""

import gc
import re
import weakref
from pathlib import Path

import pytest
from limits import HANG_S

import hpcdl
from hpcdl.arrays.cupy import CupyMemory
from hpcdl.runtime.gpu.nccl import setup as nccl_setup
from hpcdl.testing.launch import run_ranks

PROGRAM = str(Path(__file__).parents[1] / "support/gpu_faults.py")
FORMS = ("first", "blocking", "strided", "non-blocking", "stream-ordered", "plan", "new plan", "counts", "ddp")
CUDA_FAULTS = ("lasting", "passing", "device memory", "pinned memory")
NCCL_FAULTS = ("nccl passing", "nccl asynchronous")
ROUTES = (
    "nccl",
    "nccl between nodes",
    "nccl's own",
    "staged",
    "short",
    "shortcut",
    "native",
    "pointers",
    "ipc",
    "ipc shortcut",
)


def sweep(library, route, stride, sweeps):
    """Run the sweeps in one launch. Return for each how often the failing rank has raised."""
    aware = str(int(route == "pointers"))
    env = {"FAKECUDA_AWARE": aware, "HPCDL_CUDA_AWARE": aware}
    done = run_ranks(2, PROGRAM, library.name, route, str(stride), *sweeps, env=env, timeout_s=HANG_S)
    # The launcher's status says nothing, as the ranks exit without finalising MPI.
    assert "all cases have passed" in done.stdout, done.stdout + done.stderr
    print(done.stdout)
    raised = {name: int(times) for name, times in re.findall(r"(.*): {.*'raised': (\d+)", done.stdout)}
    assert [*raised] == sweeps
    return raised


SAMPLES = {
    "cupy": [("ipc", 8, ["first:lasting"]), ("nccl", 4, ["plan:lasting", "stream-ordered:nccl passing"])],
    "cuda": [
        ("staged", 9, ["non-blocking:lasting", "blocking:device memory"]),
        ("ipc shortcut", 3, ["blocking:passing"]),
    ],
}


ALWAYS_ALLOCATE = ("strided", "counts", "ddp")


def forms_of(route, fault):
    """Return the forms of call in which a fault can strike on a route. A sweep in which it does not fails."""
    forms = [*FORMS]
    if route == "nccl between nodes":
        forms = ["first", "blocking"]  # it differs in its set-up, which times NCCL
    if route == "shortcut":  # which only blocking calls take. It allocates no GPU memory
        return ["blocking"] if fault in ("lasting", "passing", "pinned memory") else []
    if route == "ipc shortcut":
        return ["blocking", "stream-ordered"] if fault in ("lasting", "passing") else []
    if route == "nccl's own":
        forms.remove("first")  # a failed set-up is refused by name, as test_nccl.py shows
    if fault == "pinned memory":  # each case is a first call
        return [form for form in forms if form != "first"] if route in ("staged", "short", "nccl between nodes") else []
    if fault == "device memory" and "nccl" in route:  # its calls share their scratch
        return [form for form in forms if form in ("first", *ALWAYS_ALLOCATE)]
    if fault == "device memory" and route == "ipc":  # its slots stand in for the scratch
        return [form for form in forms if form in ("first", *ALWAYS_ALLOCATE)]
    if fault == "device memory":  # a plan has its scratch, and the host adds short arrays
        return [*ALWAYS_ALLOCATE] if route in ("short", "native") else [form for form in forms if form != "plan"]
    return forms if "nccl" in route or fault in CUDA_FAULTS else []


WHOLE = {
    f"{route}-{fault}": (route, fault)
    for route in ROUTES
    for fault in [*CUDA_FAULTS, *NCCL_FAULTS]
    if forms_of(route, fault)
}


@pytest.mark.thorough
@pytest.mark.exhaustive(but="sample")
@pytest.mark.parametrize("part", ["sample", *WHOLE])
def test_every_call_can_fail(library, emulator, part):
    if part in WHOLE:
        sweep_every_call(library, *WHOLE[part])
    else:
        for route, stride, sweeps in SAMPLES[library.name]:
            assert all(sweep(library, route, stride, sweeps).values())


def sweep_every_call(library, route, fault):
    forms = [form for form in forms_of(route, fault) if form != "ddp" or library.name != "cupy"]
    raised = sweep(library, route, 1, [f"{form}:{fault}" for form in forms])
    assert any(raised.values()) or fault == "pinned memory"  # without which calls only get slower


def test_a_host_buffer_outlives_a_download_that_an_error_has_abandoned(comm, cupy, with_nccl, monkeypatch):
    """NCCL's test pattern is on its way to the host when the next call fails."""
    targets, download = [], CupyMemory.download

    def download_and_fail(memory, lo, hi, host):
        download(memory, lo, hi, host)
        targets.append(weakref.ref(host))
        raise RuntimeError("out of memory")

    monkeypatch.setattr(nccl_setup, "outcomes", {})
    monkeypatch.setattr(nccl_setup, "warn", lambda _: None)
    monkeypatch.setattr(hpcdl.settings, "NCCL", None)
    monkeypatch.setattr(CupyMemory, "download", download_and_fail)
    with pytest.raises(ValueError, match="out of memory"):
        hpcdl.allreduce(cupy.ones(5, "float32"), comm, algorithm="nccl")
    gc.collect()
    assert targets and all(target() is not None for target in targets)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("route", "stride"), [("staged", 7), ("staged", 1), ("pointers", 1)])
def test_every_call_of_a_send_or_receive_can_fail(library, emulator, route, stride):
    faults = CUDA_FAULTS if route == "staged" else CUDA_FAULTS[:-1]  # pointers need no pinned memory
    raised = sweep(library, route, stride, [f"messages:{fault}" for fault in faults])
    assert raised.pop("messages:pinned memory", 0) == 0 and all(raised.values())


def test_a_rank_whose_gpu_has_failed_does_not_wait_for_ever_to_say_so(comm, cupy_library, fakecuda, monkeypatch):
    """The other rank may be waiting for the kernels of a stream-ordered call, which will never run."""
    monkeypatch.setattr("hpcdl.comm.agreement.FAILED_GPU_S", 0.01)
    own, x = comm.Dup(), cupy_library.ones(5)
    hpcdl.allreduce(x, own)
    if comm.rank == 1:
        fakecuda.faults().arm("lasting", 1)
        try:
            with pytest.raises(RuntimeError, match="illegal memory access"):
                hpcdl.allreduce(x, own)
        finally:
            fakecuda.faults().clear()
    comm.Barrier()


FAILS_BEFORE_MPI_ALLREDUCE = """
import cupy, fakecuda, hpcdl
from hpcdl.runtime.gpu.native import NativeTransport
from mpi4py import MPI

download = NativeTransport._download

def fail_and_download(*arguments):
    if MPI.COMM_WORLD.rank == 1:
        fakecuda.faults().arm("lasting", 1)
    return download(*arguments)

NativeTransport._download = fail_and_download
hpcdl.allreduce(cupy.ones(9, "float32"), algorithm="native")
print("the call has returned")
"""


@pytest.mark.thorough
def test_an_uncaught_error_ends_the_ranks_that_wait_in_mpi_allreduce(fakecuda, tmp_path):
    program = tmp_path / "fails.py"
    program.write_text(FAILS_BEFORE_MPI_ALLREDUCE)
    done = run_ranks(2, str(program), env={"HPCDL_CUDA_AWARE": "0"}, timeout_s=HANG_S)
    assert done.returncode != 0
    assert "illegal memory access" in done.stderr
    assert "the call has returned" not in done.stdout
