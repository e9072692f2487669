"""Start the ranks through mpiexec, as --nproc-per-node and -np ask. Nothing here initialises MPI."""

from __future__ import annotations

import ctypes
import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import NoReturn

from hpcdl.ranks.launch import under_launcher
from hpcdl.run.ending import STOPPED
from hpcdl.run.logs import new_run_folder
from hpcdl.run.options import HOSTS, MOST_RANKS, Options, UsageError, escape
from hpcdl.run.script import missing

ENDING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
PR_SET_PDEATHSIG = 1


def is_rank() -> bool:
    """Return whether a launcher has started this process, even if HPCDL_DETECT is off."""
    return under_launcher({name: value for name, value in os.environ.items() if name != "HPCDL_DETECT"})


def launch_if_asked(options: Options) -> None:
    """Return only if this process is to run the program itself. Raise UsageError if the ranks cannot be started."""
    python = [_interpreter(options), *options.python[1:], "-m", "hpcdl.run"]
    asked = options.per_node or options.total or options.max_restarts or options.mpi_args
    if options.attempt is not None or is_rank() or not asked:
        if options.python:
            _become([*python, *options.words()])
        return
    if (options.nodes and options.nodes != range(1, 2)) or options.node_rank:
        raise UsageError(
            f"--nnodes and --node-rank cannot start ranks on other nodes; use one command for all: {HOSTS}"
        )
    count = options.per_node or options.total or 1
    if options.total not in (None, count):
        raise UsageError(f"-np {options.total} contradicts --nproc-per-node {count} on one node")
    if count > (options.slots or MOST_RANKS):
        raise UsageError(f"at most {options.slots or MOST_RANKS} ranks can be started on this machine, got {count}")
    if problem := missing(options):
        raise UsageError(problem)
    start = [*mpiexec(count), *options.mpi_args, "-n", str(count), *python]
    if folder := new_run_folder(options):
        options.flags.append(f"--log-run-folder={folder}")
    for attempt in range(options.max_restarts + 1):
        command = [*start, f"--attempt={attempt}", *escape(options.words())]
        if options.verbose:
            print(shlex.join(command), file=sys.stderr, flush=True)
        status, interrupted = _supervise(command)
        if status in (0, STOPPED) or interrupted or attempt == options.max_restarts:
            sys.exit(status)
        restart = f"restart {attempt + 1} of {options.max_restarts}"
        print(f"hpcdl run: the ranks ended with status {status}; {restart}", file=sys.stderr, flush=True)


def mpiexec(count: int) -> list[str]:
    """Return the launcher with the options for `count` ranks here: $MPIEXEC, the one beside python, or on PATH."""
    if words := shlex.split(os.environ.get("MPIEXEC", "")):
        if not shutil.which(words[0]):
            raise UsageError(f"MPIEXEC names {words[0]}, which was not found")
        return words
    found = shutil.which("mpiexec", path=str(Path(sys.executable).parent)) or shutil.which("mpiexec")
    if not found:
        raise UsageError("no mpiexec was found beside python or on PATH: name it in the variable MPIEXEC")
    version = subprocess.run([found, "--version"], capture_output=True, text=True, stdin=subprocess.DEVNULL).stdout
    if "Open MPI" in version or "OpenRTE" in version:
        # torchrun and horovodrun run as root, start more ranks than cores, and bind no rank to a single core.
        return [found, "--allow-run-as-root", "--oversubscribe", "--bind-to", "none"]
    # In a SLURM allocation Hydra would deal the ranks out to all nodes.
    return [found, "-ppn", str(count)] if "HYDRA" in version or "Intel" in version else [found]


def _interpreter(options: Options) -> str:
    name = options.python[0] if options.python else ""
    if name and not shutil.which(name):
        raise UsageError(f"the interpreter {name} was not found")
    return name or sys.executable


def _become(command: list[str]) -> NoReturn:
    sys.stdout.flush()
    os.execvp(command[0], command)


def _supervise(command: list[str]) -> tuple[int, bool]:
    """Run mpiexec and forward signals to it. Return its status as a shell would, and whether it was told to end."""
    received: list[int] = []
    # In a session of its own, or it would get the terminal's Ctrl-C twice and kill the ranks at once.
    process = subprocess.Popen(command, start_new_session=True, preexec_fn=_end_with_parent)

    def forward(number: int, _: object) -> None:
        if number in ENDING:
            received.append(number)
        # Hydra dies of SIGHUP and SIGQUIT without telling the ranks.
        process.send_signal(signal.SIGTERM if number in (signal.SIGHUP, signal.SIGQUIT) else number)

    for number in (*ENDING, signal.SIGUSR1, signal.SIGUSR2):
        if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
            signal.signal(number, forward)
    status = process.wait()
    if received and status in (0, received[0]):  # for ranks that the signal has killed, Hydra reports 0 or its number
        status = -received[0]
    return (128 - status if status < 0 else status), bool(received)


def _end_with_parent() -> None:
    """Have Linux send SIGTERM to mpiexec if this process is killed."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(signal.SIGTERM))
