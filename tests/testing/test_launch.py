"""How `run_ranks` and `Job` find the launcher, what they pass to it, and what they clean up."""

import ctypes
import mmap
import os
import re
import signal
import subprocess
import sys
import time
import uuid
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from limits import HANG_S
from testing.projects import use_launcher, write

from hpcdl.testing import Job, launch, run_ranks

pytestmark = pytest.mark.real_start
FOR_OPEN_MPI = {
    "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
    "OMPI_MCA_rmaps_base_oversubscribe": "1",
    "OMPI_MCA_mpi_yield_when_idle": "1",
    "OMPI_MCA_osc": "^ucx",
}
FOR_ROOT = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}


@pytest.fixture
def launcher(tmp_path, monkeypatch):
    return partial(use_launcher, tmp_path, monkeypatch)


def program(path):
    path.parent.mkdir(exist_ok=True)
    path.touch(0o755)
    return str(path)


def wait_until(condition):
    deadline = time.monotonic() + HANG_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def is_alive(pid):
    try:
        return bool(Path(f"/proc/{pid}/cmdline").read_bytes())  # a zombie's is empty
    except OSError:
        return False


def test_the_launcher_is_that_of_mpiexec_or_next_to_python_or_on_the_path(tmp_path, monkeypatch):
    monkeypatch.delenv("MPIEXEC", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path / "path"))
    (tmp_path / "venv").mkdir()
    (tmp_path / "venv/python").symlink_to(program(tmp_path / "system/python"))
    monkeypatch.setattr(sys, "executable", str(tmp_path / "venv/python"))
    with pytest.raises(FileNotFoundError, match=r"no mpiexec .* MPIEXEC"):
        launch.mpiexec()
    for folder in ("path", "venv"):
        assert [program(tmp_path / folder / "mpiexec")] == launch.mpiexec()
    monkeypatch.setenv("MPIEXEC", "srun --mpi=pmi2 --comment 'two words'")
    with pytest.raises(FileNotFoundError, match=r"names a launcher that is not here: srun$"):
        launch.mpiexec()
    program(tmp_path / "path/srun")
    assert launch.mpiexec() == ["srun", "--mpi=pmi2", "--comment", "two words"]


@pytest.mark.parametrize(
    ("is_open_mpi", "user", "added"), [(False, 0, {}), (True, 1000, FOR_OPEN_MPI), (True, 0, FOR_OPEN_MPI | FOR_ROOT)]
)
def test_a_job_gets_one_thread_and_what_its_mpi_needs(tmp_path, monkeypatch, is_open_mpi, user, added):
    program(tmp_path / "mpirun")
    if is_open_mpi:
        program(tmp_path / "ompi_info")
    given = {"PATH": str(tmp_path), "MPIEXEC": "mpirun -v"}
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", given)
        patch.setattr(os, "geteuid", lambda: user)
        assert launch.is_open_mpi() == is_open_mpi
        assert launch.environment() == given | added | {"OMP_NUM_THREADS": "1"}


def test_the_users_variables_override_the_defaults_and_the_callers_override_both(monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "4")
    assert launch.environment()["OMP_NUM_THREADS"] == "4"
    assert launch.environment({"OMP_NUM_THREADS": "2"})["OMP_NUM_THREADS"] == "2"
    assert os.environ["OMP_NUM_THREADS"] == "4"


def test_run_ranks_returns_the_status_and_the_output_of_all_ranks():
    # One write each: print may write the line and its end apart, and the launcher mixes what the ranks write.
    done = run_ranks(2, "-c", r"import os; os.write(1, b'out\n'); os.write(2, b'err\n')", timeout_s=HANG_S)
    assert (done.returncode, done.stdout.split(), done.stderr.split()) == (0, ["out", "out"], ["err", "err"])


def test_run_ranks_passes_options_variables_and_folder_to_the_launcher(launcher, tmp_path, monkeypatch):
    launcher(r'printf "%s\n" "$@" "$ADDED $KEPT $OMP_NUM_THREADS"; pwd -P; printf "a\377b" >&2; exit 7')
    monkeypatch.setenv("KEPT", "kept")
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    done = run_ranks(3, "my.py", "a b", options=["-x", "y"], env={"ADDED": "added"}, cwd=tmp_path, timeout_s=HANG_S)
    words = ["-x", "y", "-n", "3", sys.executable, "my.py", "a b"]
    assert done.stdout.splitlines() == [*words, "added kept 1", str(tmp_path)]
    assert (done.returncode, done.stderr, done.args) == (7, "a\ufffdb", [*launch.mpiexec(), *words])


def test_a_job_has_its_own_session_and_does_not_read_the_terminal(launcher, tmp_path):
    launcher("exec sleep 100000")
    with ExitStack() as stack, open(tmp_path / "launcher") as typed:
        stack.callback(os.close, kept := os.dup(0))
        stack.callback(os.dup2, kept, 0)
        os.dup2(typed.fileno(), 0)  # pytest has put the null device there
        job = stack.enter_context(Job(1))
        assert os.getsid(job.process.pid) == job.process.pid
        assert os.readlink(f"/proc/{job.process.pid}/fd/0") == os.devnull
    assert job.process.returncode == -signal.SIGTERM


