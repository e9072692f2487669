"""The progress engine: it completes every started call, whatever its rank does next.

A thread that waits in hpcdl drives all calls in flight. A call that no thread waits for is "neglected", and a
background thread drives it, if MPI allows one. That thread sleeps while there are no calls. It also runs the
jobs of `comm/jobs.py`.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Generator
from concurrent.futures import Future
from contextlib import suppress
from functools import wraps
from itertools import count
from typing import Any, Literal, Protocol, TypeVar

from mpi4py import MPI

from hpcdl.arrays.device import leave_device_unchosen
from hpcdl.comm.backoff import SHORTEST_NAP_S, Backoff
from hpcdl.comm.locks import TryLock
from hpcdl.comm.meeting import Awaited, Message
from hpcdl.comm.pending import keep_past_exit
from hpcdl.comm.pump import pump
from hpcdl.comm.signals import signals_postponed
from hpcdl.diagnostics.record import now

Result = TypeVar("Result")

NEGLECTED_NS = 1_000_000
"""A call is neglected if no thread waits for it this long after its start."""
FIRST_SCAN_S, LAST_SCAN_S = 1e-3, 16e-3
"""The time between two scans for neglected calls doubles while there is none, as each scan takes the GIL."""
POLL_INTERVAL_NS, RECENT_NS, MAX_POLL_TURNS = 1_000_000, 50_000_000, 4
"""The least time between two calls of `poll`; how long the thread pauses after one; and the most turns in one."""
BACKLOG_NS, BACKLOG_PAUSE_NS = 400_000_000, 8_000_000
"""Once a call has been in flight for this long, the thread pauses only briefly after a poll. A poll fills at most a
socket's buffer, and 4 MiB last 35 ms at 1 Gbit/s."""
FIRST_NAP_S, LAST_NAP_S = SHORTEST_NAP_S, 2e-3
"""The time between two turns of a thread doubles while nothing moves."""
STANDBY_NS, STANDBY_NAP_S = 1_000_000_000, 6e-3
"""For this long after a poll or `note_computing` the rank counts as computing, and the thread wakes at this interval."""
NAP_BYTES = 4 << 20
"""No nap is longer than the link needs for this much, which is what a long call keeps in flight."""
WINDOW = 16
"""Calls mostly wait for older ones, so driving thousands of them at each turn would take quadratic time."""


class Driven(Protocol):
    """An operation that can be in flight."""

    def drive(self) -> bool:
        """Advance without blocking, and return whether anything moved. Raise nothing but KeyboardInterrupt."""

    def is_neglected(self, before_ns: int) -> bool:
        """Return whether this operation began before the time `before_ns`, and no thread waits for it.

        The progress thread advances such operations in the background.
        """


in_flight: dict[Any, object] = {}
"""The `Driven` operations, the oldest first, each with its channel."""
keep_past_exit(in_flight)
hidden: set[object] = set()
"""The operations that hpcdl has started by itself. The program's signal handlers must not interrupt them."""


_window_offsets = count(0, WINDOW)


def drive_all(but: object = None) -> bool:
    """Advance the non-blocking operations other than `but`, and return whether any made progress.

    Python's signal handlers are postponed meanwhile if some operations are `hidden`: started by hpcdl's torch code,
    without a handle for the user. If a handler raised inside one, as Ctrl-C does, it would be lost on all ranks.
    """
    if not hidden:
        return _drive_all(but)
    with signals_postponed():
        return _drive_all(but)


