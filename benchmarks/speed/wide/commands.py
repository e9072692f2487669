"""Whole commands on two ranks, beside what a user would run instead. Their programs are in programs/."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Any, NamedTuple

PROGRAMS = Path(__file__).resolve().with_name("programs")
LIMIT_S = 120
TORCHRUN = "torchrun --standalone --nproc-per-node 2"
TRAIN = "mpiexec -n 2 hpcdl train task.py --batch-size 128 --epochs 100 --kind {} --max-steps {}"
LOOP = TORCHRUN + " ddp_loop.py {} {}"
PLUGIN = "TESTS={} pytest -q -p no:cacheprovider sums_by_plugin.py"
PLAIN_PYTEST = "TESTS={} mpiexec -n 2 pytest -q -p no:hpcdl -p no:cacheprovider sums_by_mpiexec.py"


class Command(NamedTuple):
    """A shell command. The time of its `start_up`, a shorter run, is subtracted."""

    line: str
    start_up: str = ""


class Case(NamedTuple):
    """hpcdl's command and the peer's."""

    name: str
    peer: str
    ours: Command
    theirs: Command


def _steps(kind: str) -> Case:
    ours, theirs = (Command(line.format(kind, 1501), line.format(kind, 1)) for line in (TRAIN, LOOP))
    return Case(f"hpcdl train, 1,500 more steps, {kind}", "a DDP loop", ours, theirs)


def _whole(name: str, peer: str, ours: str, theirs: str) -> Case:
    return Case(name, peer, Command(ours), Command(theirs))


CASES = [
    _whole("import hpcdl", "NumPy", "python -c 'import hpcdl'", "python -c 'import numpy'"),
    _whole("import hpcdl.torch", "torch", "python -c 'import hpcdl.torch'", "python -c 'import torch'"),
    _whole("a first allreduce", "mpi4py", "mpiexec -n 2 python sum_by_hpcdl.py", "mpiexec -n 2 python sum_by_mpi.py"),
    _whole("hpcdl run", "torchrun", "hpcdl run --nproc-per-node 2 sum_by_torch.py", f"{TORCHRUN} sum_by_torch.py"),
    _whole("mpiexec hpcdl run", "torchrun", "mpiexec -n 2 hpcdl run sum_by_torch.py", f"{TORCHRUN} sum_by_torch.py"),
    _whole("hpcdl train, one step", "a DDP loop", TRAIN.format("tensors", 1), LOOP.format("tensors", 1)),
    _steps("tensors"),
    _steps("dataset"),
    _whole("pytest, one test", "mpiexec pytest", PLUGIN.format(1), PLAIN_PYTEST.format(1)),
    _whole("pytest, 200 tests", "mpiexec pytest", PLUGIN.format(200), PLAIN_PYTEST.format(200)),
]


def seconds_of(line: str, folder: str, environment: Mapping[str, str]) -> float:
    """Run a shell command, and return its time. Raise RuntimeError if it fails."""
    words = ["timeout", "-k", "5", str(LIMIT_S), "sh", "-c", line]
    began = perf_counter()
    done = subprocess.run(words, cwd=folder, env=environment, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"{line} ended with status {done.returncode}:\n{done.stdout}{done.stderr}")
    return perf_counter() - began


def cells(cases: Sequence[Case], rounds: int, environment: Mapping[str, str]) -> Iterator[dict[str, Any]]:
    """Run all the cases' commands in turn, `rounds` times, and yield each case's medians."""
    times: dict[str, list[float]] = {line: [] for case in cases for line in (*case.ours, *case.theirs) if line}
    with tempfile.TemporaryDirectory() as folder:
        shutil.copytree(PROGRAMS, folder, dirs_exist_ok=True)
        for _ in range(rounds):
            for line, seconds in times.items():
                seconds.append(seconds_of(line, folder, environment))
                print(f"{seconds[-1]:6.2f} s  {line}", flush=True)

    def net_s(command: Command) -> float:
        return median(times[command.line]) - (median(times[command.start_up]) if command.start_up else 0)

    for name, peer, ours, theirs in cases:
        yield {
            "group": "commands",
            "name": name,
            "peer": peer,
            "input": "",
            "our_s": net_s(ours),
            "peer_s": net_s(theirs),
        }
