"""The acceptance run, hpcdl doctor --report, tells the truth about sums, fallbacks, crashes and hangs."""

import getpass
import json
import platform
import re
import sys
from types import SimpleNamespace

import pytest
from limits import HANG_S

from hpcdl import settings
from hpcdl.arrays.device import GPU_COUNT, GPU_LISTS
from hpcdl.cli.doctor import acceptance, bug_report, ddp_step, gpu_checks
from hpcdl.cli.doctor.gpu_checks import CORRECT, INCORRECT, IPC, NCCL, POINTERS, STAGED, Result
from hpcdl.cli.doctor.verdict import Entry, Results
from hpcdl.comm.cuda import mpi_reads_devices
from hpcdl.runtime.gpu.nccl import setup as nccl_setup
from hpcdl.testing.launch import run_ranks

pytestmark = pytest.mark.thorough
ALGORITHMS = "ring", "halving", "binary_blocks", "auto"
MESSAGES = "sendrecv", "send, recv, strided"


@pytest.fixture
def accept(comm, gpu, cupy, folder, monkeypatch):
    """Makes the run at one short size, and returns its errors and the report."""
    monkeypatch.setattr(settings, "NCCL", None)
    monkeypatch.setattr(acceptance, "SIZES", (4096,))
    monkeypatch.setattr(gpu_checks, "SECONDS", 0.001)
    for name, value in (("LAYERS", 2), ("WIDTH", 16), ("BATCH", 16)):
        monkeypatch.setattr(ddp_step, name, value)

    def run(without=None):
        if without:
            monkeypatch.setitem(sys.modules, without, None)
        child, file = SimpleNamespace(report_phase=lambda *_, **__: None), folder / "report.md"
        # An error on one rank then fails the test, instead of ending the process.
        monkeypatch.setattr(bug_report.Progress, "fail", lambda _, error: pytest.fail(repr(error)))
        findings, _, _ = bug_report.write(comm, file, [], {}, child, has_gpus=True)
        comm.Barrier()
        return [each.observation for each in findings if each.level == "error"], file.read_text()

    return run


def table(report):
    """Return the routes that have a result, by ranks, library, size and call."""
    titles, *rows = [re.split(r"  +", line) for line in report.splitlines() if re.match(r"ranks |2 of |all \d", line)]
    return {tuple(row[:4]): {titles[n] for n in range(4, len(titles)) if row[n] != "-"} for row in rows}


def test_every_algorithm_is_checked_on_every_route_beside_nccl_mpi_and_torch(accept, with_nccl, emulators):
    errors, report = accept()
    by_mpi = {STAGED, POINTERS} if mpi_reads_devices() else {STAGED}
    for library in ("cupy", "torch"):
        expected = dict.fromkeys(ALGORITHMS, by_mpi | {NCCL, IPC}) | {"NCCL alone": {NCCL}, "MPI alone": by_mpi}
        expected |= dict.fromkeys(MESSAGES, by_mpi)
        assert {call: table(report)["2 of a node", library, "4 KiB", call] for call in expected} == expected
    assert not errors and "a step of hpcdl's DDP: " in report and "a step of torch's DDP over the backend" in report
    assert ("left out: device pointers: MPI does not read" in report) != mpi_reads_devices()
    verdict, advice, _ = report.splitlines()[-3:]
    assert verdict.startswith("Verdict: PASSED ON EMULATORS: " if emulators.cupy else "Verdict: PASSED: ")
    may_need_none = not emulators.cupy  # the measured times decide
    assert advice.startswith("Settings: export HPCDL_NCCL=") or (may_need_none and "each route is slower" in advice)
    assert bool(re.search(r"GB/s|\d [um]?s\b", report)) != bool(emulators.cupy)


@pytest.mark.ranks(3)
@pytest.mark.exhaustive
def test_what_is_left_out_is_named(comm, accept, monkeypatch):
    monkeypatch.setattr(settings, "NCCL", False)
    monkeypatch.setattr(acceptance, "SIZES", (4096, 8192, 1 << 50))
    monkeypatch.setattr(acceptance, "LIMIT_S", 0 if comm.rank else HANG_S)
    errors, report = accept(without="torch")
    for gap in ("NCCL: HPCDL_NCCL=0", "halving: it needs", "the DDP step", "checks of 8 KiB by staged: the time"):
        assert f"left out: {gap}" in report
    assert "too little free memory" in report and "torch: " in report and not errors
    assert {key[0::3] for key in table(report)} >= {("all 3", "folded"), ("2 of a node", "auto")}


def test_a_wrong_sum_fails_the_run_and_its_route_is_turned_off(accept, with_nccl, monkeypatch):
    monkeypatch.setattr("hpcdl.runtime.gpu.nccl.transport.Launches.launch", lambda *_: None)
    errors, report = accept(without="cupy")
    assert "the first: ring by NCCL: torch, 4 KiB" in errors[0] and "a step of hpcdl's DDP: WRONG" in report
    assert "Verdict: FAILED" in report and "export HPCDL_NCCL=0" in report


def test_a_message_that_does_not_arrive_fails_the_run(accept, monkeypatch):
    monkeypatch.setattr(settings, "NCCL", False)
    monkeypatch.setattr("hpcdl.runtime.message_buffer.MessageBuffer.complete", lambda *_: True)
    errors, report = accept(without="torch")
    assert "the first: sendrecv by staged: cupy, 4 KiB" in errors[0] and "Verdict: FAILED" in report
    assert all(re.search(f"{call} +WRONG", report) for call in MESSAGES)


