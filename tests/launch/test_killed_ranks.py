"""hpcdl run names a rank that a signal has killed, as torchrun does."""

import re
import shutil
import subprocess
import sys

import pytest
from limits import HANG_S

from hpcdl.testing import run_ranks
from hpcdl.testing.launch import environment

pytestmark = pytest.mark.real_start

PROGRAM = """
import ctypes, os, resource, signal, time
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
def die():
    {}
if os.environ["RANK"] == "1":
    die()
time.sleep(9999)
"""
DEATHS = {"SIGKILL": "signal.raise_signal(9)", "SIGSEGV": "ctypes.string_at(0)", "SIGABRT": "os.abort()"}


@pytest.mark.thorough
@pytest.mark.parametrize("launcher", ["hpcdl", "mpiexec"])
@pytest.mark.parametrize("name", DEATHS)
def test_only_the_killed_rank_is_named_with_its_signal(name, launcher):
    words = "-c", PROGRAM.format(DEATHS[name])
    if launcher == "mpiexec":
        run = run_ranks(2, "-m", "hpcdl", "run", *words, timeout_s=HANG_S)
    else:
        command = [sys.executable, "-m", "hpcdl.run", "--nproc-per-node", "2", *words]
        run = subprocess.run(command, env=environment({}), input="", capture_output=True, text=True, timeout=HANG_S)
    assert run.returncode and re.findall(r"hpcdl: rank (\d) on \S+ was killed by (\w+)", run.stderr) == [("1", name)]
    assert ("out-of-memory killer" in run.stderr, "line 5 in die" in run.stderr) == (
        name == "SIGKILL",
        name != "SIGKILL",
    )


@pytest.mark.thorough
def test_a_rank_is_not_named_for_a_signal_to_its_whole_group_as_a_launcher_sends_it():
    program = "import os; assert os.getpgrp() == os.getppid(); print('ending', flush=True); os.killpg(0, 15)"
    run = run_ranks(1, "-m", "hpcdl.run", "-c", program, timeout_s=HANG_S)
    assert run.returncode and "ending" in run.stdout and "was killed by" not in run.stderr, run.stderr


@pytest.mark.thorough
@pytest.mark.skipif(not shutil.which("gdb"), reason="there is no gdb")
def test_a_debugger_under_mpiexec_stops_in_the_rank():
    become = "import os, sys; os.execvp('gdb', sys.argv[1:])"
    gdb = "gdb", "-nx", "-batch", "-readnever", "-ex", "run", "-ex", "backtrace", "--args", sys.executable
    words = "-m", "hpcdl.run", "-c", "import ctypes; ctypes.string_at(0)"
    run = run_ranks(1, "-c", become, *gdb, *words, timeout_s=HANG_S)
    assert re.search(r"(?m)^#\d.* ffi_call", run.stdout), run.stdout + run.stderr


@pytest.mark.thorough
def test_under_its_reporter_a_rank_still_reports_an_exception_with_its_number_and_host():
    run = run_ranks(2, "-m", "hpcdl.run", "-c", PROGRAM.format("raise ValueError('enough')"), timeout_s=HANG_S)
    assert re.search(r"rank 1 of 2 on \S+ raised, and ends the job:\nTraceback", run.stderr), run.stderr
