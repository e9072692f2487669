"""Find mpiexec, run it or MPI's daemon as a child process, and pass signals on."""

from __future__ import annotations

import ctypes
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from hpcdl.comm.launch import HYDRA, INTEL, OPEN_MPI
from hpcdl.launch.options import UsageError

TERMINATING_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
PR_SET_PDEATHSIG = 1

signalled: dict[int, float] = {}
"""When each signal was last passed on."""
_supervised: list[subprocess.Popen[bytes]] = []
"""The mpiexec of each attempt."""


def mpiexec() -> tuple[list[str], str]:
    """Return the mpiexec command with default options, and its vendor: $MPIEXEC, the one beside python, or on PATH."""
    if configured := shlex.split(os.environ.get("MPIEXEC", "")):
        if not (executable := shutil.which(configured[0])):
            raise UsageError(f"MPIEXEC names {configured[0]}, which was not found")
    elif not (executable := shutil.which("mpiexec", path=str(Path(sys.executable).parent)) or shutil.which("mpiexec")):
        raise UsageError("no mpiexec was found beside python or on PATH: name it in the variable MPIEXEC")
    version = subprocess.run([executable, "--version"], capture_output=True, text=True, stdin=subprocess.DEVNULL).stdout
    if "Open MPI" in version or "OpenRTE" in version:
        # torchrun and horovodrun run as root, and bind no rank to a single core.
        return configured or [executable, "--allow-run-as-root", "--bind-to", "none"], OPEN_MPI
    vendor = INTEL if "Intel" in version else HYDRA if "HYDRA" in version else ""
    return configured or [executable], vendor


def start(command: list[str], **options: Any) -> subprocess.Popen[bytes]:
    """Start a child that ends with this process."""
    # In a session of its own, or it would get the terminal's Ctrl-C twice and kill the ranks at once.
    return subprocess.Popen(command, start_new_session=True, preexec_fn=_end_with_parent, **options)


def stop(process: subprocess.Popen[bytes], patience_s: float) -> None:
    """End a child of `start` with its process group, unless it exits within that time."""
    for seconds, signum in (patience_s, signal.SIGTERM), (10.0, signal.SIGKILL):
        try:
            process.wait(seconds)
            return
        except subprocess.TimeoutExpired:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signum)


def handle_signals(handler: Callable[[int, object], None]) -> None:
    """Call the handler for the signals that a launcher passes on."""
    for signum in (*TERMINATING_SIGNALS, signal.SIGUSR1, signal.SIGUSR2):
        if signal.getsignal(signum) != signal.SIG_IGN:  # as under nohup
            signal.signal(signum, handler)


def supervise(command: list[str]) -> tuple[int, bool]:
    """Run mpiexec and forward signals to it. Return its status as a shell would, and whether it was told to end."""
    received: list[int] = []
    process = start(command)
    _supervised.append(process)

    def forward(signum: int, _: object) -> None:
        signalled[signum] = time.monotonic()
        if signum in TERMINATING_SIGNALS:
            received.append(signum)
        # Hydra dies of SIGHUP and SIGQUIT without telling the ranks.
        process.send_signal(signal.SIGTERM if signum in (signal.SIGHUP, signal.SIGQUIT) else signum)

    handle_signals(forward)
    status = process.wait()
    if received and status in (0, received[0]):  # for ranks that the signal has killed, Hydra reports 0 or its number
        status = -received[0]
    return (128 - status if status < 0 else status), bool(received)


def kill_mpiexec() -> None:
    """Kill the mpiexec that `supervise` is waiting for, if any."""
    for process in _supervised:
        process.kill()


def _end_with_parent() -> None:
    """Have Linux send SIGTERM to the child if this process is killed."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(signal.SIGTERM))
