"""The ranks' side of a job's report: that they have started, listen for SIGUSR1, got a signal, and how they ended.

If $HPCDL_REPORT is set, the process that the launcher has started becomes a reporter, and runs the rank as its child.
Only a parent learns every exit status: also after os._exit, exec, a crash or SIGKILL. The variable is the address of
hpcdl start, as in TOKEN@IP:PORT,IP:PORT, or the absolute path of a file. `cli/start/report.py` is the other side.
"""

from __future__ import annotations

import ctypes
import os
import resource
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from functools import partial
from typing import NoReturn

from hpcdl.comm.launch import classify, under_launcher

VARIABLE, BELOW_REPORTER = "HPCDL_REPORT", "_HPCDL_REPORT"
STOPPED = 75
"""The status of a program that has saved its state, and is to be continued."""
TIMEOUT_S = 5.0
RETRY_S = 60.0
"""How long a line is repeated, if an earlier one has arrived."""
HOLD_S = 20.0
"""How long a rank's end is kept from the launcher, which would kill the ranks that are still working."""
JOB_CONTROL = {signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU, signal.SIGCONT}
PR_SET_PDEATHSIG = 1

_destination = ""
"""Where the rank itself reports."""
_reached: set[str] = set()
"""The addresses that have answered."""


def become_reporter() -> None:
    """If $HPCDL_REPORT is set, run this command line again as a child, report on it, and exit as it does."""
    destination = os.environ.pop(VARIABLE, "")
    if not destination:
        return
    # The rank must get the chance to handle any signal that reaches both processes.
    awaited = signal.valid_signals() - JOB_CONTROL
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    parent = os.getppid()
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(signal.SIGCHLD))  # only to wake the loop below
    rank = subprocess.Popen(
        [sys.executable, *sys.orig_argv[1:]],
        env={**os.environ, BELOW_REPORTER: destination},
        close_fds=False,  # such as the connection to the launcher
        preexec_fn=partial(_prepare_rank, mask),
    )
    if signal.SIGUSR1 in signal.sigpending():  # it may have come before the rank existed
        os.kill(rank.pid, signal.SIGUSR1)
    with suppress(OSError):  # a rank that is bound to one core counts its node's cores by its parent's
        os.sched_setaffinity(0, os.sched_getaffinity(parent))
    tell = partial(send, destination)
    tell("started", (classify().size or 1) if under_launcher() else 1)

    request = ""
    # SIGCHLD has a higher number than a request to stop, and so comes after one.
    while (arrived := signal.sigwaitinfo(awaited)).si_signo != signal.SIGCHLD or rank.poll() is None:
        if os.getppid() != parent:  # the launcher's daemon is lost, and MPICH's mpiexec would wait for its ranks
            os.kill(rank.pid, signal.SIGKILL)
        # Launchers signal a rank's process group, unless they are in it themselves.
        if arrived.si_pid == parent and _shares_group_with(parent):
            os.kill(rank.pid, arrived.si_signo)
        if arrived.si_signo in (signal.SIGUSR1, signal.SIGTERM):
            request = signal.Signals(arrived.si_signo).name
            tell("signalled", arrived.si_signo)

    status = rank.returncode if rank.returncode >= 0 else 128 - rank.returncode
    if status and os.path.isabs(destination):
        with suppress(OSError), open(destination, "x") as file:  # the first rank's status is the cause of the others'
            print(status, request, file=file)
    deadline, pause_s = time.monotonic() + HOLD_S, 0.02
    while tell("ended", status) == "wait" and time.monotonic() < deadline:
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, 2.0)
    _exit_like(rank.returncode)


def _prepare_rank(mask: set[int | signal.Signals]) -> None:
    """In the new rank: have the kernel hold SIGUSR1 until `listen`, and kill the rank if its reporter is killed."""
    signal.pthread_sigmask(signal.SIG_SETMASK, {*mask, signal.SIGUSR1})
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL))


def _shares_group_with(pid: int) -> bool:
    with suppress(OSError):
        return os.getpgid(pid) == os.getpgrp()
    return False


def _exit_like(returncode: int) -> NoReturn:
    """Exit with the rank's status, or die of its signal, so that the launcher's messages are the rank's."""
    if returncode < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # the rank's core file is the useful one
        with suppress(OSError):  # SIGKILL has no handler
            signal.signal(-returncode, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [-returncode])
        os.kill(os.getpid(), -returncode)
    os._exit(returncode if returncode >= 0 else 128 - returncode)


def send(destination: str, event: str, number: int = 0) -> str:
    """Send one line to hpcdl start, and return its answer: "ok", "wait", or "" if it cannot be reached.

    Each line has a connection of its own, so none must stay open for days, and no node needs a socket for each rank.
    """
    if os.path.isabs(destination):
        return ""
    token, _, places = destination.partition("@")
    line = f"{token} {socket.gethostname()}:{os.getpid()} {event} {number}\n"
    deadline = time.monotonic() + (RETRY_S if _reached else 0)
    while True:
        for place in sorted(places.split(","), key=lambda place: place not in _reached):
            address, _, port = place.rpartition(":")
            try:
                with socket.create_connection((address, int(port)), TIMEOUT_S) as connection:
                    connection.sendall(line.encode())
                    answer = connection.recv(8).decode(errors="replace")
            except OSError as error:
                if isinstance(error, ConnectionRefusedError) and place in _reached:  # hpcdl start has ended
                    return ""
                continue
            if answer in ("ok", "wait"):
                _reached.add(place)
                return answer
        if time.monotonic() >= deadline:
            return ""
        time.sleep(1)


def has_reporter() -> bool:
    """Return whether this process runs below a reporter, and has not yet called `listen`."""
    return BELOW_REPORTER in os.environ


def release_signal() -> None:
    """Let SIGUSR1 through, which a reporter has blocked. One that has arrived in the meantime is handled now."""
    if has_reporter():
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])


def listen(*, reports: bool) -> None:
    """Receive SIGUSR1 from now on. Call it with a handler installed, once all ranks have started; a few report it."""
    global _destination
    if has_reporter():
        release_signal()
        _destination = os.environ.pop(BELOW_REPORTER)  # programs that this one starts are no ranks
        if reports:
            send(_destination, "listening")


def is_listening() -> bool:
    """Return whether this process is a rank of a job, and has called `listen`."""
    return bool(_destination)


def report_stopping(number: int) -> None:
    """Report that the ranks have agreed to stop because of this signal, which may have reached only one of them."""
    if _destination:
        send(_destination, "stopping", number)