def test_a_fallback_from_nccl_fails_the_run(comm, accept, nccl, monkeypatch):
    monkeypatch.setattr(nccl_setup, "outcomes", {})
    with nccl.broken("wrong" if comm.rank else ""):
        errors, report = accept(without="torch")
    assert errors == ["NCCL fell back: a test pattern arrived changed through NCCL (on rank 1)"]
    assert "Verdict: FAILED" in report and "export HPCDL_NCCL=0" in report


@pytest.mark.parametrize(("visible", "verdict"), [("", "NO GPU WAS TESTED"), ("0", "FAILED")])
def test_a_run_that_has_checked_nothing_does_not_pass(comm, folder, tmp_path, monkeypatch, visible, verdict):
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho 'GPU 0: NVIDIA A100'\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    for name in (GPU_COUNT, *GPU_LISTS):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    _, _, lines = bug_report.write(comm, folder / "report.md", [], {}, None, has_gpus=False)
    assert comm.bcast(lines)[-1].startswith(f"Verdict: {verdict}")


@pytest.mark.parametrize(
    ("seconds", "words"),
    [
        ({STAGED: 9, NCCL: 1, POINTERS: 2, IPC: 3}, "HPCDL_NCCL=1 HPCDL_CUDA_AWARE=0 HPCDL_CUDA_IPC=0"),
        ({STAGED: 9, NCCL: 4, POINTERS: 2, IPC: 3}, "HPCDL_NCCL=0 HPCDL_CUDA_AWARE=1 HPCDL_CUDA_IPC=0"),
        ({STAGED: 9, POINTERS: INCORRECT, IPC: 3}, "HPCDL_CUDA_AWARE=0 HPCDL_CUDA_IPC=1"),
        ({STAGED: 2, NCCL: 3}, "HPCDL_NCCL=0"),
    ],
    ids=["nccl", "pointers", "ipc", "staged"],
)
def test_the_settings_choose_the_fastest_route_that_is_right(seconds, words):
    results = Results(all_ranks="all 4")
    for route, time in seconds.items():
        for nbytes in (1, 2):  # only the greater size counts
            result = Result(INCORRECT) if time == INCORRECT else Result(CORRECT, "", time if nbytes == 2 else 1 / time)
            results.sums[Entry("ring", route, "cupy", nbytes, "all 4")] = result
    assert results.verdict([])[1].startswith(f"Settings: export {words}  #")


# ---- whole jobs

DOCTOR = """
import os, sys, time
from hpcdl.cli import doctor
from hpcdl.cli.doctor import acceptance, devices, gpu_checks, watch

fault, check = sys.argv.pop(1), gpu_checks._by_algorithm
sys.modules["torch"] = None
acceptance.SIZES = (4096,)
devices.probe_in_subprocess = lambda: {"ended": "", "cupy": devices.with_cupy()}

def hang():
    # The watching parent takes this rank for hung at once.
    child.report_phase("halving by NCCL", **{watch.EXTRA_S: -1e6})
    time.sleep(1e6)

def fail(algorithm, case):
    if (algorithm, case.route, case.comm.rank) == ("halving", "NCCL", 1):
        {"none": int, "crash": lambda: os.kill(os.getpid(), 9), "hang": hang, "error": lambda: 1 / 0}[fault]()
    return check(algorithm, case)

gpu_checks._by_algorithm = fail
child = watch.watched(1e6, 1e6)
doctor.in_child = lambda: child
from hpcdl.cli.main import main
sys.exit(main(["doctor", *sys.argv[1:]]))
"""


@pytest.mark.real_start
@pytest.mark.exhaustive
def test_the_doctor_shows_progress_and_writes_a_report_that_can_be_pasted(cupy, with_nccl, tmp_path):
    private = {"NCCL_DEBUG_FILE": f"{tmp_path}/log", "NCCL_NET_NOTE": f"{getpass.getuser()}@{platform.node()}"}
    file, env = tmp_path / "report.md", {"HPCDL_NCCL": ""} | private
    done = run_ranks(2, "-c", DOCTOR, "none", "--json", "--report", str(file), env=env, timeout_s=HANG_S)
    assert done.returncode == 0, done.stdout + done.stderr
    text, verdict = file.read_text(), json.loads(done.stdout)["verdict"]
    assert verdict[0].startswith("Verdict: PASSED") and text.splitlines()[-3:-1] == verdict
    assert "binary_blocks by NCCL: cupy, 4 KiB" in done.stderr
    assert re.search(r"hpcdl \d.*, cupy \d", text) and "2 ranks on one node" in text
    assert "NCCL_NET_NOTE=<user>@<host 0>" in text and str(tmp_path) not in text and platform.node() not in text


@pytest.mark.real_start
@pytest.mark.exhaustive
@pytest.mark.parametrize("fault", ["crash", "hang", "error"])
def test_a_route_that_does_not_finish_is_named(cupy, with_nccl, tmp_path, fault):
    (file := tmp_path / "report.md").write_text("Verdict: PASSED, in an earlier run")
    done = run_ranks(2, "-c", DOCTOR, fault, "--report", str(file), env={"HPCDL_NCCL": ""}, timeout_s=HANG_S)
    verdict, advice, _ = file.read_text().splitlines()[-3:]
    assert done.returncode and "at: halving by NCCL: cupy, 4 KiB" in verdict and "HPCDL_NCCL=0" in advice
    assert "PASSED" not in file.read_text() and table(file.read_text())["2 of a node", "cupy", "4 KiB", "auto"]
    assert "while it was at: halving by NCCL" in " ".join((done.stdout + done.stderr).split())
