"""torch.multiprocessing.spawn and start_processes under hpcdl run: the ranks of a node run the workers.

launch/node.py describes the roles of the ranks, and decision 18 the reasons.
"""

from __future__ import annotations

import os
import pickle
import shutil
import signal
import sys
import tempfile
import threading
import time
import warnings
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import torch
from torch import distributed as dist
from torch.multiprocessing.spawn import ProcessContext

from hpcdl.comm.job_report import STOPPED
from hpcdl.launch import children
from hpcdl.launch.ending import STOPPING_S, is_stop_requested
from hpcdl.launch.node import DONE, JOB, LEFT, SKIP, STOP, Copy, Parent
from hpcdl.launch.spawn import pickling as carry
from hpcdl.launch.spawn.reset_state import ModuleState
from hpcdl.launch.spawn.worker import Worker, process_state_kept

TERMINATE_S = 10
"""How long a terminated worker may take to unwind before the job is aborted."""


class Spawner:
    """Replaces start_processes on one rank."""

    def __init__(self, node: Parent | Copy) -> None:
        self.node = node
        self._parent_calls: deque[str] = deque()
        """On a resumed copy: JOB or SKIP for each of the parent's spawn calls that this rank has not reached yet."""
        self._items: list[Any] = []
        self._module_state = ModuleState()
        if isinstance(node, Copy):
            node.run_worker = self._run_job

    def __call__(self, original: Any, arguments: dict[str, Any]) -> Any:
        """Handle a call of start_processes: the parent leads it, and a copy runs the parent's workers.

        Calls from a child, a worker or a rank with a process group start ordinary processes, by `original`.
        """
        node = self.node
        count = arguments.get("nprocs", 1)
        if self._parent_calls and not children.in_child():
            return self._skip_call(original, arguments)
        busy = Worker.current is not None or (isinstance(node, Parent) and node.spawning)
        if children.in_child() or busy or dist.is_initialized():  # helpers of a rank or of a worker
            return original(**arguments)
        if not node.connected:
            raise OSError(
                "the ranks of this node cannot reach each other over a Unix socket, so they cannot run the workers of "
                "spawn: start them in one container, or start the program with python"
            )
        if node.resumed and count != node.size:
            raise ValueError(
                f"the program spawns {count} processes after its {node.size} ranks on this node have communicated: "
                f"pass nprocs={node.size} to run them on the ranks, or hpcdl run --spawn each to start them on each"
            )
        self._items = [arguments["fn"], *arguments.get("args", ())]
        if isinstance(node, Parent):
            return self._spawn_as_parent(node, original, arguments)
        self._parent_calls.extend(node.wait())
        if self._parent_calls:
            return self._skip_call(original, arguments)
        with children.starting_helpers():  # the parent has made no such call, so it is local to this rank
            return original(**arguments)

    def _skip_call(self, original: Any, arguments: dict[str, Any]) -> Any:
        """On a copy, return from a call whose workers have run. If the ranks did not run them, start them here."""
        if self._parent_calls.popleft() == SKIP:
            return original(**arguments)
        return None if arguments.get("join", True) else _process_context([], [])

    def _run_job(self, job: carry.Job) -> None:
        """On a copy, run one worker in the parent's environment, and report its exit code to the parent."""
        node = self.node
        assert isinstance(node, Copy)
        worker = Worker(node)
        node.stop_worker = worker.stop
        worker.stopping = node.stopping
        with process_state_kept():
            carry.adopt_parent_state(job, node.environment)
            worker.run(job, self._items, lambda status: node.send(DONE, status), self._module_state)

    def _spawn_as_parent(self, node: Parent, original: Any, arguments: dict[str, Any]) -> Any:
        """Run the call's workers on the node's ranks, or as ordinary processes if the ranks cannot run them."""
        count = arguments.get("nprocs", 1)
        method = arguments.get("start_method", "spawn")
        torch.multiprocessing.get_context(method)  # raises for an unknown one
        on_ranks = count == node.size and method != "fork"
        node.spawning, team = True, None
        try:
            local_positions = carry.local_code_positions(self._items) if on_ranks else ()
            if local_positions and node.has_spawned:  # the copies must advance to this very call
                node.resume(communicating=False)
            if not node.wait_for_copies():
                node.resume(communicating=False)
            elif on_ranks:
                team = Team(node, self._items, local_positions, arguments.get("daemon", False), self._module_state)
            else:
                node.has_spawned = True
                for link in node.links:
                    link.send(SKIP)
                reason = "start_method is fork" if count == node.size else f"this node has {node.size} ranks"
                print(
                    f"hpcdl: the program spawns {count} processes, but {reason}: the node's first rank starts them as "
                    "ordinary processes, whose collectives are torch's own",
                    file=sys.stderr,
                )
        finally:
            node.spawning = team is not None
        if team is None:
            return original(**arguments)
        if local_positions:
            names = ", ".join(map(carry.position_name, local_positions))
            warnings.warn(
                f"spawn cannot pickle the lambda or local code in {names}: each rank uses its own", stacklevel=2
            )
        return team.run() if arguments.get("join", True) else team.start()


