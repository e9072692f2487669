"""hpcdl doctor: from what was gathered to what is said; and real runs, alone, on ranks, and without an MPI."""

from __future__ import annotations

import json
import mmap
import os
import shutil
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from beside import side_by_side
from limits import HANG_S

from hpcdl.cli import doctor
from hpcdl.cli.doctor import bug_report, launch, node, routes, settings
from hpcdl.cli.doctor.launch import about_cores, about_launcher, widen
from hpcdl.cli.doctor.node import MIB, about_stale
from hpcdl.cli.doctor.probe import about_bits, about_links, about_speed
from hpcdl.cli.doctor.report import ERROR, LEVELS, NOTE, OK, WARNING, Finding, as_text, merged, status
from hpcdl.cli.doctor.watch import STARTED, End
from hpcdl.comm import launch as environment
from hpcdl.comm.launch import BATCH, HYDRA, INTEL, NOBODY, OPEN_MPI, SRUN, TORCHRUN, UNKNOWN, Launch
from hpcdl.testing import run_ranks
from hpcdl.testing.launch import is_open_mpi, marked_pids

pytestmark = pytest.mark.real_start


def alone(launch: Launch, vendor: str = "MPICH", mpiexec: tuple[str, str] = ("", "")) -> Iterable[Finding]:
    return about_launcher(launch, 1, vendor, mpiexec)


def cores(
    ranks: int, by: str = HYDRA, *, each: int = 0, cpus: int = 4, threads: str = "1", vendor: str = "MPICH"
) -> Iterable[Finding]:
    """Ranks of a node, each bound to so many cores of its own, or to none."""
    bound = [range(each * rank, each * (rank + 1)) if each else range(cpus) for rank in range(ranks)]
    return about_cores(Launch(by), vendor, bound, cpus, {"OMP_NUM_THREADS": threads})


def devices(gpus: int, **found: Any) -> Iterable[Finding]:
    """Two ranks on a node with so many GPUs, and what the child process has found."""
    return node.about_devices({"ended": "", "at": "its end", **found}, gpus, 2)


def links(*speeds: float) -> Iterable[Finding]:
    """From h0 to others."""
    return about_links(dict(enumerate(speeds, 1)), ["h0", "h1", "h2", "h3"])


HOSTS = ["h1", "h1", "h2", "h2"]
GPUS = {"version": "2.13", "devices": ["H200", "H200"]}
TWO = ["/a/libmpi.so.12", "/b/libmpi.so.40"]

ALIKE = {"MPI": "MPICH 5.0.2", "NumPy": "2.4.6"}

