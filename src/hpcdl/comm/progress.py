"""Complete every started call, whatever its rank does next.

A thread that waits in hpcdl drives all calls in flight. The progress thread, if MPI allows one, drives the neglected
calls, for which no thread waits. It also runs the jobs of `comm/background_jobs.py`, and otherwise sleeps.
"""

from __future__ import annotations

import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Generator
from concurrent.futures import Future
from contextlib import suppress
from functools import wraps
from itertools import count
from types import ModuleType
from typing import Any, Literal

from mpi4py import MPI

from hpcdl.arrays.device import latest_gpu, leave_device_unchosen, spare_captures
from hpcdl.comm.backoff import SHORTEST_NAP_S, Backoff
from hpcdl.comm.cuda import awareness
from hpcdl.comm.pending import keep_past_exit
from hpcdl.comm.pump import pump
from hpcdl.comm.signals import signals_postponed
from hpcdl.comm.start_and_wait import Message, Waitable
from hpcdl.diagnostics.record import now
from hpcdl.utils.locks import TryLock

NEGLECTED_NS = 1_000_000
"""A call is neglected if no thread waits for it this long after its start."""
FIRST_SCAN_S, LAST_SCAN_S = 1e-3, 16e-3
"""The time between two scans for neglected calls doubles while there is none, as each scan takes the GIL."""
POLL_INTERVAL_NS, RECENT_NS, MAX_POLL_TURNS = 1_000_000, 50_000_000, 4
"""The least time between two polls; how long a poll or `note_computing` counts as recent; a poll's most turns."""
BACKLOG_NS, BACKLOG_PAUSE_NS = 400_000_000, 8_000_000
"""Once a call has been in flight for this long, the thread pauses only briefly after a poll. A poll fills at most a
socket's buffer, and 4 MiB last 35 ms at 1 Gbit/s."""
FIRST_NAP_S, LAST_NAP_S = SHORTEST_NAP_S, 2e-3
"""The time between two turns of a thread doubles while nothing moves."""
STANDBY_NS, STANDBY_NAP_S = 1_000_000_000, 6e-3
"""For this long after a poll or `note_computing`, the progress thread only stands by, and takes this long nap."""
NAP_BYTES = 4 << 20
"""No nap is longer than the link needs for this much, which is what a long call keeps in flight."""
WINDOW = 16
"""Calls mostly wait for older ones, so driving thousands of them at each turn would take quadratic time."""


in_flight: dict[Any, object] = {}
"""The operations in flight, the oldest first, each with its channel. An operation has two methods:

- `drive()` advances without blocking, and returns whether anything moved. It raises nothing but KeyboardInterrupt.
- `is_neglected(before_ns)` returns whether it began before that time, and no thread waits for it.
"""
keep_past_exit(in_flight)
hidden: set[object] = set()
"""The operations that hpcdl has started by itself. The program's signal handlers must not interrupt them."""


_window_offsets = count(0, WINDOW)


def drive_all(but: object = None) -> bool:
    """Advance the operations in flight other than `but`, and return whether any moved.

    Signal handlers are postponed while any is `hidden`: if one raised there, all ranks would lose that call.
    """
    if not hidden:
        return _drive_all(but)
    with signals_postponed():
        return _drive_all(but)


