"""What a rank tells its job: that it listens for SIGUSR1, that it is stopping, and that it has stopped or failed.

$HPCDL_REPORT is the address of hpcdl start, as in TOKEN@IP:PORT,IP:PORT, or the absolute path of a folder, with a slash
at its end. `jobs/report.py` is the other side. Under mpiexec each rank also has a `jobs/reporter.py`.
"""

from __future__ import annotations

import os
import re
import signal
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path

from hpcdl.comm.launch import classify

VARIABLE, RANK_VARIABLE = "HPCDL_REPORT", "_HPCDL_REPORT"
"""The destination, as the job sets it and as a rank keeps it until it listens."""
STOPPED = 75
"""The status of a program that has saved its state, and is to be continued."""
REQUESTS = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM)
"""The signals by which SLURM or a user can ask a program to stop."""
TIMEOUT_S = 5.0
RETRY_S = 60.0
"""How long a line is repeated, if an earlier one has arrived."""
OLD_JOB_FILE = re.compile(r"HPCDL_(STOPPED|EXITED)=.*|HPCDL_REPORT=.*/\.hpcdl-\d+/?")
"""The variables by which job files up to 0.8.0 name a file for the ranks' report. The ranks write no such file."""

_destination = ""
"""Where this rank reports, once it listens."""
_rank: int | None = None
local_addresses: dict[str, str] = {}
"""For each address of hpcdl start that has answered, this node's end of the connection."""


def send(
    destination: str, event: str, number: int = 0, text: str = "", *, pid: int | None = None, rank: int | None = None
) -> str:
    """Send one line about the rank with this process ID, by default this process, to hpcdl start.

    Return the answer: "ok", "wait", "noted", or "" if it cannot be reached. Each line has a connection of its own, so
    none must stay open for days, and no node needs a socket for each rank.
    """
    if not destination or os.path.isabs(destination):
        return ""
    token, _, places = destination.partition("@")
    sender = f"{socket.gethostname()}:{pid or os.getpid()}{'' if rank is None else f'/{rank}'}"
    line = f"{token} {sender} {event} {number} {text}\n"
    deadline = time.monotonic() + (RETRY_S if local_addresses else 0)
    while True:
        for place in sorted(places.split(","), key=lambda place: place not in local_addresses):
            address, _, port = place.rpartition(":")
            try:
                with socket.create_connection((address, int(port)), TIMEOUT_S) as connection:
                    local_address = connection.getsockname()[0]
                    connection.sendall(line.encode("ascii", "backslashreplace"))
                    answer = connection.recv(8).decode(errors="replace")
            except OSError as error:
                if isinstance(error, ConnectionRefusedError) and place in local_addresses:  # hpcdl start has ended
                    return ""
                continue
            if answer in ("ok", "wait", "noted"):
                local_addresses[place] = local_address
                return answer
        if time.monotonic() >= deadline:
            return ""
        time.sleep(1)


def refuse_old_job_file() -> None:
    """Exit with status 2 if the job's script would wait for a report in vain, and so fail only at its time limit."""
    for name, value in os.environ.items():
        if OLD_JOB_FILE.fullmatch(f"{name}={value}"):
            problem = f"this job file is from an earlier release (it sets {name}), and would miss the ranks' stop"
            remedy = "copy it again from jobs/, or write a new one by hpcdl job"
            print(f"hpcdl: {problem}: {remedy}", file=sys.stderr, flush=True)
            sys.exit(2)


def is_starting_in_job() -> bool:
    """Return whether this process is a rank of a job, and has not yet called `listen`."""
    return RANK_VARIABLE in os.environ


def release_signal() -> None:
    """Let SIGUSR1 through, which is blocked while a job's rank starts. One that has arrived is handled now."""
    if is_starting_in_job():
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])


def listen(*, reports: bool, rank: int | None = None, size: int = 0) -> None:
    """Receive SIGUSR1 from now on. Call it with a handler installed, once all ranks have started; a few report it.

    `rank` and `size` are for the job's log.
    """
    global _destination, _rank
    if is_starting_in_job():
        release_signal()
        _destination = os.environ.pop(RANK_VARIABLE)  # programs that this one starts are no ranks
        _rank = rank
        if reports:
            _send_event("listening", size)


def rank_destination() -> str:
    """Return where this rank reports; empty if it is no rank of a job, or has not yet called `listen`."""
    return _destination


def report_stopping(number: int) -> bool:
    """Report that this rank is about to stop. Return whether hpcdl start answers that the job was asked to.

    `number` is a signal that the ranks know of, which may have reached only one of them, or 0.
    """
    if number:
        _leave_note("requested")
    return _send_event("stopping", number) == "noted"


def report_agreed() -> None:
    """Report that all ranks have begun to stop, at one step."""
    _leave_note("agreed")
    _send_event("agreed")


def report_ignored() -> None:
    """Report that this rank's program has ignored a request to stop, and has then exited with 0."""
    _leave_note("ignored")
    _send_event("ignored")


def has_peer_ignored() -> bool:
    """Return whether a rank has called `report_ignored`, and no rank has stopped."""
    if _destination.endswith("/"):
        return os.path.exists(f"{_destination}ignored") and not os.path.exists(f"{_destination}stopped")
    return _send_event("has_ignored") == "noted"


def report_terminated() -> None:
    """Tell container.sbatch that this rank's program has exited with 0 after SIGTERM. hpcdl start knows by itself."""
    _leave_note("requested")
    _leave_note("maybe-stopped")


def report_left_waiting() -> None:
    """Report that this rank stops only because another has left, and not by its program's exit with 75."""
    _leave_note("unconfirmed")
    _send_event("left_waiting")


def report_finished() -> None:
    """Report that this rank's program ignores SIGTERM, so that its exit with 0 is no answer to that signal."""
    _send_event("finished")


def report_missing() -> bool:
    """Report that a rank has ended without notice. Return whether hpcdl start answers that it has only stopped."""
    return _send_event("missing") == "noted"


def report_stopped(number: int) -> bool:
    """Report that this rank's program has exited with status 75, after this signal if it knows of one.

    Return whether the job has taken note. The rank should then exit with 0: at any other status a launcher kills the
    remaining ranks, which may still be saving.
    """
    if not _destination.endswith("/"):
        return _send_event("stopped", number) == "noted"
    if number in REQUESTS:
        _leave_note("requested")
    return _leave_note("stopped")


def report_failure(status: int) -> None:
    """Report that this rank ends with this status, and the type of the exception that it is handling, if any.

    The exception's text is left out, since it may quote the program's arguments.
    """
    destination = _destination or os.environ.get(RANK_VARIABLE, "")  # a command such as hpcdl bench never listens
    if status == STOPPED:
        return
    error = sys.exception() or getattr(sys, "last_exc", None)
    has_raised = error is not None and not isinstance(error, SystemExit)
    text = f"raised {type(error).__name__}" if has_raised else f"exited with status {status}"
    send(destination, "failed", status, text, rank=classify().rank if _rank is None else _rank)


def _send_event(event: str, number: int = 0) -> str:
    return send(_destination, event, number, rank=_rank)


def _leave_note(name: str) -> bool:
    """Create an empty file in the job's folder of notes, if it has one. Return whether the note is there."""
    if _destination.endswith("/"):
        with suppress(OSError):
            Path(_destination, name).touch()
            return True
    return False
