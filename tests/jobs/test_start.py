"""hpcdl start passes signals on, requeues, outlives a broken mpiexec, and returns the ranks' status."""

import math
import os
import signal
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest
from job_scripts import ARRAY, JOB, Run, finished, python_with, template
from limits import HANG_S

from hpcdl.cli.main import main
from hpcdl.cli.start import job, survivors, with_array_value
from hpcdl.cli.start.site import JobError

QUEUED = "Stopped (status 75): job 7 is queued again."
NOT_QUEUED = "Stopped (status 75): this script has not queued job 7 again. Submit it again to continue."
STOPS = {
    "signal": (signal.SIGUSR1, "wait", {}, ["saved", QUEUED]),
    "file": (None, "wait", {}, ["saved", QUEUED]),
    "refused": (signal.SIGUSR1, "wait", {"REFUSES": "1"}, ["saved", NOT_QUEUED]),
    "early": (signal.SIGUSR1, "unhandled", {}, [QUEUED]),
    "killed": (signal.SIGTERM, "wait", {}, ["terminated", NOT_QUEUED]),
}


@pytest.mark.thorough(but=["signal", "file"])
@pytest.mark.parametrize("case", STOPS)
def test_a_request_to_stop_reaches_the_ranks(tmp_path, case):
    number, program, env, lines = STOPS[case]
    text = template("run") if number else template("run", "mkdir sub; cd sub; ln -s ../ready .", " 2>&1 | cat")
    with Run(tmp_path, text, program, SLURM_SUBMIT_DIR=str(tmp_path), **env) as run:
        run.until_ready()
        if number:
            run.process.send_signal(number)
        else:
            (tmp_path / "hpcdl-7.stop").touch()
        assert (run.status, run.lines) == (75, lines)
    assert run.requeued == ["requeue 7"] * (case != "killed")
    assert not run.leftovers and not (tmp_path / "hpcdl-7.stop").exists()


@pytest.mark.thorough
def test_slurms_own_sigterm_is_not_repeated(tmp_path):
    """SLURM signals the launcher too, which would kill the ranks at a second signal."""
    squeue = "[ ${@: -1} = %T ] || exit; echo COMPLETING; : > asked"
    with Run(tmp_path, template("run"), "wait", programs={"squeue": squeue}) as run:
        run.until_ready()
        run.process.terminate()
        run.until((tmp_path / "asked").exists)
        run.process.send_signal(signal.SIGUSR1)
        assert (run.status, run.lines, run.requeued) == (75, ["saved", NOT_QUEUED], [])


@pytest.mark.thorough
@pytest.mark.parametrize(("launch", "status"), [("exit 75", 75), ("kill -USR1 $PPID; sleep 0.5; kill -9 $$", 137)])
def test_neither_a_stop_without_a_request_nor_a_crash_after_one_is_queued_again(tmp_path, launch, status):
    run = finished(tmp_path, template("run"), "my.py", programs={"launch": f"trap '' USR1; {launch}"})
    assert (run.status, run.lines, run.requeued) == (status, [NOT_QUEUED] * (status == 75), [])


@pytest.mark.parametrize(
    ("end_at", "variable", "alarm_at"),
    [
        (lambda now: 1000, None, 880),
        (lambda now: 1000 if now < 879 else 2000, None, 1880),
        (lambda now: 9000 if now < 100 else 500, None, 380),
        (lambda now: 1000 if now < 500 else None, None, 880),
        (lambda now: None, 700, 580),
        (lambda now: math.inf if now < 50 else 300, None, 180),
        (lambda now: 100, None, 15),
        (lambda now: 10, None, 5),
    ],
    ids=["plain", "extended", "shortened", "silent", "no squeue", "unlimited", "late start", "last moment"],
)
def test_the_alarm_follows_the_limit(monkeypatch, end_at, variable, alarm_at):
    clock = SimpleNamespace(now=0)
    clock.monotonic = clock.time = lambda: clock.now
    clock.sleep = lambda seconds: setattr(clock, "now", clock.now + seconds)
    monkeypatch.setattr(job, "time", clock)
    monkeypatch.setattr(job, "seconds_left", lambda: end_at(clock.now) and end_at(clock.now) - clock.now)
    monkeypatch.setenv("SLURM_JOB_END_TIME", str(variable or ""))
    job.wait_until_near_limit(120)
    assert clock.now == alarm_at


@pytest.mark.parametrize(
    ("left", "limit"),
    [("9:08", 498), ("1-00:00:09", 86359), ("2:00:00", 7150), ("0:40", 21), ("UNLIMITED", math.inf), ("", math.inf)],
)
def test_survivors_run_for_as_long_as_sbatch_allows(monkeypatch, left, limit):
    monkeypatch.setattr(job, "_squeue", lambda field: left)
    monkeypatch.delenv("LIMIT", raising=False)
    assert survivors.time_allowed() == limit