SEEN_AND_SAID = [
    # Who has started the ranks, and does MPI know of all of them?
    *(
        (about_launcher(Launch(by, 4, 0), 4, ""), OK, f"4 ranks, started by {by}")
        for by in (HYDRA, INTEL, OPEN_MPI, SRUN)
    ),
    (alone(Launch(HYDRA, 4, 0, "pmi1"), "Open MPI"), ERROR, "started 4 processes with pmi1, but Open MPI says"),
    (alone(Launch(OPEN_MPI, 4, 0, "pmix"), "Intel MPI"), ERROR, "Start the ranks by Intel MPI's own mpiexec"),
    (alone(Launch(SRUN, 4, 0, "")), ERROR, "srun has started 4 processes without any PMI, but MPICH"),
    (alone(Launch(SRUN, 4, 0, "pmi2"), "Open MPI"), ERROR, "or by srun --mpi=pmix"),
    (alone(Launch(TORCHRUN, 4, 0)), ERROR, "torchrun has started 4 processes"),
    (alone(Launch(BATCH, 4)), WARNING, "one process of a SLURM batch script that asks for 4"),
    (alone(Launch(NOBODY)), NOTE, "there is no mpiexec on the PATH"),
    (alone(Launch(UNKNOWN)), NOTE, "HPCDL_DETECT=0"),
    (about_launcher(Launch(HYDRA, 4, 0, "pmi1"), 2, "MPICH"), WARNING, "but that says 4"),
    (alone(Launch(NOBODY), mpiexec=("/bin/mpiexec", "Intel MPI")), OK, "1 rank, started by nobody"),
    (alone(Launch(NOBODY), mpiexec=("/bin/mpiexec", "Open MPI")), WARNING, "/bin/mpiexec is Open MPI's, but mpi4py"),
    (
        launch.about_slurm(Launch(SRUN), 2, {"SLURM_JOB_NUM_NODES": "3"}),
        WARNING,
        "has 3 nodes, and there are ranks on 2",
    ),
    (launch.about_threads(True), OK, "multiple"),
    (launch.about_threads(False), NOTE, "needs the level multiple"),
    # Versions and variables.
    (
        settings.compare_ranks([ALIKE, ALIKE | {"NumPy": "1.26"}]),
        WARNING,
        "NumPy is 2.4.6 on rank 0, but 1.26 on rank 1",
    ),
    (
        settings.compare_ranks([ALIKE, ALIKE | {"MPI": "MPICH 4"}]),
        ERROR,
        "MPI is MPICH 5.0.2 on rank 0, but MPICH 4 on rank 1",
    ),
    (settings.compare_ranks([{"HPCDL_SHARED": "0"}, {}]), ERROR, "HPCDL_SHARED is 0 on rank 0, but unset on rank 1"),
    (settings.compare_ranks([{"HPCDL_SHARED": "0"}]), NOTE, "HPCDL_SHARED=0 is set. 0: use messages only"),
    (settings.about_torch([None, "WORLD_SIZE=7"]), WARNING, "WORLD_SIZE=7"),
    (settings.refused({"HPCDL_TUNNING": "0"}), WARNING, "unknown variable HPCDL_TUNNING | Is HPCDL_TUNING meant?"),
    (
        settings.refused({"HPCDL_XYZZY": "0"}),
        WARNING,
        "unknown variable HPCDL_XYZZY | The known variables are HPCDL_ALGORITHM",
    ),
    (settings.refused({"HPCDL_TRACE": "/nowhere/t"}), ERROR, "nothing can be written in /nowhere"),
    # Ranks, threads and cores.
    (cores(2, each=1, threads="8"), WARNING, "Ask for fewer threads"),
    (cores(4, OPEN_MPI), OK, "4 ranks on 4 of 4 cores, not bound"),
    (cores(8), WARNING, "Start fewer ranks a node"),
    (cores(2, threads=""), NOTE, "export OMP_NUM_THREADS=2"),
    (cores(2, each=2, threads=""), OK, "each bound to 2"),
    # The node.
    ([node.about_room(8 << 30, 8 << 30)], OK, "8,192 MiB free of 8,192"),
    ([node.about_room(64 * MIB, 60 * MIB)], WARNING, "60 MiB free of 64"),
    (
        devices(0, torch={"version": "2.13.0", "devices": []}, cupy={"missing": True}, mpi={"aware": False}),
        OK,
        "no GPU",
    ),
    (devices(2, torch={"version": "2+cpu", "devices": []}), WARNING, "2+cpu, sees no GPU"),
    (devices(2, torch=GPUS, mpi={"aware": False}), NOTE, "stages arrays of GPUs through pinned host memory"),
    (devices(2, torch=GPUS, mpi={"aware": True, "tried": "right"}), OK, "sees H200, H200"),
    (devices(2, torch=GPUS, mpi={"aware": True, "tried": "it crashes"}), ERROR, "device memory, but it crashes"),
    (devices(0, torch={"error": "OSError: libc10.so"}), WARNING, "torch cannot be used: OSError: libc10.so"),
    (devices(2, cupy=GPUS | {"broken": "RuntimeError: no NVRTC"}), WARNING, "cannot add there: RuntimeError: no NVRTC"),
    (devices(1, torch={"version": "2.13.0", "devices": ["A"]}), NOTE, "2 ranks for 1 GPU: some share one"),
    (devices(0, at="torch", ended="ended with status -11"), ERROR, "status -11 while it was at torch"),
    (devices(0, mpi={"error": "OSError: no library"}), ERROR, "MPI could not be asked"),
    # Measurements.
    (about_speed([1.0, 1.1, 1.0, 1.2], HOSTS), OK, "the ranks compute the same in 1.00 s to 1.20 s"),
    (
        about_speed([1.0, 1.1, 1.0, 1.7], HOSTS),
        WARNING,
        "rank 3 on h2 takes 1.70 s for what the median rank does in 1.05",
    ),
    (about_bits(["a by AVX2", None, "a by AVX2", None], HOSTS), OK, "the same to the last bit on all nodes"),
    (
        about_bits(["a by AVX512", None, "b by AVX2", None], HOSTS),
        NOTE,
        "h2 computes other last bits (b by AVX2) than h1",
    ),
    (links(1e9, 1e9, 9e8), OK, "between nodes 1 GB/s"),
    (links(1e9, 1e9, 4e8), WARNING, "rank 0 reaches rank 3 on h3 at 0.4 GB/s, where 1 are usual"),
    (links(1e9, 1e8), OK, "between nodes 0.55 GB/s"),  # which of them is weak?
]


