"""Run a launcher as a child process: pass signals on, end it if it hangs, and return its status."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from types import FrameType

from hpcdl.jobs import job
from hpcdl.jobs.reporter import has_signal
from hpcdl.jobs.site import JobError

SIGNALS = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
TICK_S = 0.2
KILL_AFTER_S = 3.0
"""Between SIGTERM and SIGKILL for a hung launcher."""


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
        self.stop_requests: dict[str, Callable[[], bool]] = {}
        """By reason. They are polled while the launcher runs, and each time that one is true the ranks get SIGUSR1."""
        self.on_sigterm: Callable[[], None] = self.terminate
        """Is called when this process, or a launcher that blocks SIGTERM, has received that signal."""
        self.deliver: Callable[[int], bool] = lambda number: False
        """Is called with each SIGUSR1 or SIGUSR2 for the ranks. If it returns False, the launcher gets the signal."""
        self.on_tick: Callable[[], None] = lambda: None
        """Is called regularly while the launcher runs."""
        self.is_backstop: Callable[[], bool] = lambda: False
        """Whether a SIGUSR1 that has just arrived is not to count as a request."""
        self.reasons: set[str] = set()
        """Those of the requests to stop so far."""
        self.is_cancelled = False
        """Whether the job is being ended for good, as SIGTERM, SIGINT or SIGHUP suggest."""
        self._pending: list[int] = []
        self._launcher: subprocess.Popen[bytes] | None = None
        self._blocks_sigterm = False
        self._owed_request = ""
        """The reason for a request that the ranks are not yet ready for."""
        for number in SIGNALS:
            if signal.getsignal(number) != signal.SIG_IGN or number == signal.SIGUSR1:  # as under nohup
                signal.signal(number, self._on_signal)

    @property
    def is_asked(self) -> bool:
        """Whether there has been a request to stop."""
        return bool(self.reasons)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        """Queue a signal for the launcher. Any but SIGUSR1 and SIGUSR2 also marks the job as cancelled."""
        self._pending.append(number)
        self.is_cancelled |= number not in (signal.SIGUSR1, signal.SIGUSR2)

    def run(
        self,
        command: list[str],
        variables: Mapping[str, str],
        is_hung: Callable[[], bool] = lambda: False,
        is_ready: Callable[[], bool] = lambda: True,
        *,
        blocks_sigterm: bool = False,
    ) -> int:
        """Run the launcher, and return its status as a shell would. It is ended once `is_hung` is true.

        While it runs, forward this process's signals to it. A request to stop, by SIGUSR1 or from `stop_requests`,
        becomes SIGUSR1 as soon as `is_ready` is true. If the job has already been cancelled, start nothing.

        `blocks_sigterm` says that the launcher is started with that signal blocked.
        """
        if self.is_cancelled:
            return 128 + signal.SIGTERM
        try:
            process = self._launcher = subprocess.Popen(command, env=variables, close_fds=False)
        except OSError as error:
            raise JobError(f"{command[0]} cannot be started: {error.strerror}") from None
        self._blocks_sigterm = blocks_sigterm
        while not _has_ended(process, TICK_S):
            for reason, is_requested in self.stop_requests.items():
                if is_requested():
                    self.request_stop(reason)
            if blocks_sigterm and has_signal(process.pid, "ShdPnd", signal.SIGTERM):
                blocks_sigterm = False  # it stays pending
                self._pending.append(signal.SIGTERM)
            self._forward_signals(process)
            if self._owed_request and is_ready():
                job.note(f"asking the ranks to save and stop, by SIGUSR1, since {self._owed_request}")
                self._owed_request = ""
                self._request(process, signal.SIGUSR1)
            self.on_tick()
            if is_hung():
                self.terminate()
                if not _has_ended(process, KILL_AFTER_S):
                    process.kill()
                    process.wait()
        self._forward_signals(process)  # a late request still counts
        return process.returncode if process.returncode >= 0 else 128 - process.returncode

    def request_stop(self, reason: str) -> None:
        """Send the ranks SIGUSR1, as soon as they are ready for it."""
        self.reasons.add(reason)
        self._owed_request = reason

    def terminate(self) -> None:
        """Tell the launcher to end the ranks."""
        if self._launcher:
            self._launcher.send_signal(signal.SIGHUP if self._blocks_sigterm else signal.SIGTERM)

    def _request(self, process: subprocess.Popen[bytes], number: int) -> None:
        if not self.deliver(number):
            process.send_signal(number)

    def _forward_signals(self, process: subprocess.Popen[bytes]) -> None:
        """Act on the queued signals: SIGTERM goes to `on_sigterm`, requests to the ranks, others to the launcher."""
        while self._pending:
            number = self._pending.pop(0)
            if number == signal.SIGUSR1:
                if not self.is_backstop():
                    self.request_stop("the job script has got that signal")
            elif number == signal.SIGUSR2:
                job.note("passing SIGUSR2 on to the ranks")
                self._request(process, number)
            elif number == signal.SIGTERM:
                self.on_sigterm()
            elif not (number == signal.SIGINT and os.isatty(0)):  # a second Ctrl-C would make it kill the ranks
                process.send_signal(number)


def _has_ended(process: subprocess.Popen[bytes], timeout_s: float) -> bool:
    """Wait up to `timeout_s` for the process, and return whether it has exited."""
    with suppress(subprocess.TimeoutExpired):
        process.wait(timeout_s)
    return process.returncode is not None
