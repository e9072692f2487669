"""Run a launcher as a child process: pass signals on, end it if it hangs, and return the ranks' status."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from types import FrameType

from hpcdl.cli.start import job
from hpcdl.cli.start.site import JobError

SIGNALS = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
TICK_S = 0.2
KILL_AFTER_S = 3.0
"""Between SIGTERM and SIGKILL for a hung launcher."""
HUNG_AFTER_S = 30.0
"""How long Open MPI's mpiexec may outlive a rank that has failed."""


def scratch_file(suffix: str) -> Path:
    """Return the path of a file by which ranks report to this process. All nodes see the working directory."""
    return Path.cwd() / f".hpcdl-{os.environ['SLURM_JOB_ID']}-{os.getpid()}.{suffix}"


def remove(file: Path) -> bool:
    """Remove a file, and return whether that was possible."""
    try:
        file.unlink()
    except OSError:
        return False
    return True


def lasted(condition: Callable[[], bool], seconds: float) -> Callable[[], bool]:
    """Return a function to poll, which returns True once `seconds` have passed since it first saw `condition` hold."""
    since = None

    def has_lasted() -> bool:
        """Return whether `seconds` have passed since the condition was first seen, even if it no longer holds."""
        nonlocal since
        if since is None and condition():
            since = time.monotonic()
        return since is not None and time.monotonic() - since >= seconds

    return has_lasted


class Supervisor:
    """Catches this process's signals from its creation on, and passes them to the launcher that it runs."""

    def __init__(self) -> None:
        """Install handlers that queue signals for the launcher. Ignored signals stay ignored, except SIGUSR1."""
        self.stop_requests: list[Callable[[], bool]] = []
        """Polled while the launcher runs. Each time that one returns True, the ranks get SIGUSR1."""
        self.stop_requested_after_s: float | None = None
        """How long the launcher had run when it first got SIGUSR1."""
        self.is_cancelled = False
        """Whether SIGTERM, SIGINT or SIGHUP has arrived."""
        self._pending: list[int] = []
        for number in SIGNALS:
            if signal.getsignal(number) != signal.SIG_IGN or number == signal.SIGUSR1:  # as under nohup
                signal.signal(number, self._on_signal)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        """Queue a signal for the launcher. Any but SIGUSR1 and SIGUSR2 also marks the job as cancelled."""
        self._pending.append(number)
        self.is_cancelled |= number not in (signal.SIGUSR1, signal.SIGUSR2)

    def run(self, command: list[str], variables: Mapping[str, str], is_hung: Callable[[], bool] = lambda: False) -> int:
        """Run the launcher, and return its status as a shell would. It is ended once `is_hung` is true.

        While it runs, forward this process's signals to it, and send SIGUSR1 (save and stop) whenever a function in
        `stop_requests` returns True. If the job has already been cancelled, start nothing.
        """
        if self.is_cancelled:
            return 128 + signal.SIGTERM
        try:
            process = subprocess.Popen(command, env=variables, close_fds=False)
        except OSError as error:
            raise JobError(f"{command[0]} cannot be started: {error.strerror}") from None
        started = time.monotonic()
        while not _has_ended(process, TICK_S):
            requests = [is_requested() for is_requested in self.stop_requests]
            if any(requests):
                self._pending.append(signal.SIGUSR1)
            self._forward_signals(process, time.monotonic() - started)
            if is_hung():
                process.terminate()
                if not _has_ended(process, KILL_AFTER_S):
                    process.kill()
                    process.wait()
        self._forward_signals(process, time.monotonic() - started)  # a late request still counts
        return process.returncode if process.returncode >= 0 else 128 - process.returncode

    def _forward_signals(self, process: subprocess.Popen[bytes], running_s: float) -> None:
        """Send the queued signals to the launcher, unless it has received them directly.

        At the first SIGUSR1, record `running_s`, the time for which the launcher has run.
        """
        while self._pending:
            number = self._pending.pop(0)
            if number == signal.SIGUSR1 and self.stop_requested_after_s is None:
                self.stop_requested_after_s = running_s
            # SLURM and a terminal signal the launcher themselves, and a second signal would make it kill the ranks.
            has_arrived = (number == signal.SIGTERM and job.is_ending()) or (number == signal.SIGINT and os.isatty(0))
            if not has_arrived:
                process.send_signal(number)

    def run_open_mpi(self, command: list[str], variables: Mapping[str, str]) -> int:
        """Run Open MPI's mpiexec, and return the ranks' exit status.

        After a rank has failed, mpiexec may crash or deadlock. So failing ranks also write their status to a file, and
        an mpiexec that outlives that by HUNG_AFTER_S is killed.
        """
        exited = scratch_file("exited")

        def reported() -> list[str]:
            """Return the exit statuses that failed ranks have written to the file so far."""
            with suppress(OSError):
                return exited.read_text().split()
            return []

        is_overdue = lasted(lambda: bool(reported()), HUNG_AFTER_S)

        def is_hung() -> bool:
            """Return whether mpiexec has outlived a failed rank for too long, and warn if so."""
            if not is_overdue():
                return False
            job.warn(f"mpiexec has not exited {HUNG_AFTER_S:g} s after a rank ended with an error status: killing it")
            return True

        remove(exited)
        status = self.run(command, {**variables, "HPCDL_EXITED": str(exited)}, is_hung)
        deadline = time.monotonic() + 2  # the file is written just after a rank ends
        while status and not reported() and time.monotonic() < deadline:
            time.sleep(0.05)
        # If mpiexec crashed or had to be killed, its status says nothing: use that of the first rank that failed.
        if reported() and (status > 128 or is_overdue()):
            status = int(reported()[0])
        remove(exited)
        return status


def _has_ended(process: subprocess.Popen[bytes], timeout_s: float) -> bool:
    """Wait up to `timeout_s` for the process, and return whether it has exited."""
    with suppress(subprocess.TimeoutExpired):
        process.wait(timeout_s)
    return process.returncode is not None
