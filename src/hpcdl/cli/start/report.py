"""Collect the ranks' report, which their reporters (`comm/reporter.py`) send over TCP, a line at a time."""

from __future__ import annotations

import secrets
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from hpcdl.cli.start.outcome import Report
from hpcdl.comm.reporter import STOPPED
from hpcdl.diagnostics.addresses import addresses

CONNECTIONS, SILENT_S = 16, 2.0
"""How many connections an address serves at once, and how long each may take to send its line."""
SPREAD_S = 1.0
"""How long a signal from SLURM may take to reach all ranks that it is going to reach."""


class Collector:
    """Builds a `Report` from the lines that arrive."""

    def __init__(self, report: Report) -> None:
        self.report = report
        self.has_failed = self.has_stopped = False
        """Whether some rank has ended with an error, or with status 75."""
        self._token = secrets.token_hex(16)  # only the job's processes know it
        self._lock = threading.Lock()
        self._signalled: set[str] = set()
        self._signalled_at = 0.0
        self._is_stopping = self._is_closed = False

    def record(self, sender: str, event: str, number: int) -> str:
        """Add an event to the report. Return "wait" if the sender is to keep its rank's end from the launcher."""
        report, is_ending = self.report, self.has_failed or self.has_stopped
        if event == "started":
            report.started.add(sender)
            report.size = max(report.size, number)
        elif event == "listening":
            report.is_listening = True
        elif event == "signalled" and not is_ending:
            report.signals.add(number)
            self._signalled.add(sender)
            self._signalled_at = time.monotonic()
        elif event == "stopping" and not is_ending:
            report.signals.add(number)
            self._is_stopping = True
        elif event == "ended":
            report.started.add(sender)
            report.ends[sender] = number
            self.has_stopped |= number == STOPPED
            self.has_failed |= number not in (0, STOPPED)
            if not self.has_failed and len(report.ends) < len(report.started):
                return "wait"
        return "ok"

    def has_signal_missed_ranks(self) -> bool:
        """Return True once for each signal that has reached only some ranks, unless they stop anyway.

        SLURM signals the job's steps, and Open MPI's ranks on the first node are in none.
        """
        with self._lock:
            if not (self._signalled and self.report.is_listening and time.monotonic() > self._signalled_at + SPREAD_S):
                return False
            missed = self.report.started - self._signalled
            self._signalled.clear()
            return bool(missed) and not (self._is_stopping or self.has_stopped or self.has_failed)

    @contextmanager
    def serving(self, *, is_one_node: bool) -> Iterator[str]:
        """Accept lines during the block. Yield the value of HPCDL_REPORT, which is empty if no port can be opened."""
        with ExitStack() as stack:
            places = []
            for address in ["127.0.0.1"] if is_one_node else addresses():
                with suppress(OSError):
                    family = socket.AF_INET6 if ":" in address else socket.AF_INET
                    server = stack.enter_context(socket.create_server((address, 0), family=family, backlog=1 << 16))
                    stack.callback(self._close, server)
                    places.append(f"{address}:{server.getsockname()[1]}")
                    for _ in range(CONNECTIONS):
                        threading.Thread(target=self._serve, args=[server], daemon=True).start()
            yield f"{self._token}@{','.join(places)}" if places else ""

    def _close(self, server: socket.socket) -> None:
        with self._lock:
            self._is_closed = True
        with suppress(OSError):
            server.shutdown(socket.SHUT_RDWR)  # ends the waits in accept

    def _serve(self, server: socket.socket) -> None:
        """Record a line from each connection. The answer follows that, so the report is whole when the ranks exit."""
        while not self._is_closed:
            with suppress(OSError, ValueError), server.accept()[0] as connection:
                connection.settimeout(SILENT_S)
                line = connection.recv(512).decode("ascii")
                token, sender, event, number = line.split()
                if secrets.compare_digest(token, self._token) and line.endswith("\n"):
                    with self._lock:
                        answer = "ok" if self._is_closed else self.record(sender, event, int(number))
                    connection.sendall(answer.encode())
