"""A job ends with its program's status even if Open MPI's mpiexec then hangs or crashes."""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
from jobs.test_jobs import FUNCTIONS, JOBS, SWEEP, Run, install
from limits import HANG_S

pytestmark = [pytest.mark.skipif(not shutil.which("bash"), reason="there is no bash")]
HANGS, CRASHES = f"trap '' TERM; exec {shutil.which('sleep')} 100", "kill -SEGV $$"


def open_mpi(folder: Path, then: str, first: str = ":") -> dict[str, str]:
    """A mock of mpiexec that runs one rank and then does that. Unless it crashes, the job's seconds last 20 ms."""
    python = f"""[ "$1" = -c ] && exec printf 'Open MPI\\n/usr\\n'; exec {sys.executable} "$@" """
    mpiexec = f"""ulimit -c 0; trap '' USR1; {first}; unset ${{!SLURM_*}}; "$@"; {then}"""
    mpiexec = mpiexec.replace("sleep 100", f"sleep {2 * HANG_S}")
    install(folder, python=python, mpiexec=mpiexec)
    if then != CRASHES:
        install(folder, sleep=f"exec {shutil.which('sleep')} 0.02")
    ours = {"PYTHON": f"{folder}/python", "LAUNCH": f"{folder}/mpiexec", "HPCDL_JOBS": str(JOBS)}
    return ours | {"PATH": f"{folder}/run:{folder}:{os.environ['PATH']}"}


@pytest.mark.parametrize("then", [HANGS, CRASHES], ids=["hangs", "crashes"])
@pytest.mark.thorough
def test_a_stopped_job_is_queued_again(tmp_path: Path, then: str) -> None:
    (tmp_path / "my.py").write_text("raise SystemExit(75)")
    with Run(tmp_path / "run", "run", f"{tmp_path}/my.py", **open_mpi(tmp_path, then, "kill -USR1 $PPID")) as run:
        assert run.process.wait(HANG_S) == 0, run.log
    assert (run.folder / "scontrol.log").read_text() == "requeue 7\n"
    assert ("has not exited" in run.log) == (then == HANGS) and not [*run.folder.glob(".*")]


@pytest.mark.parametrize(
    ("script", "then"), [("run", CRASHES), *((script, HANGS) for script in ("run", "train", "array", "allreduce"))]
)
@pytest.mark.thorough
def test_a_failed_job_ends_with_the_status_of_its_ranks(tmp_path: Path, script: str, then: str) -> None:
    words = ["-m", "hpcdl", "bench", "--wrong"] if script == "run" else ["--wrong"]
    with Run(tmp_path / "run", script, *words, **open_mpi(tmp_path, then), **SWEEP) as run:
        assert run.process.wait(HANG_S) == 2, run.log
    assert "--wrong" in run.log and not [*run.folder.glob(".*")]


@pytest.mark.thorough
def test_the_launcher_is_not_killed_while_the_program_runs(tmp_path: Path) -> None:
    """Not for a child that fails, nor during exit handlers."""
    (tmp_path / "my.py").write_text(
        "import atexit, os, subprocess, sys, time\n"
        "subprocess.run([sys.executable, '-m', 'hpcdl', '--wrong'])\n"
        "if not os.fork():\n"
        "    atexit.register(os._exit, 4)\n"
        "    sys.exit(4)\n"
        "os.wait()\n"
        "atexit.register(lambda: (time.sleep(2), print('saved')))\n"
        "sys.exit(3)\n"
    )
    with Run(tmp_path / "run", "run", f"{tmp_path}/my.py", **open_mpi(tmp_path, "exit")) as run:
        assert run.process.wait(HANG_S) == 3, run.log
    assert "saved" in run.log.splitlines() and "has not exited" not in run.log


@pytest.mark.parametrize(("program", "status"), [("1 / 0", 1), ("exit('why')", 1), ("exit(-2)", 254), ("exit()", 0)])
def test_the_file_has_the_status_of_the_process(tmp_path: Path, program: str, status: int) -> None:
    file = tmp_path / "it's $HOME"
    code = f"from hpcdl.comm.exit_status import report_exit\nwith report_exit():\n    {program}"
    done = subprocess.run([sys.executable, "-c", code], env=os.environ | {"HPCDL_EXITED": str(file)})
    deadline = time.monotonic() + (HANG_S if status else 0.3)
    while time.monotonic() < deadline and not (file.exists() and file.read_text()):
        time.sleep(0.01)
    assert (done.returncode, file.read_text() if file.exists() else None) == (status, f"{status}\n" if status else None)


def test_a_run_sbatch_without_run_ranks_is_named(tmp_path: Path) -> None:
    shutil.copy(JOBS / "env.sh", tmp_path)
    (tmp_path / "run.sbatch").write_text(FUNCTIONS.read_text().partition("run_ranks() {")[0])
    with Run(tmp_path / "run", "train", **open_mpi(tmp_path, "exit") | {"HPCDL_JOBS": str(tmp_path)}) as run:
        assert run.process.wait(HANG_S) == 1
    assert f"{tmp_path}/run.sbatch is older than env.sh" in run.log
