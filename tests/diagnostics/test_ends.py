"""How jobs end: who ends out of turn takes the others along and is named, and a good end prints nothing."""

from __future__ import annotations

import re
import subprocess
import time
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import pytest
from beside import side_by_side
from idx import write_images
from limits import HANG_S
from pages import ROOT

from hpcdl.testing import run_ranks
from hpcdl.testing.launch import Job
from hpcdl.utils.logs import host

PROGRAM = """
import os, signal, sys, threading, time
import hpcdl, numpy as np
from hpcdl import settings
from hpcdl.preemption import preemption
from mpi4py import MPI
rank, x = MPI.COMM_WORLD.rank, np.ones(10**4)
def begin():
    global plan
    stall_s, settings.STALL_S = settings.STALL_S, 0  # the set-up may take longer
    plan = hpcdl.plan_allreduce(x, algorithm="ring")
    for step in range(3):
        hpcdl.allreduce(x)
        plan()
    MPI.COMM_WORLD.Barrier()
    settings.STALL_S = stall_s
BEGIN
if rank == 1:
    FAULT
while True:
    WAIT
"""
CALL, PLAN, WORK = "hpcdl.allreduce(x)", "plan()", "hpcdl.iallreduce(x).wait()"
MESSAGES = {"HPCDL_SHARED": "0"}
STOPS = {"HPCDL_STALL_SECONDS": "1", "HPCDL_STALL_ABORT": "1"}

ENDED = r"rank 1( \(\S+\))? has ended its program"
MISSED = ENDED + r", and will not enter operation \d+, i?allreduce sum"
NOT_COME = r"the job is ended \(HPCDL_STALL_ABORT=1\):\n  rank 1 \(\S+\) "
FED_UP = "raise ValueError('rank 1 is fed up')"
LAST = r"((?!.*(hpcdl|Traceback)).*\n)*\0?$"  # with a zero prterun ends what it says
RAISED = rf"^rank 1 of 2 on {host()} raised, and ends the job:\nTraceback(.*\n)+ValueError: rank 1 is fed up\n{LAST}"
THREAD = "threading.Thread(target=time.sleep, args=(1e6,), daemon={}).start(); " + FED_UP


class End(NamedTuple):
    """What rank 1 does, what the other one does meanwhile, and what is said."""

    fault: str
    wait: str = CALL
    says: str = ""
    env: dict[str, str] = {}  # noqa: RUF012
    begin: str = "begin()"
    runner: Sequence[str] = ()


ENDS = {
    "exits": End("sys.exit(3)", CALL, MISSED),
    "exits, and a plan waits for it": End("sys.exit(3)", PLAN, MISSED),
    "exits behind a plan that it has closed": End("plan.close(); del plan; sys.exit(3)", PLAN, MISSED, MESSAGES),
    "exits where steps can be preempted": End(
        "sys.exit(3)", "stop()", ENDED, begin="stop = preemption(); stop.__enter__()"
    ),
    "raises while a thread runs and a work is in flight": End(
        "work = hpcdl.iallreduce(x); " + THREAD.format(False), WORK, RAISED
    ),
    "raises before the first collective, and the others are in MPI's own": End(
        FED_UP, "MPI.COMM_WORLD.Barrier()", RAISED, begin="pass"
    ),
    "is interrupted": End("os.kill(os.getpid(), signal.SIGINT); time.sleep(1e6)", CALL, r"\nKeyboardInterrupt\n"),
    "sleeps for ever": End("time.sleep(1e6)", PLAN, NOT_COME + "has not entered it; its last is operation", STOPS),
}
MORE_ENDS = {
    "exits, and a work waits for it": End("sys.exit(3)", WORK, MISSED, MESSAGES),
    "exits, and a large array waits for it": End("sys.exit(3)", "hpcdl.allreduce(np.ones(10**6))", ENDED),
    "exits, and one call too many waits for it": End("sys.exit(3)", CALL, MISSED, MESSAGES),
    "is stopped": End("os.kill(os.getpid(), signal.SIGSTOP)", CALL, NOT_COME + "does not answer: it is stopped", STOPS),
    "raises while a daemon runs": End(THREAD.format(True), PLAN, RAISED),
    "raises in a block that can be preempted": End(f"with preemption(MPI.COMM_SELF): {FED_UP}", CALL, RAISED, MESSAGES),
    "raises under mpi4py's runner": End(FED_UP, CALL, RAISED, runner=("-m", "mpi4py")),
    # The runner aborts the job at once. Whether the other rank still speaks is chance, and a launcher may drop even
    # MPI's own message, so only the end itself is certain.
    "exits under mpi4py's runner": End("sys.exit(3)", CALL, runner=("-m", "mpi4py")),
    "is killed": End("os.kill(os.getpid(), signal.SIGKILL)"),
    "calls os._exit": End("os._exit(4)", WORK, env=MESSAGES),
}