def _drive_all(excluded: object) -> bool:
    """Advance each operation in flight except `excluded` once, and return whether any made progress.

    Of very many, only the oldest WINDOW and a rotating window of the others are advanced.
    """
    moved = False
    operations = list(in_flight)
    if len(operations) > 2 * WINDOW:
        # `_turns` grows by WINDOW at each call. Advancing thousands at every call would take quadratic time.
        window_start = WINDOW + next(_window_offsets) % (-(-len(operations) // WINDOW) * WINDOW - WINDOW)
        operations = operations[:WINDOW] + operations[window_start : window_start + WINDOW]
    for operation in operations:
        if operation is not excluded:
            moved |= operation.drive()
    return moved


def poll() -> bool:
    """Advance the operations in flight from a computing thread, as in a gradient's hook. Return whether any moved.

    On a busy core that costs less than waking the background progress thread, which pauses while the polls keep coming.
    If the caller mostly idles, as when it waits for data or a GPU, do nothing: that thread can have the core for free.
    """
    moves = 0
    # Poll at most once in POLL_NS, and for at most TURNS passes (`turn`) over MPI and the operations. Without
    # MPI_THREAD_MULTIPLE there is no progress thread, so any caller polls.
    if in_flight and now() > engine.polled_ns + POLL_INTERVAL_NS and (_cpu_usage.is_computing() or not has_threads()):
        while moves < MAX_POLL_TURNS and turn():
            moves += 1
        # Tell the progress thread both that its work has just been done, and that the core is busy computing.
        engine.polled_ns = engine.computing_ns = now()
    return moves > 0


def note_computing() -> None:
    """Record that the calling thread is busy computing, if it has used the CPU for most of the recent time.

    The background thread that advances non-blocking operations reads this time stamp, and wakes less often for a while,
    since each wake-up takes the core and the GIL from the computation. Unlike `poll`, this advances nothing itself.
    """
    if _cpu_usage.is_computing():
        engine.computing_ns = now()


class _CpuUsage(threading.local):
    _wall_ns = _cpu_ns = 0
    _is_computing = True

    def is_computing(self) -> bool:
        """Return whether this thread has used the processor for most of the recent time.

        Its CPU time is compared with the wall time at most once in POLLED_NS; in between, the last answer is reused.
        """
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


def wait(awaited: Awaited, me: object = None) -> Literal[True]:
    """Block until a request is complete, and meanwhile advance all non-blocking operations other than `me`.

    That avoids a deadlock: one rank may wait for A then B, another for B then A. A background job sleeps between polls,
    to leave the core to the computation. Once nothing else is in flight, the request's `Wait` takes over.
    """
    # This thread runs a background job. `nap_s()` is its longest sleep, or 0 once it should wait like any caller.
    if background.nap_s is not None:
        job_backoff = Backoff()
        while nap_s := background.nap_s():
            is_busy = pump()
            if awaited.Test():
                return True
            job_backoff.pause_in_background(drive_all(me) or is_busy or getattr(awaited, "moved", False), nap_s)
    backoff = None
    while in_flight and (len(in_flight) > 1 or me not in in_flight):
        if awaited.Test():
            return True
        engine.has_waiter = True  # tells the progress thread that it need not advance them
        backoff = backoff or Backoff()
        backoff.pause(drive_all(me) or getattr(awaited, "moved", False))
    awaited.Wait()
    return True


class _Background(threading.local):
    nap_s: Callable[[], float] | None = None
    """Set while this thread runs a job: returns its longest nap between polls, or 0 to wait like any caller."""


background = _Background()


class Engine:
    """The background thread. After adding to `in_flight`, call `wake` if `idle` is set."""

    def __init__(self) -> None:
        """Set up the state of the progress thread, which the first `wake` starts."""
        self.idle = True  # whether the thread must be woken for a new operation
        self.has_waiter = False
        """Set by a thread that advances all operations while it waits for one. The progress thread then stays out."""
        # When the user's thread last advanced the operations itself (`poll`), and when it last reported that it is
        # using the CPU. After either, the progress thread wakes less often, to leave it the core.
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
        self._callback_threads: set[threading.Thread] = (
            set()
        )  # the former progress threads that run a future's callbacks
        self._urgent: set[object] = set()  # the operations that the rank is blocked on
        self._jobs: deque[Callable[[], object]] = deque()  # functions that the thread is to run

    def wake(self) -> None:
        """Start or wake the progress thread, so that it advances the non-blocking calls that no thread waits for.

        Without MPI_THREAD_MULTIPLE no thread is started.
        """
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
        """Make the progress thread advance an operation without sleeping, until it ends.

        This is for a rank that is blocked on the operation, but cannot advance it itself.
        """
        if operation not in self._urgent:
            try:
                self._urgent.add(operation)
                self.alert()
            except BaseException:  # an interrupt: the next caller must try again
                self._urgent.discard(operation)
                raise

    def is_urgent(self, operation: object) -> bool:
        """Return whether the operation was passed to `hurry`, and has been in flight since."""
        return operation in self._urgent

    def run_blocking(self, action: Callable[[], object], *, needs_successor: bool) -> None:
        """Run the program's code, which may block, on the progress thread. `stop` waits for it.

        Another thread takes over the role meanwhile: at once if one `needs_successor`, and else at the next `wake`.
        """
        self._callback_threads.add(thread := threading.current_thread())
        try:
            self._run_detached(action, needs_successor)
        finally:
            self._callback_threads.discard(thread)

    def run(self, job: Callable[[], object]) -> None:
        """Queue `job` to run on the progress thread, and return at once. Requires MPI_THREAD_MULTIPLE.

        The job may block, but must not raise. While it blocks, a new progress thread handles the other jobs and
        operations. Otherwise ranks that wait for them in different orders could deadlock.
        """
        self._jobs.append(job)
        self.alert()

    def is_current(self) -> bool:
        """Return whether the caller is the progress thread.

        It is False inside a queued job, since another thread may take over meanwhile.
        """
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
        """End the progress thread's current or next sleep, by releasing the lock that it sleeps on."""
        with suppress(RuntimeError):  # already released
            self._wakeup.release()

    def _nap(self, seconds: float) -> None:
        """Sleep for `seconds`, or until another thread calls `_signal_wakeup`."""
        self._wakeup.acquire(timeout=seconds)

    def _run(self) -> None:
        """Run the progress thread: execute queued jobs, and advance the operations that no thread waits for.

        The interval between scans doubles while there is nothing to do. With nothing in flight, the thread sleeps until
        it is woken.
        """
        scan_s = FIRST_SCAN_S
        self._claim_role()  # in case `wake` was interrupted
        while self.is_current() and (self._jobs or not self._stopped):
            # After GPU work this thread must not return to its default, GPU 0, which would create a CUDA context there.
            # That is set anew in each pass, since a job that selects a GPU resets it.
            leave_device_unchosen()
            if self._jobs:
                self._run_detached(self._jobs.popleft(), bool(in_flight or self._jobs))
                continue
            self.idle = not in_flight
            self.has_waiter = False  # a thread that advances the operations itself sets this again during the sleep
            if not self._has_urgent():  # urgent: the rank is blocked until this thread completes an operation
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

    def _run_detached(self, action: Callable[[], object], needs_successor: bool) -> None:
        """Run an action that may block. Meanwhile this is not the progress thread, and `wake` may start another."""
        self._thread = None
        self.idle = True
        if needs_successor or self._jobs:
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
        """Return whether an operation passed to `hurry` is still in flight, and forget those that have ended."""
        if self._urgent:
            self._urgent.difference_update([urgent for urgent in self._urgent.copy() if urgent not in in_flight])
        return bool(self._urgent)

    def _has_work(self) -> bool:
        """Return whether the progress thread should advance the operations in flight now.

        It should if the rank is blocked on one (it is urgent), or if one has no waiter and no other thread is advancing
        it. Return False if a job is queued or a stop is requested, so that the thread's main loop handles that first.
        """
        if self._stopped or self._jobs:
            return False
        if self._has_urgent():
            return True
        # A waiting thread is advancing all operations, or the user's thread did so by `poll` within BACKLOG_POLLED_NS.
        if self.has_waiter or now() < self.polled_ns + BACKLOG_PAUSE_NS:
            return False
        # Take on an operation without a waiter once it is NEGLECTED_NS old. If the user's thread polls regularly, allow
        # it the much longer BACKLOG_NS: only an operation that old shows that polling alone is too slow.
        before_ns = now() - (BACKLOG_NS if self.is_polled() else NEGLECTED_NS)
        return any(operation.is_neglected(before_ns) for operation in list(in_flight))

    def is_polled(self) -> bool:
        """Return whether a computing thread has recently advanced the operations in flight by calling `poll`."""
        return now() < self.polled_ns + RECENT_NS

    def is_computing(self) -> bool:
        """Return whether the user's thread reported, within the last POLLED_NS, that it is busy computing.

        Communication then competes with it for the core. Callers use this to decide whether compressing messages is
        worth the CPU time, and whether a transfer's duration reflects the network's speed.
        """
        return now() < self.computing_ns + RECENT_NS

    def _drive(self) -> None:
        """Advance the operations in flight for as long as they need the progress thread, sleeping between attempts.

        It does not sleep while an operation is urgent, and sleeps longer while the rank is computing. No sleep outlasts
        the time that the link needs for NAP_BYTES, so that the link stays busy. An operation is urgent if the rank is
        blocked on it.
        """
        backoff = Backoff(self._nap, shares_core=True)
        was_urgent = False
        while self._has_work():
            moved = turn()  # one pass over MPI and all operations
            if not self.is_current():  # another thread has taken over, whose wake-up a nap here could take
                return
            is_urgent = self._has_urgent()
            # The network's time for NAP_BYTES; `link_ns` is its measured nanoseconds per byte.
            link_s = max(FIRST_NAP_S, NAP_BYTES * self.link_ns / 1e9)
            # Normally the sleeps start short and double. They start over after progress, or when an operation has just
            # become urgent. But if nothing has moved and the user's thread has computed within STAND_IN_NS, this thread
            # is only a backup for that one's polls, and takes the long sleep STAND_IN_NAP_S to leave it the core.
            if moved or is_urgent or now() > self.computing_ns + STANDBY_NS:
                longest_s = 0 if is_urgent else min(LAST_NAP_S, link_s)
                backoff.pause_in_background(moved or is_urgent > was_urgent, longest_s)
            else:
                self._nap(min(STANDBY_NAP_S, link_s))
            was_urgent = is_urgent


engine = Engine()


def stop_before_finalize() -> None:
    """Make `MPI.Finalize` stop the engine first.

    MPI's own hook, an attribute of COMM_SELF, comes too late for MPICH. It switches its locks off before that, so a
    thread that is inside a call leaves one locked, and the job aborts.
    """
    finalize = MPI.Finalize

    @wraps(finalize)
    def stop_and_finalize() -> None:
        engine.stop()
        finalize()

    MPI.Finalize = stop_and_finalize


def has_threads() -> bool:
    """Return whether MPI may be called from several threads at once."""
    return MPI.Query_thread() == MPI.THREAD_MULTIPLE


class DeferredAction:
    """An action that runs once some operations are no longer in flight."""

    def __init__(self, operations: Collection[object], action: Callable[[], object]) -> None:
        """Schedule `action` to run once none of `operations` is in flight, on whichever thread then makes progress.

        It registers itself as an operation in flight, so that every waiting thread and the progress thread poll it.
        """
        self._operations, self._action, self._lock = operations, action, TryLock()
        in_flight[self] = None
        engine.wake()

    def drive(self) -> bool:
        """Run the deferred callback once the operations that it must follow have ended, and return whether it ran.

        This object is polled like a non-blocking operation, and removes itself from `in_flight` afterwards. It serves
        to free a communicator's resources after the last calls on it.
        """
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
        """Return whether this deferred callback is due, since all operations that it must follow have ended.

        The progress thread asks this of everything in flight, to find work that no other thread will do. No thread ever
        waits for the callback, so that is the case as soon as it is due, whatever the age limit `before_ns`.
        """
        return not any(operation in in_flight for operation in self._operations)


class Polled:
    """A condition with the `Test` method of an MPI request."""

    def __init__(self, condition: Callable[[], object]) -> None:
        """Make `condition` the `Test` method, so that it can be polled like an MPI request."""
        self.Test = condition


def until(condition: Callable[[], object], check_errors: Callable[[], object]) -> Generator[Any, None, None]:
    """Wait, inside a generator, until `condition()` is true: yield a request that polls it, unless it already holds.

    `check_errors` is called between polls, and raises if the collective has failed.
    """
    if not condition():
        yield Message(Polled(condition), check_errors, is_transfer=False)


def without_blocking(call: Callable[[], Result], check_errors: Callable[[], object]) -> Generator[Any, None, Result]:
    """Run a blocking MPI call on a new thread, if MPI allows one. Yield requests until it ends; return its result.

    Meanwhile the caller can advance other operations, and `check_errors` can raise if the collective has failed.
    """
    if not has_threads():
        return call()
    future: Future[Result] = Future()

    def run() -> None:
        try:
            future.set_result(call())
        except BaseException as error:
            future.set_exception(error)

    def is_done() -> bool:
        """Wait briefly for the thread, and return whether the call has ended."""
        thread.join(FIRST_NAP_S)  # which lets it have the GIL
        return future.done()

    thread = threading.Thread(target=run, name="hpcdl set-up", daemon=True)
    thread.start()
    yield from until(is_done, check_errors)
    return future.result()
