"""One worker of torch.multiprocessing.spawn, run inside a rank instead of a new process."""

from __future__ import annotations

import builtins
import ctypes
import gc
import os
import pickle
import random
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from os import _exit
from types import FrameType
from typing import Any

import numpy as np
import torch
from torch import distributed as dist
from torch.distributed import distributed_c10d as c10d

from hpcdl.comm.job_report import STOPPED
from hpcdl.diagnostics import job_abort
from hpcdl.launch import children
from hpcdl.launch.node import ABSENT_S, SAMPLE_S, Copy, Parent
from hpcdl.launch.private import default_group_getter, process_groups, set_default_group_getter, set_group_count
from hpcdl.launch.spawn import pickling as carry
from hpcdl.launch.spawn.reset_state import ModuleState
from hpcdl.launch.spawn.worker_exit import DepartureMonitor

STOP_SIGNAL = signal.SIGRTMIN + 5 if hasattr(signal, "SIGRTMIN") else signal.SIGVTALRM
"""The signal that interrupts a worker on the main thread."""

GROUPS_PER_CALL = 100_000
THREADS_S = 60.0
"""How long a worker that has returned waits for its threads: one may be waiting for the process to exit."""


class Terminated(BaseException):
    """Unwinds a worker where its process would be killed or call os._exit."""

    def __init__(self, status: int = -signal.SIGTERM) -> None:
        self.status = status


class Worker:
    """Runs `fn(index, *args)`, and reports the exit code that its process would have."""

    current: Worker | None = None
    """The worker that this rank is running."""

    def __init__(self, node: Parent | Copy) -> None:
        self.node = node
        self.stopping = False
        self._thread: threading.Thread | None = None
        self._has_passed_gate = self._interrupted = False
        self._ended = threading.Event()

    def run(
        self,
        job: carry.Job,
        local_items: Sequence[object],
        report: Callable[[int], None],
        module_state: ModuleState | None,
    ) -> None:
        """Run the job on this thread, call `report` with the exit code, and clean up as the exit of a process would."""
        discard_group()
        queues_and_pipes: list[Any] = []
        status, excepthook = -signal.SIGTERM.value, sys.excepthook
        if threading.current_thread() is threading.main_thread():
            signal.signal(STOP_SIGNAL, self._on_signal)

        def exit_worker(status: int) -> Any:
            """Replace os._exit: on the worker's thread, end only the worker."""
            if os.getpid() == self.node.pid and threading.current_thread() is self._thread:
                raise Terminated(status)
            _exit(status)

        Worker.current, os._exit = self, exit_worker
        threading.Thread(target=self._watch_peers, name="hpcdl peers", daemon=True).start()
        isolation = module_state.isolate_worker(job) if module_state else nullcontext()
        with isolation, suppress(Terminated), children.starting_helpers():
            try:
                self._thread = threading.current_thread()
                if not self.stopping:
                    status = self._call_function(job, local_items, queues_and_pipes)
            finally:
                self._thread = None
        self._ended.set()
        os._exit, sys.excepthook = _exit, excepthook  # init_process_group wraps the hook
        carry.close_channels(queues_and_pipes)
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):
                stream.flush()
        with _group_lock:
            is_current = Worker.current is self  # a terminated thread may wake up long after its call
            if is_current:
                Worker.current = None
                _hide_default_group()
            report(status)
            # Workers that wait for this one in gloo or NCCL only notice a closed group.
            if is_current and (status or self._interrupted):
                discard_group(abort=True)

    def _call_function(self, job: carry.Job, local_items: Sequence[object], queues_and_pipes: list[Any]) -> int:
        """Call the job's function, and return the exit code as torch would.

        `local_items` is this rank's own [fn, *args], which supplies those that cannot be sent. `queues_and_pipes` is
        filled for the caller to close.
        """
        try:
            (fn, *args), queues_and_pipes[:] = carry.unpack(job, local_items)
            threads_before = threading.enumerate()
            fn(self.node.index, *args)
            if threading.current_thread() is threading.main_thread():  # else the parent may have started them
                _join_threads(threads_before)
        except Terminated as stop:
            return int(stop.status)
        except KeyboardInterrupt:  # no failure, as in torch: the others may be saving their state
            self._interrupted = True
        except SystemExit as stop:
            if os.getpid() != self.node.pid:
                raise
            if stop.code is None or isinstance(stop.code, int):
                return (stop.code or 0) % 256
            print(stop.code, file=sys.stderr)
            return 1
        except BaseException as error:
            if self.node.ending.stops_too(error):
                return STOPPED
            text = traceback.format_exc()
            try:
                with open(job.error_file, "wb") as file:  # where torch's ProcessContext looks
                    pickle.dump(text, file)
            except OSError:  # a full disk: without the file, torch reports the exit code
                with suppress(OSError):
                    os.unlink(job.error_file)
                job_abort.report(text)
            return 1
        return 0

    def _watch_peers(self) -> None:
        """Until the worker ends, abort its operations that wait for a worker that has ended."""
        monitor = DepartureMonitor()
        while not self._ended.wait(SAMPLE_S):
            if self.node.departed and Worker.current is self:
                monitor.check({*self.node.departed})

    def stop(self) -> None:
        """Interrupt the worker, from any thread."""
        self.stopping = True
        thread = self._thread
        if thread is None or thread.ident is None:
            return
        if thread is threading.main_thread():
            signal.pthread_kill(thread.ident, STOP_SIGNAL)
        else:
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident), ctypes.py_object(Terminated))
        with _group_lock:
            if self._thread:  # DistributedDataParallel waits in C++, where only a failed collective wakes it
                _abort_groups()

    def abandon(self) -> None:
        """Free the rank for the next call, although the worker's thread has not ended yet."""
        with _group_lock:
            if Worker.current is self:
                Worker.current = None
                _hide_default_group()
                discard_group(abort=True)

    def _on_signal(self, signum: int, frame: FrameType | None) -> None:
        if self._thread and self.stopping:
            raise Terminated

    def wait_for_peers(self) -> None:
        """Wait for all workers before their first rendezvous, in which torch cannot be interrupted if one fails."""
        if self._has_passed_gate:
            return
        self._has_passed_gate = True
        self.node.reach_gate()
        while not self.node.gate.wait(0.1):
            if self.node.departed and not self.node.gate.wait(ABSENT_S):
                raise RuntimeError(
                    "init_process_group waits for all spawned workers, but one has ended without calling it"
                )
        # A store can outlive its worker. Keys are prefixed by the group's number, so new numbers avoid the old keys.
        set_group_count((self.node.gate_openings - 1) * GROUPS_PER_CALL)
        if self.node.world_comm:  # else a fast node could find the store of the previous spawn call
            request = self.node.world_comm.Ibarrier()
            while not request.Test():
                time.sleep(0.001)