def test_the_printed_line_runs_without_us(tmp_path):
    text = template("run", "unset OMP_NUM_THREADS", " > line\necho printed\nbash line")
    programs = {"launch": 'echo "${SLURM_CPUS_PER_TASK-} $OMP_NUM_THREADS ${@: -1}"'}
    run = finished(tmp_path, text, "--dry-run", "my.py", "a 'b' $c", programs=programs, SLURM_CPUS_PER_TASK="3")
    assert (run.status, run.lines) == (0, ["printed", " 3 a 'b' $c"])


def test_the_launcher_gets_the_hard_limit_on_locked_memory_and_the_scripts_input(tmp_path):
    text = template("run", "ulimit -S -l 0", " <<< input")
    soft, hard, given = finished(tmp_path, text, "x", programs={"launch": "ulimit -S -l; ulimit -H -l; cat"}).lines
    assert soft == hard and given == "input"


def test_a_value_of_a_sweep_stays_text():
    assert with_array_value(["by-{}", "x"], ARRAY | {"VALUES": "x a&b\\1"}) == ["by-a&b\\1", "x"]
    assert with_array_value(["{}"], {"VALUES": "x"}) == ["{}"]
    with pytest.raises(JobError, match='there is no value number 1 in "ring": --array=0-0'):
        with_array_value(["{}"], ARRAY | {"VALUES": "ring"})


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("my.py", "inside a SLURM job"),
        ("--stop-before 5 my.py", "expected a time"),
        ("--batch-per-rank 8 my.py", "only to -m hpcdl train"),
        ("--survive --stop-before=1min my.py", "excludes --survive"),
    ],
)
def test_a_wrong_command_line_is_refused(monkeypatch, capsys, words, message):
    monkeypatch.setattr(os, "environ", {} if words == "my.py" else JOB)
    assert main(["start", *words.split()]) == 2 and message in capsys.readouterr().err


HANGS, CRASHES = f"trap '' TERM; exec sleep {2 * HANG_S}", "kill -SEGV $$"
IMPATIENT = """
import runpy
from hpcdl.cli.start import supervisor
supervisor.HUNG_AFTER_S = supervisor.KILL_AFTER_S = 0.5
runpy.run_module("hpcdl", run_name="__main__")"""


def under_open_mpi(folder, *words, then, first=":"):
    """Run one rank under a mock of mpiexec, which then does that."""
    launch = f"""ulimit -c 0; trap '' USR1; {first}; unset ${{!SLURM_*}}; "$@"; {then}"""
    text = template("run")
    if then != CRASHES:
        text = text.replace("-m hpcdl start", f"-c '{IMPATIENT}' start")
    return finished(folder, text, *words, programs={"python": python_with("Open MPI"), "launch": launch})


@pytest.mark.thorough
@pytest.mark.parametrize("then", [HANGS, CRASHES], ids=["hangs", "crashes"])
def test_the_ranks_decide_the_status_whatever_open_mpis_mpiexec_does_after_them(tmp_path, then):
    run = under_open_mpi(tmp_path / "stops", "-c", "exit(75)", then=then, first="kill -USR1 $PPID")
    assert (run.status, run.requeued, run.leftovers) == (75, ["requeue 7"], []), run.log
    run = under_open_mpi(tmp_path / "fails", "-m", "hpcdl", "bench", "--wrong", then=then)
    assert (run.status, run.leftovers) == (2, []) and ("has not exited" in run.log) == (then == HANGS), run.log


@pytest.mark.thorough
def test_the_launcher_is_not_killed_while_the_program_runs(tmp_path):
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
    run = under_open_mpi(tmp_path, "my.py", then="exit")
    assert run.status == 3 and "saved" in run.lines and "has not exited" not in run.log, run.log


@pytest.mark.parametrize(("program", "status"), [("1 / 0", 1), ("exit('why')", 1), ("exit(-2)", 254), ("exit()", 0)])
def test_the_file_has_the_status_of_the_process(tmp_path, program, status):
    file = tmp_path / "it's $HOME"
    code = f"from hpcdl.comm.exit_status import report_exit\nwith report_exit():\n    {program}"
    done = subprocess.run([sys.executable, "-c", code], env=os.environ | {"HPCDL_EXITED": str(file)})
    deadline = time.monotonic() + (HANG_S if status else 0.3)
    while time.monotonic() < deadline and not (file.exists() and file.read_text()):
        time.sleep(0.01)
    assert (done.returncode, file.read_text() if file.exists() else None) == (status, f"{status}\n" if status else None)
