"""A rank that calls spawn: it passes requests to stop on to its workers, and their status on to the job."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from multiprocessing import Pipe, parent_process
from multiprocessing.connection import Connection, wait
from typing import Any

from torch import distributed as dist
from torch.multiprocessing.spawn import ProcessContext, ProcessExitedException

from hpcdl.jobs.job_report import REQUESTS, STOPPED, rank_destination, report_left_waiting
from hpcdl.launch import ending, handlers
from hpcdl.launch.patching import environment_with
from hpcdl.launch.spawn.surplus import Node
from hpcdl.launch.spawn.worker import LEFT_WAITING, Worker
from hpcdl.preemption import is_request_ignored, keep_until_exit, stop_request

SAVE_S = 1e6
"""How long workers may save after a request to stop: in effect until the job's end. A wait cannot be much longer."""

_running: list[Workers] = []


def start_processes(node: Node | None, original: Any, arguments: dict[str, Any]) -> Any:
    """Call torch's start_processes. On a `node` only the first rank does, unless they have a process group."""
    if parent_process():
        return original(**arguments)
    count = arguments.get("nprocs", 1)
    variables: list[dict[str, str]] = [{}] * count
    if node and not dist.is_initialized():
        node.choose_parent()
        variables = node.worker_variables(count)
    workers = Workers(original, arguments, variables)
    _catch_requests()  # not sooner, since forks inherit handlers
    if is_request_ignored():  # it has come before these workers
        workers.pass_on(stop_request())
    if not arguments.get("join", True):
        return workers
    while not workers.join():
        pass
    return None


class Workers(ProcessContext):
    """The processes of one call. Unlike torch's context, it lets all of them save when one has stopped."""

    def __init__(self, original: Any, arguments: dict[str, Any], variables: list[dict[str, str]]) -> None:
        """Start a worker with each of these sets of environment variables, by torch's function."""
        self._connections: list[Connection] = []
        self._pid = os.getpid()
        contexts = [self._start(original, arguments, index, each) for index, each in enumerate(variables)]
        processes = [context.processes[0] for context in contexts]
        error_files = [context.error_files[0] for context in contexts]
        super().__init__(processes, error_files)  # type: ignore[no-untyped-call]
        _running.append(self)

    def pass_on(self, number: int) -> None:
        """Send the workers a signal. One that is still starting gets it when it is ready."""
        for connection in self._connections:
            with suppress(OSError):  # it has ended
                connection.send(number)

    def is_running(self) -> bool:
        """Return whether a worker is alive, and this process is its parent and no fork of that."""
        return os.getpid() == self._pid and any(process.is_alive() for process in self.processes)

    def join(self, timeout: float | None = None, grace_period: float | None = None) -> bool:
        """Wait as torch's context does. If the workers have stopped, raise ProcessExitedException with status 75."""
        if not self.sentinels:
            return True
        for sentinel in wait([*self.sentinels], timeout):
            self.processes[self.sentinels[sentinel]].join()
        if self._is_stopping():
            deadline = time.monotonic() + (SAVE_S if ending.is_stop_requested() else ending.STOPPING_S)
            for process in self.processes:
                process.join(max(0, deadline - time.monotonic()))
            self._keep_cause()
        try:
            return bool(super().join(0, grace_period))
        finally:
            if self in _running and not self.is_running():
                self._finish()

    def _start(self, original: Any, arguments: dict[str, Any], index: int, variables: Mapping[str, str]) -> Any:
        """Start one worker, and return torch's context for it."""
        ours, theirs = Pipe()
        self._connections.append(ours)
        worker = Worker(arguments["fn"], index, variables, theirs, rank_destination())
        with theirs, environment_with(variables):  # a new interpreter imports the script before it calls the worker
            return original(**arguments | {"fn": worker, "nprocs": 1, "join": False})

    def _is_stopping(self) -> bool:
        """Return whether a worker has exited with 75, or has failed after a request to stop."""
        statuses = [process.exitcode for process in self.processes]
        return STOPPED in statuses or (any(statuses) and ending.is_stop_requested())

    def _keep_cause(self) -> None:
        """After a stop, leave torch the worker whose status counts: one that has failed by itself, if there is any."""
        ended = [index for index, process in enumerate(self.processes) if process.exitcode]
        unsaved = [index for index in ended if self.processes[index].exitcode != STOPPED]
        failed = [index for index in unsaved if not self._was_left_waiting(index)]
        if unsaved and not failed and ending.is_stop_requested():
            report_left_waiting()
            message = f"after the request to stop, worker {unsaved[0]} stops too, perhaps unsaved: another has left"
            print(f"hpcdl run: {message}", file=sys.stderr, flush=True)
            self.sentinels.clear()
            self._finish()
            raise ProcessExitedException(message, unsaved[0], self.processes[unsaved[0]].pid, STOPPED)
        cause = (failed or ended)[0]
        self.sentinels = {self.processes[cause].sentinel: cause}

    def _was_left_waiting(self, index: int) -> bool:
        with suppress(EOFError, OSError):
            return self._connections[index].poll() and self._connections[index].recv() == LEFT_WAITING
        return False

    def _finish(self) -> None:
        """Stop passing requests on. If one has killed a worker, let it kill this rank too, as it would have."""
        _running.remove(self)
        for connection in self._connections:
            connection.close()
        if _running:
            return
        statuses = [process.exitcode for process in self.processes]
        for number in _requests_with(_outlive):
            signal.signal(number, signal.SIG_DFL)
            if number == stop_request() and -number in statuses:
                sys.stdout.flush()
                signal.raise_signal(number)


def _catch_requests() -> None:
    """Have this rank outlive the requests for which its program has no handler, so that its workers get them."""
    handlers.listeners.add(_pass_on)
    for number in _requests_with(signal.SIG_DFL):
        if number == signal.SIGUSR1:
            keep_until_exit(number)
        else:
            signal.signal(number, _outlive)


def _requests_with(handler: object) -> list[int]:
    """Return the signals of requests that have this handler, if this thread can change them."""
    is_main = threading.current_thread() is threading.main_thread()
    return [number for number in REQUESTS if is_main and signal.getsignal(number) == handler]


def _outlive(number: int, frame: object) -> None:
    """Die of the signal only if no worker runs."""
    if not any(workers.is_running() for workers in _running):
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)


def _pass_on(number: int) -> None:
    for workers in filter(Workers.is_running, [*_running]):
        workers.pass_on(number)