class Process:
    """A worker on a rank, with the interface of multiprocessing.Process that ProcessContext and its users need."""

    def __init__(self, team: Team, index: int, pid: int, stop: Callable[[], None]) -> None:
        self.pid, self.name, self.daemon = pid, f"SpawnProcess-{index + 1}", team.daemon
        self.exitcode: int | None = None
        self.sentinel, self._sentinel_writer = os.pipe()
        weakref.finalize(self, os.close, self.sentinel).atexit = False
        self.team, self.index, self.stop, self._ended = team, index, stop, threading.Event()

    def end(self, status: int) -> None:
        """Record the exit code."""
        self.exitcode = status
        os.write(self._sentinel_writer, b".")  # closing is not enough, since forked children may hold it too
        os.close(self._sentinel_writer)
        self._ended.set()

    def is_alive(self) -> bool:
        """Return whether the worker is running."""
        return self.exitcode is None

    def join(self, timeout: float | None = None) -> None:
        """Wait for the worker to end."""
        self._ended.wait(timeout)

    def terminate(self) -> None:
        """Interrupt the worker, without waiting for it."""
        threading.Thread(target=self.team.terminate, args=(self,), daemon=True).start()

    kill = terminate

    def close(self) -> None:
        """Do nothing: the rank stays."""