def _drive_all(excluded: object) -> bool:
    """Advance each operation once; of very many, only the oldest WINDOW and a rotating window of the others."""
    moved = False
    operations = list(in_flight)
    if len(operations) > 2 * WINDOW:
        window_start = WINDOW + next(_window_offsets) % (-(-len(operations) // WINDOW) * WINDOW - WINDOW)
        operations = operations[:WINDOW] + operations[window_start : window_start + WINDOW]
    for operation in operations:
        if operation is not excluded:
            moved |= operation.drive()
    return moved


def poll() -> bool:
    """Advance the operations in flight from a computing thread, as in a gradient's hook. Return whether any moved.

    On a busy core that is cheaper than waking the progress thread. A caller that mostly idles leaves them to it.
    """
    moves = 0
    # Without MPI_THREAD_MULTIPLE there is no progress thread, so any caller polls.
    if in_flight and now() > engine.polled_ns + POLL_INTERVAL_NS and (_cpu_usage.is_computing() or not has_threads()):
        engine.computing_ns = now()
        while moves < MAX_POLL_TURNS and turn():
            moves += 1
        engine.polled_ns = now()
    return moves > 0


def note_computing() -> None:
    """If this thread is computing, make the progress thread wake less often, as that costs it the core and the GIL."""
    if _cpu_usage.is_computing():
        engine.computing_ns = now()


def note_waiting() -> None:
    """Report that the rank has stopped computing and waits for its calls, so that they may use its core."""
    engine.computing_ns = 0


class _CpuUsage(threading.local):
    _wall_ns = _cpu_ns = 0
    _is_computing = True

    def is_computing(self) -> bool:
        """Return whether this thread was on the CPU for most of the last period of at least RECENT_NS."""
        if (wall_ns := now() - self._wall_ns) > RECENT_NS:
            cpu_ns = time.thread_time_ns() - self._cpu_ns
            self._is_computing = 2 * cpu_ns > wall_ns
            self._wall_ns += wall_ns
            self._cpu_ns += cpu_ns
        return self._is_computing


_cpu_usage = _CpuUsage()


def turn() -> bool:
    """Let MPI make progress, then advance the operations in flight. Return whether there may be more to do at once."""
    return pump() | drive_all()


def _bind_gpu() -> None:
    """Prepare one of hpcdl's threads for the rank's GPU, and give it that if MPI may hold pointers to GPU memory.

    Any call of MPI advances all messages. UCX up to 1.18 copies in the calling thread's CUDA context, and fails if
    there is none, as on a new thread.
    """
    if (device := latest_gpu()) is None:
        return
    spare_captures()
    if awareness(device.is_rocm).aware:
        with suppress(RuntimeError):  # the GPU has failed, which the calls on it raise
            device.bind_context()


def wait(request: Waitable, me: object = None) -> Literal[True]:
    """Block until a request is complete, and meanwhile advance all operations in flight other than `me`.

    That avoids a deadlock where one rank waits for A then B, and another for B then A.
    """
    # A background job naps between polls, to leave the core to the computation.
    if background.nap_s is not None:
        job_backoff = Backoff()
        while nap_s := background.nap_s():
            is_busy = pump()
            if request.Test():
                return True
            job_backoff.pause_in_background(drive_all(me) or is_busy or getattr(request, "moved", False), nap_s)
    backoff = None
    while in_flight and (len(in_flight) > 1 or me not in in_flight):
        if request.Test():
            return True
        engine.has_waiter = True
        backoff = backoff or Backoff()
        backoff.pause(drive_all(me) or getattr(request, "moved", False))
    request.Wait()
    return True


class _Background(threading.local):
    nap_s: Callable[[], float] | None = None
    """Set while this thread runs a job: returns its longest nap between polls, or 0 to wait like any caller."""


background = _Background()


class Engine:
    """The progress thread. After adding to `in_flight`, call `wake` if `idle` is set."""

    def __init__(self) -> None:
        self.idle = True  # whether the thread must be woken for a new operation
        self.has_waiter = False
        """Whether a waiting thread advances all operations, so that the progress thread need not."""
        # The times of the last `poll`, and of the last report that the rank is computing.
        self.polled_ns = self.computing_ns = 0
        self.link_ns = float("inf")
        """The network's nanoseconds per byte, as timed in large transfers. It limits the sleeps, lest the link idle."""
        self.unfinished: dict[object, Callable[[], object]] = {}
        """By owner, a function that completes its background communication before MPI is finalised."""
        self._asleep = False  # whether it sleeps without a timeout
        self._stopped = False
        self._lock = threading.Lock()
        self._wakeup = threading.Lock()
        self._wakeup.acquire()  # the thread sleeps on it, which costs half of what an Event does
        self._thread: threading.Thread | None = None
        self._callback_threads: set[threading.Thread] = set()  # former progress threads, in `run_blocking`
        self._urgent: set[object] = set()  # the operations that the rank is blocked on
        self._jobs: deque[Callable[[], object]] = deque()  # functions that the thread is to run

    def wake(self) -> None:
        """Start or wake the progress thread. Without MPI_THREAD_MULTIPLE there is none."""
        try:
            self.idle = False
            if self._asleep:
                self._signal_wakeup()
            elif self._thread is None and has_threads():
                with self._lock:
                    if self._thread is None and not self._stopped:
                        # A daemon: a rank that ends on an error must not wait for it.
                        thread = threading.Thread(target=self._run, name="hpcdl engine", daemon=True)
                        thread.start()
                        self._thread = thread
        except BaseException:  # an interrupt: the next caller must try again
            self.idle = True
            raise

    def alert(self) -> None:
        """Make the progress thread look for work now, even if it is in a timed sleep."""
        self.wake()
        self._signal_wakeup()

    def mark_urgent(self, operation: object) -> None:
        """Have an operation advanced without naps, for a rank that is blocked on it but cannot advance it itself."""
        if operation not in self._urgent or self.idle:
            try:
                self._urgent.add(operation)
                self.alert()
            except BaseException:  # an interrupt: the next caller must try again
                self._urgent.discard(operation)
                raise

    def is_urgent(self, operation: object) -> bool:
        """Return whether the operation was marked as urgent, and has been in flight since."""
        return operation in self._urgent

    def run_blocking(self, action: Callable[[], object], needs_successor: Callable[[], bool]) -> None:
        """Run the program's code, which may block, on the progress thread. `stop` waits for it.

        Another thread takes over meanwhile: at once if `needs_successor()`, else at the next `wake`.
        """
        self._callback_threads.add(thread := threading.current_thread())
        try:
            self._run_detached(action, needs_successor)
        finally:
            self._callback_threads.discard(thread)

    def run(self, job: Callable[[], object]) -> None:
        """Queue a job for the progress thread. It may block, but must not raise. Requires MPI_THREAD_MULTIPLE.

        A new thread takes over meanwhile, or ranks that wait in different orders could deadlock.
        """
        self._jobs.append(job)
        self.alert()

    def is_current(self) -> bool:
        """Return whether the caller is the progress thread. Inside a job it is not."""
        return self._thread is threading.current_thread()

    def stop(self) -> None:
        """Complete unfinished internal communication, then end the progress thread, before MPI is finalised."""
        while self.unfinished:
            self.unfinished.popitem()[1]()
        with self._lock:
            self._stopped, threads = True, {self._thread, *self._callback_threads} - {threading.current_thread()}
        self._signal_wakeup()
        for thread in filter(None, threads):
            thread.join(5.0)

    def _signal_wakeup(self) -> None:
        """End the progress thread's current or next sleep."""
        with suppress(RuntimeError):  # already released
            self._wakeup.release()

    def _nap(self, seconds: float) -> None:
        """Sleep for `seconds`, or until `_signal_wakeup`."""
        self._wakeup.acquire(timeout=seconds)

    def _run(self) -> None:
        """The progress thread's loop: run jobs, scan for neglected operations, and sleep while none is in flight."""
        scan_s = FIRST_SCAN_S
        self._claim_role()  # in case `wake` was interrupted
        while self.is_current() and (self._jobs or not self._stopped):
            # After GPU work this thread must not return to its default, GPU 0, which would create a CUDA context there.
            # That is set anew in each pass, since a job that selects a GPU resets it.
            leave_device_unchosen()
            if self._jobs:
                _bind_gpu()
                self._run_detached(self._jobs.popleft(), lambda: bool(in_flight))
                continue
            self.idle = not in_flight
            self.has_waiter = False  # a waiting thread sets it again during the nap
            if not self._has_urgent():
                self._nap(scan_s)
            scan_s = min(2 * scan_s, LAST_SCAN_S)
            if self._has_work():
                self._drive()
                # If the user's thread keeps advancing the operations by `poll`, this one is seldom needed.
                scan_s = LAST_SCAN_S if self.is_polled() else FIRST_SCAN_S
            elif self.idle:
                self._asleep = True
                # Check again: a `wake` just before `_asleep` was set has sent no wake-up.
                if self.idle and not (in_flight or self._jobs or self._stopped):
                    self._wakeup.acquire()
                self._asleep = False
                scan_s = FIRST_SCAN_S

    def _run_detached(self, action: Callable[[], object], needs_successor: Callable[[], bool]) -> None:
        """Run an action that may block. Meanwhile this is not the progress thread, and `wake` may start another."""
        self._thread = None
        self.idle = True
        if needs_successor() or self._jobs:  # only now: a call that has started before this has woken no new thread
            self.wake()
        try:
            action()
        finally:
            self._claim_role()

    def _claim_role(self) -> None:
        """Become the progress thread, unless there is one."""
        with self._lock:
            self._thread = self._thread or threading.current_thread()

    def _has_urgent(self) -> bool:
        """Return whether an urgent operation is in flight, and forget those that have ended."""
        if self._urgent:
            self._urgent.difference_update([urgent for urgent in self._urgent.copy() if urgent not in in_flight])
        return bool(self._urgent)

    def _has_work(self) -> bool:
        """Return whether the progress thread should advance the operations now. Jobs and `stop` come first."""
        if self._stopped or self._jobs:
            return False
        if self._has_urgent():
            return True
        if self.has_waiter or now() < self.polled_ns + BACKLOG_PAUSE_NS:
            return False
        # While the rank polls, only a much older operation shows that polling alone is too slow.
        before_ns = now() - (BACKLOG_NS if self.is_polled() else NEGLECTED_NS)
        return any(operation.is_neglected(before_ns) for operation in list(in_flight))

    def is_polled(self) -> bool:
        """Return whether a computing thread has recently called `poll`."""
        return now() < self.polled_ns + RECENT_NS

    def is_computing(self) -> bool:
        """Return whether the rank has recently reported that it computes, and so competes for the core.

        Reports can be far apart in backward. The progress thread trusts one for longer, unless the rank is blocked.
        """
        stands_by = self.is_current() and not self._urgent
        return now() < self.computing_ns + (STANDBY_NS if stands_by else RECENT_NS)

    def _drive(self) -> None:
        """Advance the operations while they need the progress thread, with naps too short for the link to run dry."""
        backoff = Backoff(self._nap, shares_core=True)
        was_urgent = False
        while self._has_work():
            _bind_gpu()
            moved = turn()
            if not self.is_current():  # another thread has taken over, whose wake-up a nap here could take
                return
            is_urgent = self._has_urgent()
            link_s = max(FIRST_NAP_S, NAP_BYTES * self.link_ns / 1e9)
            # The naps double, and start over after progress or when an operation becomes urgent. While the rank
            # computes and nothing moves, this thread only backs up its polls.
            if moved or is_urgent or now() > self.computing_ns + STANDBY_NS:
                longest_s = 0 if is_urgent else min(LAST_NAP_S, link_s)
                backoff.pause_in_background(moved or is_urgent > was_urgent, longest_s)
            else:
                self._nap(min(STANDBY_NAP_S, link_s))
            was_urgent = is_urgent


engine = Engine()


def stop_before_finalize() -> None:
    """Make `MPI.Finalize` stop the progress thread first.

    MPI's own hook, an attribute of COMM_SELF, comes too late for MPICH. It switches its locks off before that, so a
    thread that is inside a call leaves one locked, and the job aborts.
    """
    finalize = MPI.Finalize

    @wraps(finalize)
    def stop_and_finalize() -> None:
        engine.stop()
        finalize()

    # That is mpi4py's module, and those that have imported the name from it. A lazy module must not be touched.
    for module in list(sys.modules.values()):
        if type(module) is ModuleType and vars(module).get("Finalize") is finalize:
            vars(module)["Finalize"] = stop_and_finalize


def has_threads() -> bool:
    """Return whether MPI may be called from several threads at once."""
    return MPI.Query_thread() == MPI.THREAD_MULTIPLE


class DeferredAction:
    """An action that runs once some operations have ended. It is in flight itself, so any thread may run it."""

    def __init__(self, operations: Collection[object], action: Callable[[], object]) -> None:
        self._operations, self._action, self._lock = operations, action, TryLock()
        in_flight[self] = None
        engine.wake()

    def drive(self) -> bool:
        """Run the action if it is due, and return whether it ran."""
        return not any(operation in in_flight for operation in self._operations) and bool(self._lock.attempt(self._run))

    def _run(self) -> bool:
        if self not in in_flight:
            return False
        try:
            self._action()
        finally:
            del in_flight[self]
        return True

    def is_neglected(self, before_ns: int) -> bool:
        """Return whether the action is due, as no thread ever waits for it."""
        return not any(operation in in_flight for operation in self._operations)


class Polled:
    """A condition with the `Test` method of an MPI request."""

    def __init__(self, condition: Callable[[], object]) -> None:
        self.Test = condition


def poll_until(condition: Callable[[], object], check_errors: Callable[[], object]) -> Generator[Any]:
    """Wait, as steps, until `condition()` is true. `check_errors` is called between polls."""
    if not condition():
        yield Message(Polled(condition), check_errors, is_transfer=False)


def without_blocking[Result](
    call: Callable[[], Result], check_errors: Callable[[], object]
) -> Generator[Any, None, Result]:
    """Return a blocking MPI call's result, as steps that run it on a new thread if MPI allows one."""
    if not has_threads():
        return call()
    future: Future[Result] = Future()

    def run() -> None:
        try:
            _bind_gpu()
            future.set_result(call())
        except BaseException as error:
            future.set_exception(error)

    def is_done() -> bool:
        thread.join(FIRST_NAP_S)  # which lets it have the GIL
        return future.done()

    thread = threading.Thread(target=run, name="hpcdl set-up", daemon=True)
    thread.start()
    yield from poll_until(is_done, check_errors)
    return future.result()