def worst(findings: Iterable[Finding]) -> Finding:
    return max(findings, key=lambda each: LEVELS.index(each.level))


@pytest.mark.thorough
@pytest.mark.parametrize(("findings", "level", "words"), [(list(seen), *said) for seen, *said in SEEN_AND_SAID])
def test_what_is_seen_is_judged_and_said(findings: list[Finding], level: str, words: str) -> None:
    found = worst(findings)
    assert found.level == level, found
    assert words in " | ".join(found)


def test_what_is_as_it_should_be_is_not_mentioned() -> None:
    fine = settings.refused({"HPCDL_SHARED": "0", "HPCDL_STALL_SECONDS": "5"})
    slurm = launch.about_slurm(Launch(SRUN), 2, {"SLURM_JOB_NUM_NODES": "2"})
    assert not [*fine, *slurm, *settings.about_torch([None]), *settings.compare_ranks([ALIKE, ALIKE])]


def test_a_rank_bound_to_fewer_cores_than_threads_is_told_its_launchers_flag() -> None:
    for by, flag in {HYDRA: "core:2", OPEN_MPI: "slot:PE=2", SRUN: "--cpus-per-task=2", INTEL: "DOMAIN=2"}.items():
        found = worst(cores(2, by, each=1, threads="2,1"))
        assert (found.level, found.remedy) == (WARNING, widen(Launch(by), 2)) and flag in found.remedy
        assert found.observation == "OMP_NUM_THREADS asks for 2 threads, and a rank may use 1 core"
    few = worst(about_cores(Launch(OPEN_MPI), "Open MPI", [[0]] * 4, 4, {"OMP_NUM_THREADS": "1"}))
    assert "4 ranks share 1 core" in few.observation and environment.YIELD_VARIABLE in few.observation
    assert few.remedy.startswith("The node has 4 cores: mpiexec --map-by")


def test_an_mpiexec_is_known_by_its_version() -> None:
    for version, vendor in {
        "HYDRA build details:\n    Version: 5.0.2": "MPICH",
        "mpiexec (Open MPI) 5.0.11": "Open MPI",
        "mpirun (OpenRTE) 4.1.4": "Open MPI",
        "Intel(R) MPI Library for Linux* OS, Version 2021.18.1": "Intel MPI",
        "prun 1.0": "",
    }.items():
        assert launch.whose_mpiexec(version) == vendor


def left(folder: Path, *names: str) -> None:
    for name in names:
        (folder / name).write_bytes(bytes(5000))
        os.utime(folder / name, (0, 0))