class Team:
    """The workers of one call, as the parent sees them. The first runs in the parent's own process."""

    def __init__(
        self,
        node: Parent,
        items: Sequence[Any],
        local_positions: tuple[int, ...],
        daemon: bool,
        module_state: ModuleState,
    ) -> None:
        """Pickle one job per rank, and send each copy its job. `items` are [fn, *args]."""
        self.node, self.items, self.daemon, self._module_state = node, items, daemon, module_state
        self._worker, self._lock, self._threaded = Worker(node), threading.Lock(), False
        folder = tempfile.mkdtemp(prefix="hpcdl-spawn-")
        weakref.finalize(self, shutil.rmtree, folder, ignore_errors=True)
        self.error_files = [os.path.join(folder, str(index)) for index in range(node.size)]
        # CUDA cannot open a process's own IPC handles, so the first worker gets the parent's objects themselves.
        uses_cuda = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
        first_local_positions = tuple(range(len(items))) if uses_cuda else local_positions
        changes = module_state.changes(carry.modules_of(items[0]))
        self._job, *jobs = [
            carry.pack(
                items,
                local_positions if index else first_local_positions,
                file,
                node.environment,
                changes if index else {},
            )
            for index, file in enumerate(self.error_files)
        ]
        stops = [self._worker.stop, *(lambda link=link: link.send(STOP) for link in node.links)]
        self.processes = [Process(self, index, node.pids[index], stop) for index, stop in enumerate(stops)]
        node.gate.clear()
        node.departed = set()
        node.has_spawned, node.worker_done, node.join_workers = True, self._on_worker_done, self._join_at_exit
        for link, job in zip(node.links, jobs, strict=True):
            link.send(JOB, job)

    def run(self) -> None:
        """Run the first worker on this thread and join all. Raise what torch raises for a failed one."""
        context = _process_context(self.processes, self.error_files)
        errors = []

        def join() -> None:
            try:
                while not context.join():
                    pass
            except Exception as error:
                errors.append(error)

        joiner = threading.Thread(target=join, name="hpcdl spawn", daemon=True)
        joiner.start()
        with process_state_kept(), _reraising_interrupt():
            self._run_first_worker()
        joiner.join()
        if errors:
            raise errors[0]

    def start(self) -> Any:
        """Run the first worker on a new thread, and return the ProcessContext."""
        self._threaded = True
        self._module_state.count_call(self._job.modules)
        threading.Thread(target=self._run_first_worker, name="hpcdl worker", daemon=True).start()
        return _process_context(self.processes, self.error_files)

    def terminate(self, process: Process) -> None:
        """Interrupt a worker until it ends; abort the job if it does not."""
        if any(peer.exitcode == STOPPED for peer in self.processes):  # it may be writing the checkpoint
            process.join(STOPPING_S)
            if process.is_alive() and is_stop_requested():
                process.join()
        deadline = time.monotonic() + TERMINATE_S
        while process.is_alive() and time.monotonic() < deadline:
            process.stop()
            process.join(TERMINATE_S / 4)
            if process.index == 0 and self._threaded and process.is_alive():  # a sleeping thread unwinds when it wakes
                self._worker.abandon()
                self._on_worker_done(0, -signal.SIGTERM.value)
        if process.is_alive():
            self.node.ending.abort(
                f"{self._failure_report()}hpcdl run: worker {process.index} of spawn is blocked and cannot be "
                "terminated without its rank, so the job ends"
            )

    def _run_first_worker(self) -> None:
        # While the parent runs too, a change cannot be attributed to the worker, so none is undone.
        module_state = None if self._threaded else self._module_state
        self._worker.run(self._job, self.items, lambda status: self._on_worker_done(0, status), module_state)

    def _on_worker_done(self, index: int, status: int) -> None:
        """Record a worker's exit code, once, and tell all copies that it has ended."""
        with self._lock:
            if self.processes[index].is_alive():
                if sum(process.is_alive() for process in self.processes) == 1:
                    self.node.spawning = False
                self.node.departed.add(self.node.ranks[index])
                for link in self.node.links:
                    link.send(LEFT, self.node.ranks[index])
                self.processes[index].end(status)

    def _failure_report(self) -> str:
        """Return the exit code and traceback of each failed worker, in torch's format."""
        text = ""
        for process, name in zip(self.processes, self.error_files, strict=True):
            if process.exitcode:
                text += f"-- Process {process.index} terminated with exit code {process.exitcode}\n"
                with suppress(OSError), open(name, "rb") as file:
                    text += pickle.load(file)
        return text

    def _join_at_exit(self) -> None:
        """Like multiprocessing, terminate daemons and wait for the others; but not for the peers of a failed one."""
        while alive := [process for process in self.processes if process.is_alive()]:
            if self.daemon or any(process.exitcode for process in self.processes):
                self.terminate(alive[0])
            alive[0].join(0.1)


@contextmanager
def _reraising_interrupt() -> Iterator[None]:
    """Raise KeyboardInterrupt after the block if Ctrl-C arrived in it: the first worker swallows the parent's."""
    received: list[int] = []

    def interrupt(signum: int, frame: Any) -> None:
        received.append(signum)
        raise KeyboardInterrupt

    on_main_thread = threading.current_thread() is threading.main_thread()
    if on_main_thread and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, interrupt)
    yield
    if received:
        raise KeyboardInterrupt


def _process_context(processes: Sequence[Process], error_files: Sequence[str]) -> Any:
    return ProcessContext(processes, error_files)  # type: ignore[no-untyped-call]
