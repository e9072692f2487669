"""Collect the lines of the ranks and their reporters, say whether a stop was requested, and signal the ranks."""

from __future__ import annotations

import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from hpcdl.diagnostics.addresses import addresses
from hpcdl.diagnostics.server import LineServer
from hpcdl.jobs.job_report import STOPPED, TIMEOUT_S
from hpcdl.jobs.outcome import Report

HOLD_S = 20.0
"""Without a request to stop, how long a rank's end is kept from mpiexec, which would kill the ranks that still work."""
SENDERS = 64
"""How many reporters are contacted at once."""


class Collector:
    """Builds a `Report` from the lines that arrive."""

    def __init__(self, report: Report, launchers_failure: Callable[[], str] = str) -> None:
        """`launchers_failure` returns the first failure that the launcher has named so far, if any."""
        self.report = report
        self._launchers_failure = launchers_failure
        self._has_failed = self._has_exited_75 = self._has_ignored = False
        self._token = secrets.token_hex(16)  # only the job's processes know it
        self._lock = threading.Lock()
        self._ports: dict[str, tuple[str, int]] = {}
        """For each running rank, where its reporter accepts signals."""
        self._working: set[str] = set()
        """The ranks with a reporter whose program has neither stopped nor ended."""
        self._ended_at: dict[str, float] = {}
        self._rank_of: dict[str, int] = {}
        self._is_closed = False

    def record(self, sender: str, event: str, number: int, address: str = "", text: str = "") -> str:
        """Add an event to the report. Return the answer.

        That is "wait" if the sender is to keep its rank's end from the launcher. To a rank that is stopping, or misses
        another, it is "noted" if the ranks leave on request. To the question "has_ignored", "noted" means yes.
        """
        report = self.report
        sender, _, rank = sender.partition("/")
        if rank:
            self._rank_of[sender] = int(rank)
        if event == "started":
            report.started.add(sender)
            report.size = max(report.size, number)
            self._working.add(sender)
        elif event == "port":
            self._ports[sender] = address, number
        elif event == "listening":
            report.is_listening = True
            report.size = max(report.size, number)
        elif event in ("signalled", "stopping"):
            self._add_signal(number)
            return "noted" if report.signals else "ok"
        elif event == "missing":  # only a reporter can tell os._exit(75) from a death
            return "noted" if report.signals and report.ends and not self._has_failed else "ok"
        elif event == "agreed":
            report.has_agreed = True
        elif event == "ignored":
            self._has_ignored = True
        elif event == "has_ignored":
            return "noted" if self._has_ignored and not report.stopped_senders() else "ok"
        elif event == "left_waiting":
            report.left_waiting.add(sender)
        elif event == "finished":
            report.has_finished = True
        elif event == "stopped":
            self._add_signal(number)
            report.stopped.add(sender)
            self._working.discard(sender)
            return "noted"
        elif event == "failed":
            self._add_failure(f"{f'rank {rank}' if rank else 'a rank'} on {sender.rpartition(':')[0]} {text}")
        elif event == "ended":
            return self._record_end(sender, number)
        return "ok"

    def note_request(self, number: int) -> None:
        """Record a request to stop, before the ranks get it."""
        with self._lock:
            self.report.signals.add(number)

    def is_stopping(self) -> bool:
        """Return whether the ranks have begun to stop on a request, and none has failed."""
        with self._lock:
            return self.report.is_stopping() and not self._has_failed

    def stopped_ranks(self) -> list[bool]:
        """Return for each rank whether it has stopped. The list is empty without a request, or after a failure."""
        with self._lock:
            if self._has_failed or not self.report.signals:
                return []
            stopped = {self._rank_of.get(sender) for sender in self.report.stopped_senders()}
        return [rank in stopped for rank in range(self.report.size)]

    def _add_signal(self, number: int) -> None:
        if number and not (self._has_failed or self._has_exited_75):  # else it may be the launcher's, which aborts
            self.report.signals.add(number)

    def _add_failure(self, failure: str) -> None:
        if not self.report.failure:
            self.report.failure = self._launchers_failure() or failure
            self.report.failed_at = time.monotonic()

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
        server = LineServer(self._token, ["127.0.0.1"] if is_one_node else addresses(), self._answer)
        places = ",".join(f"{address}:{server.port}" for address in server.addresses)
        try:
            yield f"{self._token}@{places}" if places else ""
        finally:
            with self._lock:
                self._is_closed = True
            server.close()

    def _answer(self, words: list[str], address: str) -> str:
        """Record a line. The answer follows that, so the report is whole when the ranks exit."""
        sender, event, number, *text = words
        with self._lock:
            return "ok" if self._is_closed else self.record(sender, event, int(number), address, " ".join(text))