def run(end: End) -> subprocess.CompletedProcess[str]:
    script = PROGRAM.replace("BEGIN", end.begin).replace("FAULT", end.fault).replace("WAIT", end.wait)
    return run_ranks(2, *end.runner, "-c", script, timeout_s=HANG_S, env=end.env)


@pytest.mark.parametrize("ends", [ENDS, MORE_ENDS], ids=["some", "more"])
@pytest.mark.exhaustive
@pytest.mark.real_start
def test_a_rank_that_ends_out_of_turn_ends_the_job_and_is_named(ends: dict[str, End]) -> None:
    found = side_by_side(lambda how: run(ends[how]), ends)
    for how, done in found.items():
        assert done.returncode != 0, how
        assert re.search(ends[how].says, done.stderr), f"{how}:\n{done.stderr}"
        assert len(re.findall(r"^\w+Error: ", done.stderr, re.MULTILINE)) <= 1, f"{how}:\n{done.stderr}"


EXITS_BESIDE_MPI4PY = """
import sys, numpy as np, hpcdl
from hpcdl import settings
from mpi4py import MPI
hpcdl.allreduce(np.ones(3))
settings.STALL_S = 0.5
if hpcdl.rank() < 2:
    sys.exit("no such folder")
MPI.COMM_WORLD.allreduce(1)  # which holds the GIL, so this rank's watchdog cannot speak
"""


@pytest.mark.exhaustive
@pytest.mark.real_start
def test_a_rank_that_exits_while_another_is_in_a_call_of_mpi4pys_says_so(tmp_path: Path) -> None:
    report = r"hpcdl: rank 1 \S+ has ended its program, and has waited 0.5 s in MPI_Finalize for rank 2 .* -m mpi4py"
    with (tmp_path / "errors").open("wb") as errors, Job(3, "-c", EXITS_BESIDE_MPI4PY, stderr=errors) as job:
        until = time.monotonic() + HANG_S
        while not re.search(report, said := (tmp_path / "errors").read_text()):
            assert time.monotonic() < until and job.process.poll() is None, said
            time.sleep(0.05)


ALIKE = """
import time, hpcdl, numpy as np
from mpi4py import MPI
rank, x = hpcdl.rank(), np.ones(3)
hpcdl.allreduce(x)
def wrong():
    hpcdl.allreduce(x, algorithm='rnig')
"""
TOLD = {
    "wrong()": 1,
    "if rank: wrong()\nelse: hpcdl.allreduce(x, algorithm='rnig')": 2,
    "try: wrong()\nexcept ValueError:\n  while rank == 0: time.sleep(1)\n  raise": 1,
    "len(5)": 1,
    "if rank == 2:\n  plan = hpcdl.plan_allreduce(x, MPI.COMM_SELF); plan.close(); plan()": 1,
}
"""What ranks raise, and how often it is told."""


@pytest.mark.thorough
@pytest.mark.real_start
def test_what_ranks_raise_alike_is_told_once() -> None:
    for fault, done in side_by_side(lambda fault: run_ranks(3, "-c", ALIKE + fault, timeout_s=HANG_S), TOLD).items():
        assert done.returncode != 0, fault
        assert done.stderr.count("raised, and ends the job:") == TOLD[fault], f"{fault}:\n{done.stderr}"