def test_only_files_that_nobody_maps_are_left_over(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node, "SETTLED_S", -1)
    left(tmp_path, "mpich_shm_a_0", "mpich_shm_b_0", "sm_segment.h1.0.1", "mine")
    found = node.stale(tmp_path)
    assert set(found) == {"mpich_shm_a_0", "mpich_shm_b_0", "sm_segment.h1.0.1"} and min(found.values()) >= 4096
    if Path("/proc/self/maps").exists():
        with open(tmp_path / "mpich_shm_a_0", "r+b") as file, mmap.mmap(file.fileno(), 0):
            assert set(node.stale(tmp_path)) == {"mpich_shm_b_0", "sm_segment.h1.0.1"}
    monkeypatch.setattr(node, "SETTLED_S", 60)  # a job may be about to map it
    assert node.stale(tmp_path) == {}


def test_the_command_removes_exactly_what_is_left_over(tmp_path: Path) -> None:
    left(tmp_path, "mpich_shm_a_0", "mpich_shm_b_0", "Intel_MPI_odd name")
    found = about_stale({"mpich_shm_a_0": 5000, "Intel_MPI_odd name": 5000})
    subprocess.run(["sh", "-c", found.command.replace("cd /dev/shm", f"cd {tmp_path}")], check=True, timeout=HANG_S)
    assert (found.level, [file.name for file in tmp_path.iterdir()]) == (WARNING, ["mpich_shm_b_0"])


def test_the_mpi_libraries_of_a_process_are_told_from_others(tmp_path: Path) -> None:
    text = "7f r-xp 0 0 1 /a b/libmpi.so.12\n7f r--p 0 0 1 /a b/libmpi.so.12\n7f r 0 0 2 /x/libmpi_cxx.so.1\n"
    text += "7f r 0 0 3 /x/libmpi_abi.so.0\n7f rw 0 0 0 [heap]\n"
    assert launch.loaded(text) == ["/a b/libmpi.so.12", "/x/libmpi_abi.so.0"]
    (tmp_path / "maps").write_text(text)
    found = worst(launch.about_mpi("MPICH 5.0.2", tmp_path / "maps"))
    assert (found.level, found.observation) == (
        ERROR,
        "two MPI libraries are loaded: /a b/libmpi.so.12 and /x/libmpi_abi.so.0",
    )


def test_what_was_seen_alike_on_several_hosts_is_said_once() -> None:
    found = [Finding(NOTE, "t", "s", host=f"h{number}") for number in range(6)]
    for seen, hosts, where in ((2, 3, "h0, h1"), (6, 6, "all hosts"), (6, 9, "h0, h1, h2, h3 and 2 more"), (1, 1, "")):
        assert [each.host for each in merged(found[:seen], hosts)] == [where]


def test_errors_stand_last_and_commands_in_one_line() -> None:
    command = "rm " + " ".join(f"file{number}" for number in range(50))
    lines = as_text([Finding(ERROR, "a", "bad"), Finding(OK, "b", "good", command=command)], "head").splitlines()
    assert (lines[0], *lines[-2:]) == ("head", "  error    a: bad", "1 error.") and f"           $ {command}" in lines
    assert (status([Finding(WARNING, "", "")]), status([Finding(ERROR, "", ""), Finding(OK, "", "")])) == (0, 1)


def test_an_mpi_that_does_not_start_is_explained() -> None:
    for end, by, words in (
        (End(16, "", {"vendor": "MPICH"}), Launch(OPEN_MPI, 4, 0, "pmix"), "has started processes of MPICH"),
        (End(-signal.SIGBUS, "", {"vendor": "MPICH"}), Launch(NOBODY), "signal 7 in its start | /dev/shm seems to"),
        (End(None, "", {"vendor": "MPICH"}), Launch(HYDRA, 2, 0, "pmi1"), "hung in its start"),
        (End(1, "", {"unusable": "RuntimeError: cannot load MPI"}), Launch(NOBODY), "finds no MPI library: Runt"),
        (End(-11, "messages between rank 0 and rank 3", {STARTED: True}), Launch(NOBODY), "at: messages between"),
    ):
        found = doctor.start.explain(end, by)
        assert found.level == ERROR and words in " | ".join(found)


