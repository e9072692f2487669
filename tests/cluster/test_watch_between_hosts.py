"""The watch between hosts: nothing is shared there, and sockets find their way."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

import pytest
from beside import side_by_side
from limits import HANG_S

from cluster.hosts import NAMES, Hosts, missing
from hpcdl.testing.launch import environment, is_open_mpi

MPIEXEC = Path(sys.executable).with_name("mpiexec")
pytestmark = [
    pytest.mark.thorough,
    pytest.mark.skipif(bool(missing()), reason=missing()),
    pytest.mark.skipif(not MPIEXEC.exists(), reason="no mpiexec of MPICH or Open MPI beside this python"),
]

PROGRAM = """
import os, signal, sys, time
import numpy as np, hpcdl
from hpcdl import settings
from hpcdl.diagnostics.watch import Watch
from mpi4py import MPI
Watch._say = staticmethod(lambda text, say=Watch._say: (say(text), open(sys.argv[1], "w").close()))
rank, x = MPI.COMM_WORLD.rank, np.ones(1000)
stall_s, settings.STALL_S = settings.STALL_S, 0  # the set-up may take longer
hpcdl.allreduce(x)
plan = hpcdl.plan_allreduce(x, algorithm="ring")
plan()
MPI.COMM_WORLD.Barrier()
settings.STALL_S = stall_s
if rank == 3:
    FAULT
CALL
"""
CALL, PLAN = "hpcdl.allreduce(x)", "plan()"
ABORT = {"HPCDL_STALL_SECONDS": "1", "HPCDL_STALL_ABORT": "1"}
LATE = "while not os.path.exists(sys.argv[1]): time.sleep(0.05)"  # until a rank has reported it
FAULTS = {
    LATE: (
        PLAN,
        {"HPCDL_STALL_SECONDS": "1"},
        rf"\n  rank 3 \({NAMES}2\) has not entered it; its last is oper",
    ),
    "sys.exit(3)": (CALL, {}, rf"hpcdl: rank 3 \({NAMES}2\) has ended its program, and will not enter operation"),
    "sys.exit(4)": (PLAN, {}, rf"hpcdl: rank 3 \({NAMES}2\) has ended its program, and will not enter operation"),
    "os.kill(os.getpid(), signal.SIGSTOP)": (CALL, ABORT, rf"\n  rank 3 \({NAMES}2\) does not answer: it is stopped"),
}


CUT_OFF = """
import os, subprocess, time
import numpy as np, hpcdl
from hpcdl import settings
stall_s, settings.STALL_S = settings.STALL_S, 0
hpcdl.allreduce(np.ones(3))
settings.STALL_S = stall_s
time.sleep(1.5)
if hpcdl.rank() == 0:
    subprocess.run("ip link set eth0 down".split())
if hpcdl.rank() < 2:
    time.sleep(1000)
time.sleep(0.5)
os.write(2, b"waits\\n")
hpcdl.allreduce(np.ones(3))
"""


@pytest.mark.skipif(is_open_mpi(), reason="Open MPI's launcher ends the job when it misses a daemon")
@pytest.mark.exhaustive
def test_the_stall_report_names_a_first_host_that_is_down() -> None:
    """It prints how late the report is, which the manual bounds by 10 s."""
    with Hosts(3) as hosts:
        line = hosts.mpiexec("mpich", MPIEXEC.parent, 2, [sys.executable, "-c", CUT_OFF], {"HPCDL_STALL_SECONDS": "4"})
        line = hosts.command(3, shlex.split(line[-1]))  # the launcher is to stay connected
        job = subprocess.Popen(line, stderr=subprocess.PIPE, text=True, env=environment())
        assert job.stderr.readline() == "waits\n"
        began, report = time.monotonic(), ""
        while "of the others" not in report and (more := job.stderr.readline()):
            report += more
        print(f"the report came {time.monotonic() - began - 4:.1f} s after the limit")
    job.communicate()
    assert report.count("hpcdl: after 4 s") == 1 and "of the others 4 wait in it" in report, report
    assert re.search(rf"rank\S* [01].* \({NAMES}1\) (does not answer|cannot be reached)", report), report


@pytest.mark.exhaustive
def test_a_rank_of_another_host_is_missed_by_its_hosts_name_and_a_trace_of_two_hosts_is_one_file(
    tmp_path: Path,
) -> None:
    trace = tmp_path / "trace.json"
    cases = FAULTS | {"pass": (CALL, {"HPCDL_TRACE": str(trace)}, "^$")}

    def run(fault: str) -> subprocess.CompletedProcess[str]:
        call, env, _ = cases[fault]
        words = [sys.executable, "-c", PROGRAM.replace("FAULT", fault).replace("CALL", call)]
        words.append(str(tmp_path / f"reported-{[*cases].index(fault)}"))
        mpi = "openmpi" if is_open_mpi() else "mpich"
        line = hosts.mpiexec(mpi, MPIEXEC.parent, 2, words, {"OMP_NUM_THREADS": "1", **env})
        return subprocess.run(line, capture_output=True, text=True, timeout=HANG_S, env=environment())

    with Hosts(2) as hosts:
        for fault, done in side_by_side(run, cases).items():
            assert (done.returncode == 0) == (fault in (LATE, "pass")), (fault, done.stderr)
            assert re.search(cases[fault][2], done.stderr), (fault, done.stderr)
    found = json.loads(trace.read_text())
    names = {event["args"]["name"] for event in found if event["name"] == "process_name"}
    assert names == {f"rank {rank} on {NAMES}{1 + rank // 2}" for rank in range(4)}
    assert len([event for event in found if event["name"] == "allreduce"]) == 4 * 3