def test_at_its_limit_run_ranks_ends_the_job_and_raises_with_all_output(launcher, tmp_path, monkeypatch):
    launcher("trap 'echo last words; exit' TERM; echo out; echo err >&2; : > ready; while :; do sleep 0.05; done")
    wait, limits = subprocess.Popen.wait, []

    def time_out_once_ready(process, timeout=None):
        limits.append(timeout)
        if len(limits) > 1:
            return wait(process, HANG_S)
        wait_until((tmp_path / "ready").exists)
        raise subprocess.TimeoutExpired(process.args, timeout)

    monkeypatch.setattr(subprocess.Popen, "wait", time_out_once_ready)
    for options, seconds in ({"timeout_s": 7}, 7), ({}, 60):
        with pytest.raises(TimeoutError, match=rf"^still running after {seconds} s: .* my.py\nout\nlast words\nerr\n$"):
            run_ranks(2, "my.py", cwd=tmp_path, **options)
        assert limits[0] == seconds and limits[1] >= 1  # the launcher gets time to end ranks on other hosts
        limits.clear()
        (tmp_path / "ready").unlink()


def test_a_launcher_that_ignores_sigterm_is_killed(launcher, tmp_path):
    launcher("trap '' TERM; : > ready; exec sleep 100000")
    with Job(1, cwd=tmp_path) as job:
        wait_until((tmp_path / "ready").exists)
        wait = job.process.wait
        job.process.wait = lambda timeout=None: wait(timeout and 0.01)
    assert job.process.returncode == -signal.SIGKILL


def test_orphans_of_a_job_are_killed_and_another_job_is_not(launcher, tmp_path):
    launcher("""[ "$2" = 1 ] && exec sleep 100000
trap '' TERM
for each in 1 2; do setsid sh -c 'echo $$; while :; do sleep 1; done' & done > pids""")
    with Job(1) as other:
        with Job(2, cwd=tmp_path) as job:
            job.process.wait(HANG_S)
            wait_until(lambda: (tmp_path / "pids").read_text().count("\n") == 2)
            pids = (tmp_path / "pids").read_text().split()
            assert all(map(is_alive, pids))
        assert not any(map(is_alive, pids)) and other.process.poll() is None


def test_only_a_whole_variable_marks_a_process():
    value = uuid.uuid4().hex
    with subprocess.Popen(["cat"], env=os.environ | {"MARK": value}, stdin=subprocess.PIPE) as process:
        wait_until(lambda: is_alive(process.pid) and Path(f"/proc/{process.pid}/environ").read_bytes())
        assert launch.marked_pids(f"MARK={value}") == [process.pid] and launch.marked_pids(f"MARK={value[:-1]}") == []


def test_a_job_removes_only_the_new_shared_memory_files_of_mpi_that_nobody_uses(launcher, tmp_path, monkeypatch):
    launcher("exit 1")
    shm = tmp_path / "shm"
    shm.mkdir()
    monkeypatch.setattr(launch, "Path", lambda path: shm if path == "/dev/shm" else Path(path))
    libc = ctypes.CDLL(None)  # Python's mmap would keep a descriptor
    libc.mmap.restype = ctypes.c_void_p
    kept = {"other", "mpich_shm_old", "mpich_shm_open", "mpich_shm_mapped", "mpich_shm_about_to_be_opened"}
    with ExitStack() as stack:
        (shm / "mpich_shm_old").touch()
        os.utime(shm / "mpich_shm_old", (time.time() - 1,) * 2)
        with Job(1) as job:
            job.process.wait(HANG_S)
            for name in {*kept, "mpich_shm_left", "sm_segment.left"} - {"mpich_shm_old"}:
                (shm / name).write_bytes(b"0")
                os.utime(shm / name, (time.time(),) * 2)  # the kernel's own stamps lag by a tick
            stack.enter_context(open(shm / "mpich_shm_open"))
            with open(shm / "mpich_shm_mapped") as file:
                one = ctypes.c_size_t(1)
                address = libc.mmap(None, one, mmap.PROT_READ, mmap.MAP_SHARED, file.fileno(), ctypes.c_long(0))
            stack.callback(libc.munmap, ctypes.c_void_p(address), one)

            def start_another_job(_):
                stack.enter_context((shm / "mpich_shm_about_to_be_opened").open())
                (shm / "mpich_shm_just_made").touch()

            monkeypatch.setattr(launch, "time", SimpleNamespace(time=time.time, sleep=start_another_job))
        assert {file.name for file in shm.iterdir()} == {*kept, "mpich_shm_just_made"}