@pytest.mark.parametrize(("netmod", "status", "is_named"), [("ofi", None, True), ("ofi", 1, False), ("", None, False)])
def test_a_start_that_hangs_over_libfabric_points_at_the_interface(monkeypatch, netmod, status, is_named):
    monkeypatch.setenv("MPIR_CVAR_CH4_NETMOD", netmod)
    found = doctor.start.explain(End(status, "", {"vendor": "MPICH"}), Launch(NOBODY))
    assert ("FI_TCP_IFACE" in " ".join(found)) == is_named


WATCH = """
import os, sys, time, types
from hpcdl.cli.doctor.watch import Child, watched
from multiprocessing.connection import Connection
phase_s, clock, recv = 1.5 if "1e6" in sys.argv[1] else 1e4, [], Connection.recv
# On the watcher's clock each phase takes 60 % of its limit.
Connection.recv = lambda pipe: clock.append(0.6 * phase_s) or recv(pipe)
sys.modules[watched.__module__].time = types.SimpleNamespace(monotonic=lambda: sum(clock))
end = watched(start_s=1e4, phase_s=phase_s)
if isinstance(end, Child):
    end.report_phase("first", **{"MPI has started": True} if len(sys.argv) == 2 else {})
    exec(sys.argv[1])
    os._exit(0)
print(end.status, end.phase, *end.facts)
"""


@pytest.mark.exhaustive
def test_the_watcher_tells_how_its_child_ended() -> None:
    def ended(code: str) -> str:
        run = [sys.executable, "-c", WATCH, code]
        return subprocess.run(run, capture_output=True, text=True, timeout=HANG_S).stdout

    ends = {
        "time.sleep(1e6)": "None first",
        "os.abort()": "-6 first",
        "os._exit(3)": "3 first",
        "end.report_phase('second', n=1); end.report_phase('third'); time.sleep(0.2)": "0 third",
    }
    for code, said in side_by_side(ended, ends).items():
        found = " n" if "n=1" in code else ""
        assert said == f"{ends[code]} MPI has started{found}\n"


@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="only Linux lets a child end with its parent")
@pytest.mark.thorough
def test_the_child_ends_with_its_watcher() -> None:
    def wait_for(processes: int) -> None:
        end = time.monotonic() + HANG_S
        while len(marked_pids(mark)) != processes:
            assert time.monotonic() < end
            time.sleep(0.05)

    mark = f"HPCDL_TEST_MARK={uuid.uuid4().hex}"
    run = [sys.executable, "-c", WATCH, "time.sleep(1e6)", "MPI does not start"]
    with subprocess.Popen(run, env=os.environ | dict([mark.split("=")])) as watcher:
        wait_for(2)
        watcher.kill()
    wait_for(0)


def examined(**variables: str) -> subprocess.CompletedProcess[str]:
    """Alone, in a process of its own."""
    known = {name: value for name, value in os.environ.items() if not name.startswith("HPCDL_")}
    command = [sys.executable, "-m", "hpcdl", "doctor", "--quick"]
    return subprocess.run(command, capture_output=True, text=True, timeout=HANG_S, env=known | variables)


@pytest.mark.thorough
def test_what_is_refused_or_missing_is_said_in_words() -> None:
    for variables, words in (
        ({"HPCDL_STALL_SECONDS": "soon", "HPCDL_SHRAED": "0"}, ("soon must be a number", "Is HPCDL_SHARED meant?")),
        ({"MPI4PY_LIBMPI": "/nowhere/libmpi.so"}, ("/nowhere/libmpi.so", "$ unset MPI4PY_LIBMPI")),
    ):
        done = examined(**variables)
        assert done.returncode == 1 and all(each in done.stdout for each in words), done.stdout
        assert "Traceback" not in done.stdout + done.stderr