GOOD = """
import warnings; warnings.filterwarnings("ignore", "This process .* is multi-threaded")  # of the fork below
import atexit, builtins, os, time, numpy as np, hpcdl
from mpi4py import MPI
# Runs after our own hook; one write, or the ranks' words would mix.
atexit.register(lambda: os.write(1, f"{' '.join(kept.state for kept in builtins.kept)}\\n".encode()))
plan = hpcdl.plan_allreduce(np.ones(100))
plan()
if os.fork() == 0:
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    builtins.kept = ()
    atexit._run_exitfuncs()  # which are the rank's
    os._exit(0)
os.wait()
shared = hpcdl.empty(5000)
in_place = hpcdl.plan_allreduce(shared)
staged = [hpcdl.plan_allreduce(np.ones(n), algorithm="shared") for n in (3, 10**6)]
for each in in_place, *staged:
    each()
if MPI.COMM_WORLD.rank == 0:
    time.sleep(2.2)  # so that the others' watches look who is there
hpcdl.allreduce(np.ones(10**6), algorithm="shared")
hpcdl.allreduce(shared)
own = MPI.COMM_WORLD.Dup()
other = hpcdl.plan_reduce(np.ones(5), own)
hpcdl.iallreduce(np.ones(7), own).wait()
builtins.kept = plan, other, in_place, *staged
"""


@pytest.mark.thorough
@pytest.mark.real_start
def test_a_good_end_prints_nothing_and_a_forked_child_takes_no_leave_for_its_rank() -> None:
    """Plans left open and communicators not freed: the exit hook frees what it can, and MPI says no word."""
    done = run_ranks(3, "-c", GOOD, timeout_s=HANG_S, env={"HPCDL_STALL_SECONDS": str(HANG_S)})
    assert done.returncode == 0, done.stderr
    assert (done.stdout + done.stderr).splitlines() == [" ".join(["closed"] * 5)] * 3


@pytest.mark.thorough
@pytest.mark.parametrize(("nodes", "unfit"), [("2+1", ("halving", "shared")), ("", ("halving",))])
@pytest.mark.real_start
def test_the_first_example_prints_the_right_sum_by_each_algorithm(nodes: str, unfit: tuple[str, ...]) -> None:
    import hpcdl

    done = run_ranks(3, str(ROOT / "examples" / "allreduce.py"), env={"HPCDL_NODES": nodes}, timeout_s=HANG_S)
    assert done.returncode == 0, done.stderr
    found = sorted(line.split() for line in done.stdout.splitlines())
    assert found == [[name, "sum:", "6"] for name in sorted(hpcdl.algorithms()) if name not in unfit]


TRAIN = """
import os, signal, sys, threading, time
from hpcdl.cli.main import main
from hpcdl.train.strategies.sync import SyncStrategy

def step(strategy, batch, step=SyncStrategy.step):
    if strategy.learner.steps == 2 and strategy.comm.rank == 1:
        FAULT
    return step(strategy, batch)

SyncStrategy.step = step
sys.exit(main())
"""
BATCHES = """
import torch, hpcdl, hpcdl.torch
model = hpcdl.torch.DistributedDataParallel(torch.nn.Linear(3, 1))
for step in range(3 + hpcdl.rank()):
    model(torch.ones(2, 3)).sum().backward()
    model.zero_grad()
"""


@pytest.mark.exhaustive
@pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed")
def test_trainings_end_as_other_programs_do(tmp_path: Path) -> None:
    train = ["train", "--data", str(write_images(tmp_path / "data")), "--epochs", "100000"]
    raised = rf"\[rank 1 on {host()}\] ValueError: rank 1 is fed up\n"
    programs: dict[tuple[str, ...], str] = {
        ("-c", TRAIN.replace("FAULT", THREAD.format(False)), *train): raised,
        ("-c", TRAIN.replace("FAULT", "sys.exit(3)"), *train): rf"\[rank 1 on {host()}\] SystemExit: 3\n",
        ("-c", BATCHES): "rank 0" + ENDED.removeprefix("rank 1"),
    }

    def start(words: Sequence[str]) -> subprocess.CompletedProcess[str]:
        return run_ranks(2, *words, timeout_s=HANG_S)

    for words, done in side_by_side(start, programs).items():
        assert done.returncode != 0, words
        assert re.search(programs[words], done.stderr), done.stderr