def test_a_job_leaves_the_shared_memory_files_of_another_user(launcher, tmp_path, monkeypatch):
    launcher("exit 1")
    monkeypatch.setattr(launch, "Path", lambda path: tmp_path if path == "/dev/shm" else Path(path))
    with Job(1) as job:
        job.process.wait(HANG_S)
        (file := tmp_path / "mpich_shm_theirs").touch()
        os.utime(file, (time.time(),) * 2)
        monkeypatch.setattr(os, "geteuid", lambda: file.stat().st_uid + 1)
    assert file.exists()


@pytest.mark.parametrize(
    ("status", "mapped", "left"), [(0, None, "ab"), (1, {"mpich_shm_a"}, "b")], ids=["clean exit", "known files"]
)
def test_a_job_leaves_the_files_that_cannot_be_its_own(launcher, tmp_path, monkeypatch, status, mapped, left):
    launcher(f"exit {status}")
    monkeypatch.setattr(launch, "Path", lambda path: tmp_path if path == "/dev/shm" else Path(path))
    with Job(1) as job:
        job.process.wait(HANG_S)
        job.shared_memory = mapped
        for name in "ab":
            (file := tmp_path / f"mpich_shm_{name}").touch()
            os.utime(file, (time.time(),) * 2)
    assert sorted(file.name[-1] for file in tmp_path.glob("mpich_shm_*")) == [*left]


def test_inside_a_job_step_of_slurm_the_ranks_may_share_its_cores(monkeypatch):
    monkeypatch.delenv("SLURM_OVERLAP", raising=False)
    monkeypatch.setenv("SLURM_STEP_ID", "0")
    assert launch.environment()["SLURM_OVERLAP"] == "1"


@pytest.mark.thorough
def test_a_job_leaves_no_rank_and_no_shared_memory_behind(tmp_path):
    code = """
import os, time
from mpi4py import MPI
found = MPI.COMM_WORLD.gather(f"pid={os.getpid()} {open('/proc/self/maps').read()}")
found and print(*found, "ready", flush=True)
time.sleep(1e6)
"""
    with open(tmp_path / "output", "wb") as output, Job(2, "-c", code, stdout=output):
        wait_until(lambda: (tmp_path / "output").read_text().endswith("ready\n"))
    text = (tmp_path / "output").read_text()
    assert [is_alive(pid) for pid in re.findall(r"pid=(\d+)", text)] == [False, False]
    assert not [*filter(os.path.exists, re.findall(r"/dev/shm/(?:mpich_shm_|sm_segment)\S+", text))]


HANGS = """
import os, signal, time
from mpi4py import MPI
signal.signal(signal.SIGTERM, signal.SIG_IGN)
found = MPI.COMM_WORLD.gather(f"pid={os.getpid()} pid={os.getppid()} {open('/proc/self/maps').read()}")
if found:
    with open("found", "w") as file:
        print(*found, "ready", file=file)
time.sleep(1e6)
"""
CALLERS = {
    "run_ranks": "hpcdl.testing.run_ranks(2, 'hangs.py', timeout_s=1e6)",
    "pytest": "import pytest; pytest.main(['-o', 'ranks_timeout=0'])",
    # The thread ends at once, and the child lives until its input closes.
    "thread and fork": "thread = threading.Thread(target=hpcdl.testing.Job, args=(2, 'hangs.py')); thread.start(); "
    "thread.join(); os.fork(); os.read(0, 1)",
}


@pytest.mark.thorough
@pytest.mark.exhaustive(but=["pytest-SIGTERM", "thread and fork-SIGKILL"])
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL], ids=lambda number: number.name)
@pytest.mark.parametrize("caller", CALLERS)
def test_no_rank_and_no_shared_memory_outlive_a_caller_that_is_killed(tmp_path, caller, number):
    write(tmp_path, hangs=HANGS, test_it="def test_it(comm): import hangs")
    (found := tmp_path / "found").touch()
    command = [sys.executable, "-c", f"import os, threading, hpcdl.testing; {CALLERS[caller]}"]
    with subprocess.Popen(
        command, cwd=tmp_path, env=os.environ | {"PYTEST_ADDOPTS": ""}, stdin=subprocess.PIPE
    ) as process:
        wait_until(lambda: found.read_text().endswith("ready\n") or process.poll() is not None)
        pids = re.findall(r"pid=(\d+)", found.read_text())
        files = re.findall(r"/dev/shm/(?:mpich_shm_|sm_segment)\S+", found.read_text())
        assert len(pids) == 4 and all(map(is_alive, pids))
        process.send_signal(number)
        wait_until(lambda: not any(map(is_alive, pids)) and not any(map(os.path.exists, files)))


def test_a_job_that_has_ended_or_failed_to_start_leaves_no_helper(launcher, tmp_path, monkeypatch):
    launcher("exit 0")
    monkeypatch.setenv("MARK", value := uuid.uuid4().hex)
    run_ranks(1, timeout_s=HANG_S)
    with pytest.raises(FileNotFoundError):
        Job(1, cwd=tmp_path / "absent")
    assert launch.marked_pids(f"MARK={value}") == []