@pytest.mark.thorough
def test_several_processes_that_mpi_knows_nothing_of_are_an_error_that_the_first_tells() -> None:
    size, rank = "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK"
    if is_open_mpi():  # which would look for the launcher
        size, rank = "SLURM_STEP_NUM_TASKS", "SLURM_PROCID"
    wrong = {"SLURM_STEP_ID": "0", size: "4"}
    done = examined(**wrong, **{rank: "0"})
    assert done.returncode == 1, done.stdout + done.stderr
    assert "has started 4 processes" in " ".join(done.stdout.split())
    assert examined(**wrong, **{rank: "3"}).stdout == ""
    fine = examined(**wrong, HPCDL_DETECT="0")
    assert (fine.returncode, "1 rank on 1 host" in fine.stdout) == (0, True), fine.stdout + fine.stderr


@pytest.mark.thorough
def test_ranks_are_examined_together_and_reported_once() -> None:
    done = run_ranks(3, "-m", "hpcdl", "doctor", "--json", timeout_s=HANG_S)
    assert done.returncode == 0, done.stdout + done.stderr
    told = json.loads(done.stdout)
    assert (told["format"], told["status"], told["ranks"], len(told["hosts"])) == ("hpcdl doctor 2", 0, 3, 1)
    topics = {each["topic"] for each in told["findings"]}
    assert {"launcher", "thread level", "shared memory", "CUDA-aware", "torch", "tuning"} <= topics
    assert topics & {"speed", "slow rank"}  # whichever this machine shows just now
    assert all(set(each) == {"level", "topic", "seen", "do", "command", "host"} for each in told["findings"])


FAILS = """
import os, sys
from unittest.mock import Mock
from hpcdl.cli import doctor
from hpcdl.cli.main import main
if "0" in map(os.environ.get, ("PMI_RANK", "OMPI_COMM_WORLD_RANK")):
    doctor.node.about_shm = Mock(side_effect=OSError("no clock"), __name__="about_shm")
sys.exit(main(["doctor", "--quick"]))
"""


@pytest.mark.thorough
def test_a_wrong_setting_and_what_cannot_be_found_out_are_findings() -> None:
    done = run_ranks(2, "-c", FAILS, env={"HPCDL_NODES": "3+4"}, timeout_s=HANG_S)
    assert (done.returncode, done.stdout.count("expected sizes of nodes")) == (1, 1), done.stderr
    assert "error    doctor: this check failed: OSError: no clock" in done.stdout, done.stdout + done.stderr


@pytest.mark.thorough
@pytest.mark.skipif(not shutil.which("mpiexec.openmpi"), reason="apt-get install openmpi-bin")
@pytest.mark.skipif(is_open_mpi(), reason="mpi4py would load this environment's own Open MPI")
def test_the_libraries_are_examined_under_the_systems_open_mpi(tmp_path: Path) -> None:
    """Debian 12 has version 4.1, whose variables made MPI abort in the process that examines them."""
    for name in ("torch", "cupy"):
        (tmp_path / f"{name}.py").write_text("raise ImportError('a stand-in')\n")
    env = {"PATH": os.defpath, "PYTHONPATH": str(tmp_path), "MPI4PY_MPIABI": "openmpi"}
    env["MPI4PY_LIBMPI"] = str(next(Path("/usr/lib").glob("*/libmpi.so.40")))
    launcher = [shutil.which("mpiexec.openmpi"), "--oversubscribe", "--allow-run-as-root", "-n", "2"]
    command = [*launcher, sys.executable, "-m", "hpcdl", "doctor", "--json"]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=HANG_S)
    report = json.loads(done.stdout)
    assert report["ranks"] == 2 and {"torch", "cupy", "CUDA-aware"} <= {each["topic"] for each in report["findings"]}