def _join_threads(existing: Sequence[threading.Thread]) -> None:
    """Wait for the threads that a worker has started, as its process would: one may be writing a checkpoint."""
    deadline = time.monotonic() + THREADS_S
    for thread in threading.enumerate():
        target = getattr(thread, "_target", None) or type(thread)
        module = str(getattr(target, "__module__", ""))
        is_pool_thread = module.startswith("concurrent.futures")  # those end only at exit
        if thread not in existing and not thread.daemon and not is_pool_thread:
            thread.join(max(0.0, deadline - time.monotonic()))


# A worker's process group ends with its process. Here it is hidden instead, and destroyed when the next one is made:
# a program that goes on using it after the spawn call, which python would not allow, gets it back.
_hidden_group: list[Any] = []
_group_lock = threading.RLock()


def _hide_default_group() -> None:
    """Make torch.distributed appear uninitialised, but keep the worker's group in case the program uses it."""
    if dist.is_initialized():
        _hidden_group[:], c10d.GroupMember.WORLD = [c10d.GroupMember.WORLD], None
        set_default_group_getter(_default_group)


_get_default_group = default_group_getter()


def _default_group() -> Any:
    """Return the default group, which may be one that a worker has left."""
    if _hidden_group and not dist.is_initialized():
        c10d.GroupMember.WORLD = _hidden_group.pop()
    return _get_default_group()


def _abort_groups() -> None:
    for group in process_groups():
        if group.name() == "hpcdl":
            group.abort()


def discard_group(*, abort: bool = False) -> None:
    """Destroy the process group that a worker has left, if any; with `abort`, without finishing its collectives."""
    with _group_lock:
        if _hidden_group:
            c10d.GroupMember.WORLD = _hidden_group.pop()
            if abort:
                _abort_groups()
            dist.destroy_process_group()
            gc.collect()  # a DDP module in a cycle would keep the store's port open


@contextmanager
def process_state_kept() -> Iterator[None]:
    """Undo what workers commonly change in their process, since the parent shares it with the first of them."""
    with ExitStack() as undo:
        undo.callback(carry.set_environment, dict(os.environ))
        undo.callback(os.chdir, os.getcwd())
        undo.callback(random.setstate, random.getstate())
        undo.callback(np.random.set_state, np.random.get_state())
        undo.callback(torch.set_rng_state, torch.get_rng_state())
        undo.callback(torch.set_grad_enabled, torch.is_grad_enabled())
        undo.callback(torch.set_default_dtype, torch.get_default_dtype())
        undo.callback(torch.set_num_threads, torch.get_num_threads())
        for owner, name in ((sys, "stdout"), (sys, "stderr"), (sys, "argv"), (builtins, "print")):
            undo.callback(setattr, owner, name, getattr(owner, name))
        if threading.current_thread() is threading.main_thread():
            for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
                undo.callback(_restore_handler, signum, signal.getsignal(signum))
        yield


def _restore_handler(signum: int, handler: Any) -> None:
    if handler is not None and signal.getsignal(signum) is not handler:
        signal.signal(signum, handler)
