"""Collect the lines that the ranks and their reporters send over TCP, and send signals to the ranks through those."""

from __future__ import annotations

import secrets
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

from hpcdl.cli.start.outcome import Report
from hpcdl.comm.job_report import STOPPED, TIMEOUT_S
from hpcdl.diagnostics.addresses import addresses

CONNECTIONS, SILENT_S = 16, 2.0
"""How many connections an address serves at once, and how long each may take to send its line."""
HOLD_S = 20.0
"""Without a request to stop, how long a rank's end is kept from mpiexec, which would kill the ranks that still work."""
SENDERS = 64
"""How many reporters are contacted at once."""


class Collector:
    """Builds a `Report` from the lines that arrive."""

    def __init__(self, report: Report) -> None:
        self.report = report
        self._has_failed = self._has_exited_75 = False
        self._token = secrets.token_hex(16)  # only the job's processes know it
        self._lock = threading.Lock()
        self._ports: dict[str, tuple[str, int]] = {}
        """For each running rank, where its reporter accepts signals."""
        self._working: set[str] = set()
        """The ranks with a reporter whose program has neither stopped nor ended."""
        self._ended_at: dict[str, float] = {}
        self._is_closed = False

    def record(self, sender: str, event: str, number: int, address: str = "") -> str:
        """Add an event to the report. Return "wait" if the sender is to keep its rank's end from the launcher."""
        report = self.report
        if event == "started":
            report.started.add(sender)
            report.size = max(report.size, number)
            self._working.add(sender)
        elif event == "port":
            self._ports[sender] = address, number
        elif event == "listening":
            report.is_listening = True
        elif event in ("signalled", "stopping"):
            self._add_signal(number)
        elif event == "stopped":
            self._add_signal(number)
            report.stopped.add(sender)
            self._working.discard(sender)
            return "noted"
        elif event == "ended":
            return self._record_end(sender, number)
        return "ok"

    def _add_signal(self, number: int) -> None:
        if number and not (self._has_failed or self._has_exited_75):  # else it may be the launcher's, which aborts
            self.report.signals.add(number)

    def _record_end(self, sender: str, status: int) -> str:
        self.report.started.add(sender)
        self.report.ends[sender] = status
        self._working.discard(sender)
        self._ports.pop(sender, None)
        self._has_exited_75 |= status == STOPPED
        self._has_failed |= status not in (0, STOPPED)
        held_s = time.monotonic() - self._ended_at.setdefault(sender, time.monotonic())
        may_wait = self.report.signals or held_s < HOLD_S
        return "wait" if may_wait and self._working and not self._has_failed else "ok"

    def is_over(self) -> bool:
        """Return whether the ranks have failed or stopped, and none can still be saving: mpiexec should exit now."""
        report = self.report
        if self._has_failed:
            return True
        if self._has_exited_75:
            return not (report.signals and self._working)
        return bool(report.stopped and report.started) and len(report.ends) == len(report.started)

    def signal_ranks(self, number: int, substitute: int) -> bool:
        """Have the reporters send their ranks a signal, or the substitute where a rank has no handler for it.

        Return False if there are no reporters, or some cannot be reached.
        """
        with self._lock:
            ports = [*self._ports.values()]
            if len(ports) + len(self.report.ends) < max(1, self.report.size):
                return False
            self._add_signal(number)

        def send(port: tuple[str, int]) -> bool:
            with suppress(OSError), socket.create_connection(port, TIMEOUT_S) as connection:
                connection.sendall(f"{self._token} {number:d} {substitute:d}\n".encode())
                return True
            return port not in [*self._ports.values()]  # its rank has just ended

        with ThreadPoolExecutor(SENDERS) as pool:
            return all([*pool.map(send, ports)])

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
                    address = connection.getpeername()[0]
                    with self._lock:
                        answer = "ok" if self._is_closed else self.record(sender, event, int(number), address)
                    connection.sendall(answer.encode())