@pytest.mark.parametrize(
    ("environ", "warns"),
    [
        ({"SLURM_GPUS_PER_TASK": "1"}, True),
        ({"SLURM_GPUS_PER_TASK": "1", "SLURM_GPU_BIND": "none"}, False),
        ({}, False),
    ],
)
def test_gpus_that_slurm_hides_from_nccl_are_named(environ, warns):
    assert ["--gpu-bind=none" in each.remedy for each in launch.about_slurm(Launch(SRUN), 1, environ)] == [True] * warns


@pytest.mark.parametrize(
    ("wheels", "level"),
    [({"cu13": "2.29.7"}, "ok"), ({"cu13": "2.29.7", "cu12": "2.32.7"}, "warning"), ({"cu13": "2.20.5"}, "warning")],
)
def test_a_wheel_that_has_replaced_torchs_nccl_is_named(tmp_path, monkeypatch, wheels, level):
    pin = 'Requires-Dist: nvidia-nccl-cu13==2.29.7; platform_system == "Linux"'
    packages = {"torch": f"2.13.0\n{pin}", "nccl4py": "0.7.0"} | {
        f"nvidia_nccl_{cuda}": wheels[cuda] for cuda in wheels
    }
    for name, version in packages.items():
        (folder := tmp_path / f"{name}-0.dist-info").mkdir()
        (folder / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
    monkeypatch.syspath_prepend(tmp_path)
    (found,) = routes.about_wheels()
    assert found.level == level and all(
        version in found.observation for version in (*wheels.values(), "0.7.0", "2.13.0")
    )
    assert found.command.endswith("--no-deps nvidia-nccl-cu13==2.29.7") == (level == "warning")


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("rank 3 on nid01.alps.example is slower than nid012", "rank 3 on <host 0> is slower than <host 1>"),
        ("nid01:77:78 NCCL WARN", "<host 0>:77:78 NCCL WARN"),
        ("connect to 10.1.2.3<4711> or fe80::1:2%hsn0 failed", "connect to <address><4711> or <address>%hsn0 failed"),
        ("X=/home/ada/lib:/scratch/p1\nby ada, in ada_env", "X=<path>:<path> by <user>, in <user>_env"),
        ("an adapter: 5.4 GB/s, NCCL 2.27.3, /dev/shm", "an adapter: 5.4 GB/s, NCCL 2.27.3, /dev/shm"),
    ],
)
def test_the_report_has_no_names_paths_or_addresses(text, shown):
    assert bug_report.anonymous(text, {"ada": "<user>", "nid01": "<host 0>", "nid012": "<host 1>"}) == shown


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("version", "names_library", "remedy"),
    [
        ("3.1.4", False, "needs mpi4py 4.1"),
        ("4.0.3", False, "4.0.3"),
        *(("4.1.2", on, "--no-binary") for on in (False, True)),
    ],
)
def test_an_mpi4py_that_does_not_fit_gets_its_remedy(tmp_path, version, names_library, remedy):
    (tmp_path / "mpi4py").mkdir()
    (tmp_path / "mpi4py/__init__.py").write_text(f"class rc: ...\n__version__ = {version!r}")
    (tmp_path / "mpi4py/MPI.py").write_text("raise ImportError('libmpi.so.12: cannot open shared object file')")
    (tmp_path / "mpicc").touch(0o755)
    library = {"MPI4PY_LIBMPI": __file__} if names_library else {}
    done = examined(PYTHONPATH=str(tmp_path), PATH=str(tmp_path), **library)
    assert done.returncode == 1 and remedy in " ".join(done.stdout.split()) and "install mpich" not in done.stdout


def test_without_the_gil_the_remedy_is_the_gil(monkeypatch):
    from hpcdl import kernel

    monkeypatch.setattr(sys, "_is_gil_enabled", lambda: False, raising=False)
    monkeypatch.setattr(kernel, "_fallback_reason", kernel._load()[1])
    monkeypatch.setattr(kernel, "NATIVE", False)
    (finding,) = node.about_kernel()
    assert "PYTHON_GIL=1" in finding.remedy and "compiler" not in finding.remedy
