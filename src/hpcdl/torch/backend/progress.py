"""The pending operations of process groups, and how threads drive them. docs/decisions/0011 has the rules.

A group's collectives run in one lane, one after the other in the order of their calls; each message has a lane of its
own. A thread that waits for a task drives all lanes, and the progress thread drives them if no thread waits.
So two groups never block each other, in whatever order a rank waits for them.

A signal handler may raise after any call, so each change of state here is either one statement or can be repeated.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import cached_property
from typing import Any

from mpi4py import MPI
from torch.distributed import DistBackendError

from hpcdl.arrays.device import Device
from hpcdl.comm.backoff import Backoff
from hpcdl.comm.channel import Channel, interrupted_buffers
from hpcdl.comm.progress import NEGLECTED_NS, drive_all, engine, in_flight
from hpcdl.comm.start_and_wait import KERNEL_WAIT_NS, Queued, Waitable
from hpcdl.diagnostics.record import ABOUT, ENDED, NUMBER, STARTED, WAITS, Operation, now
from hpcdl.diagnostics.watch import retire, watch
from hpcdl.errors import HpcdlError, RankEndedError, UnsupportedArrayError
from hpcdl.runtime.plan import Steps
from hpcdl.torch.backend.ddp_passes import DdpPasses
from hpcdl.torch.private import dispatch_modes, without_dispatch_modes
from hpcdl.utils.locks import TryLock

NO_LIMIT = timedelta(0)


@dataclass
class Health:
    """Whether a group can still be used. All its lanes share this."""

    channel: Channel
    broken: str = ""
    """Why the group is unusable; empty while it is usable."""
    has_stray_messages: bool = False
    """Whether a message or a monitored barrier has failed, without making the group unusable."""

    def fail(self, error: BaseException) -> None:
        """Mark the group as unusable, because an operation has failed half-way."""
        reason = f"since an operation on it failed: {str(error) or repr(error)}"
        self.broken = self.broken or f"this process group cannot be used any more, {reason}"


def _is_interrupt(error: BaseException) -> bool:
    """Return whether a signal handler may have raised this error, which is not one of a failed request."""
    if not isinstance(error, Exception):
        return True
    is_main_thread = threading.current_thread() is threading.main_thread()
    return is_main_thread and not isinstance(error, HpcdlError | DistBackendError | MPI.Exception)


class Task:
    """A collective from its start to its end: its steps, the request that they wait for, and its outcome.

    Only `resume` runs the steps, under the lock of the task's lane.
    """

    devices: Sequence[Device] = ()
    """The GPUs of its tensors."""
    deadline = math.inf
    was_awaited = False

    def __init__(self, lane: Lane, steps: Steps, operation: Operation, timeout_s: float, options: Any = None) -> None:
        """`operation` is its entry in the flight recorder. A timeout in torch's `options` overrides `timeout_s`."""
        self.lane, self._steps, self.operation = lane, steps, operation
        self._timeout_s, self._options = timeout_s, options
        self.has_begun = self._is_in_step = self.done = False
        self._request: Waitable | None = None
        self.error: BaseException | None = None
        self.callbacks: list[Callback] = []
        """Those that complete its futures. The lane takes them when the task has ended."""

    def resume(self) -> None:
        """Run the steps for as long as their requests are complete. End the task after the last, or at an error."""
        # Selective activation checkpointing counts a thread's operators by a mode, and needs the same count when it
        # recomputes; but which thread runs a step depends on timing.
        if dispatch_modes():
            with without_dispatch_modes():
                return self.resume()
        if self._is_in_step and self.error is None:
            raise DistBackendError("a signal handler cannot wait for a process group whose call it has interrupted")
        if self.devices and engine.is_current():
            self.devices[0].use()  # MPI's calls would else open GPU 0
        if not self.has_begun and self.lane.health.broken:
            self.error = DistBackendError(self.lane.health.broken)
        try:
            while self.error is None:
                if (request := self._request) is not None and not self.lane.has_passed(request):
                    break
                if request is self._request:  # else a signal handler has resumed the steps meanwhile
                    self.has_begun = self._is_in_step = True
                    self._request = next(self._steps, None)
                    self._is_in_step = False
                if self._request is None:
                    return self.end()
        except BaseException as error:
            if _is_interrupt(error) and not self._is_in_step and self.can_resume():
                raise
            self.error = error
            self._steps.close()  # the error may have come from a request, outside the steps
            self.end()
            if not isinstance(error, Exception):
                raise  # the user's Ctrl-C
            return None
        if not (self.error or self.done):
            self.error = self.overdue()
        return None if self.error is None else self.end()

    def can_resume(self) -> bool:
        """Return whether the task can go on after an interrupt between two steps."""
        request = self._request
        return request is None or (isinstance(request, Queued) and request.can_test_again)

    def end(self) -> None:
        """Publish the outcome. An error that leaves the operation half done makes the group unusable."""
        if (error := self.error) is None or getattr(error, "in_step", isinstance(error, UnsupportedArrayError)):
            self._request = None  # it has succeeded, or was refused before any data moved
        else:
            interrupted_buffers.append(self)  # MPI may still write to its buffers
            self.abandon(error)
            if not isinstance(error, Exception):
                self.error = DistBackendError(f"interrupted by {error!r}")
        self.operation[ENDED] = now()
        self.done = True

    def abandon(self, error: BaseException) -> None:
        """Tell the group and the watchdog that this rank has left the operation half-way."""
        health = self.lane.health
        health.fail(error)
        health.channel.unfinished = health.channel.unfinished or self.operation[NUMBER]
        if not isinstance(error, Exception):
            health.channel.interrupt(error)

    def overdue(self) -> Exception | None:
        """Return the error of a pending task whose peer has exited or whose time is up. The first call starts that."""
        if self.deadline == math.inf:
            if self._options.timeout > NO_LIMIT:
                self._timeout_s = self._options.timeout.total_seconds()
            # A wait on a future cannot be observed, so the watchdog is to assume that one began at the call.
            self.operation[WAITS] = self.operation[STARTED]
            self.deadline = time.monotonic() + self._timeout_s
        verdict = self.lane.health.channel.verdict
        return verdict if isinstance(verdict, RankEndedError) else self._timed_out()

    def _timed_out(self) -> Exception | None:
        if time.monotonic() < self.deadline:
            return None
        limit = f"{self._timeout_s:g} s, the timeout of the process group or of this call"
        return DistBackendError(f"timed out after {limit}, in {self.waits_for()}")

    def note_wait(self, limit_s: float | None) -> None:
        """Tell the watchdog that a thread waits for it, for at most `limit_s`."""
        self.operation[WAITS] = self.operation[WAITS] or now()

    def left(self) -> None:
        """Note that a wait with a limit has ended before the task."""

    def waits_for(self) -> str:
        """Describe the call and the ranks that have not entered it."""
        channel = self.lane.health.channel
        missing = watch().survey(channel, (channel.key, self.operation[NUMBER], 0)) if channel.size > 1 else []
        return "\n".join([self.operation[ABOUT].call, *missing])


class Callback:
    """The completion of a future, which runs the program's code, and its place in a lane.

    The collectives that it calls run at that place. Later entries of the lane wait until it has returned.
    """

    done = False
    awaits: Sequence[Task | Callback] = ()
    """The entries that complete its future; once it runs, the one for which it is waiting."""

    def __init__(self, lane: Lane, action: Callable[[], object], devices: Sequence[Device]) -> None:
        """`action` is repeated if it was interrupted."""
        self.lane, self._action, self.devices = lane, action, devices
        self._lock = TryLock()

    def run(self) -> None:
        """Run it on this thread, unless it is running or has run."""
        if not self.done:
            self._lock.attempt(self._run)

    def _run(self) -> None:
        outer = current.callback
        try:
            current.callback, self.awaits = self, ()
            if not engine.is_current():
                self._action()
            else:
                if self.devices:
                    self.devices[0].use()
                engine.run_blocking(self._action, lambda: len(in_flight) != 1 or self.lane.first() is not self)
            self._action, self.done = tuple, True  # which releases the futures
        finally:
            current.callback = outer


class _Current(threading.local):
    callback: Callback | None = None
    """The innermost that this thread is running."""
    places: Sequence[Callback] = ()
    """Where the running function of a promise was attached. Its collectives must not run before that."""


current = _Current()


class Lane:
    """Tasks that run one after the other, and the callbacks between them. An entry stays until it is done."""

    moves = 0
    """Grows whenever a request completes or advances, so that callers can tell progress from idling."""
    patience_ns = 0
    """For how long the thread that holds the lock lets the kernel wait for other ranks."""
    _waiting = _neglected_ns = 0

    def __init__(self, health: Health) -> None:
        self.health = health
        self.entries: deque[Task | Callback] = deque()
        self.ready_callbacks: dict[Callback, object] = {}
        """The callbacks whose futures are complete. They need not wait for their place, unlike their collectives."""
        self._lock = TryLock()

    _callback_lock = cached_property(lambda self: TryLock())  # most lanes never need it
    ddp_passes = cached_property(lambda self: DdpPasses())

    def first(self) -> Task | Callback | None:
        """Return the first entry, if there is one."""
        try:
            return self.entries[0]
        except IndexError:
            return None

    def put(self, new: Task | Callback) -> None:
        """Queue an entry: last, or for a callback of this lane at that callback's place."""
        if (caller := current.callback) is None or caller.done:
            self.entries.append(new)
        elif caller.lane is self:
            with self._lock:
                for place in current.places:
                    self._move(caller, behind=place)
                self.entries.insert(self.entries.index(caller), new)
        else:  # in another group, the callbacks of one lane take turns in the order of their places
            with caller.lane._lock:
                entries = [*caller.lane.entries]
            for entry in entries[: entries.index(caller)]:
                if isinstance(entry, Callback):
                    caller.lane.wait(entry)
            self.entries.append(new)

    def advance(self, patience_ns: int = 0) -> None:
        """Run the tasks in order until an entry has to wait. Do nothing if a thread is running them."""
        self._lock.attempt(self._advance, patience_ns)

    def _advance(self, patience_ns: int) -> None:
        entries, self.patience_ns = self.entries, patience_ns
        while entries:
            if isinstance(entry := entries[0], Task):
                if not entry.done:
                    entry.resume()
                if entry.done and entry.callbacks:
                    self.ready_callbacks[callback := entry.callbacks[0]] = None
                    entries.appendleft(callback)
                    del entry.callbacks[0]
                    continue
            if not entry.done:
                return
            if entries and entries[0] is entry:  # else a signal handler has advanced the lane meanwhile
                entries.popleft()
        # The value in `in_flight` is None. Entries are appended without the lock, so one may have come just now.
        if in_flight.pop(self, self) is None and entries:
            self.start(at_once=True)

    def has_passed(self, request: Waitable) -> bool:
        """Return whether a task's request is complete, and count its progress."""
        if isinstance(request, Queued):
            is_complete = request.Test(self.patience_ns)
            self.moves += is_complete or request.moved
        else:
            self.moves += (is_complete := request.Test())
        return is_complete

    def call_back(self) -> None:
        """Run the ready callbacks, one at a time. Beside a running one, run only the first entry: it may wait for that.

        A callback leaves those of other lanes, and the program's, to the progress thread, since they may wait for it.
        """
        caller = current.callback
        first = self.first()
        if caller is not None and (caller.lane is not self or (isinstance(first, Callback) and first.awaits)):
            self.hurry()
        elif caller is not None or not self._callback_lock.attempt(self._run_ready_callbacks):
            if isinstance(first, Callback) and first in self.ready_callbacks:
                first.run()
            self.advance()

    def _run_ready_callbacks(self) -> bool:
        while (callback := next(iter(self.ready_callbacks.copy()), None)) is not None:
            callback.run()
            if not callback.done:  # another thread is running it
                return False
            del self.ready_callbacks[callback]
            self.moves += 1
            self.advance()
        return True

    def wait(self, entry: Task | Callback, limit_s: float | None = None, *, while_moving: bool = False) -> bool:
        """Drive this lane, and the rank's other operations, until `entry` is done. Return whether it is.

        Give up after `limit_s`, or with `while_moving` as soon as the wait would begin to sleep.
        """
        deadline = math.inf if limit_s is None else time.monotonic() + limit_s
        backoff, caller = None, current.callback
        try:
            while True:
                moves_before = self.moves
                # Block briefly in the kernel, as a turn of this loop takes as long as a short collective.
                self._waiting, patience_ns = 1, 0 if backoff and backoff.is_long else KERNEL_WAIT_NS
                # The lock is this thread's already if a signal handler waits.
                self._advance(patience_ns) if self._lock.is_mine() else self._lock.attempt(self._advance, patience_ns)
                if self.ready_callbacks:
                    self._waiting = 0  # a callback may block
                    self.call_back()
                if entry.done:
                    return True
                if backoff is None:
                    backoff = Backoff()
                    if isinstance(entry, Task):
                        entry.note_wait(limit_s)
                if time.monotonic() > deadline or (while_moving and backoff.is_long):
                    return False
                if caller is not None:
                    caller.awaits = (entry,)
                    with self._lock:
                        self._overtake(caller, entry)
                self._unblock()
                # A peer may need another operation of this rank first.
                backoff.pause(self.moves != moves_before or (len(in_flight) > (self in in_flight) and drive_all(self)))
        finally:
            self._waiting = 0  # any other waiting thread sets it again
            if caller is not None:
                caller.awaits = ()

    def finish_interrupted(self, task: Task) -> None:
        """Wait for a blocking call in which a signal handler has raised, since the program may now reuse its tensors.

        A second interrupt ends this wait too. It aborts the group, so the ranks that wait for this one raise.
        """
        if self._lock.is_mine():  # the call is a signal handler's, and the lane cannot advance before that returns
            return
        try:
            self.wait(task)
        except BaseException as interrupt:
            if not task.done:
                self.health.fail(interrupt)
                self.health.channel.interrupt(interrupt)
                self.abort(self.health.broken)
                retire(self.health.channel, is_destroyed=True)
            raise

    def _unblock(self) -> None:
        """Let the entries for which the first callback waits overtake what is in their way."""
        if isinstance(first := self.first(), Callback):
            for entry in first.awaits:
                entry.lane._lock.attempt(entry.lane._overtake, first, entry)

    def _overtake(self, caller: Callback, entry: Task | Callback) -> None:
        """Move a callback behind the entry for which `caller` waits, if they would otherwise wait for each other."""
        if isinstance(first := self.first(), Callback) and not entry.done:
            waits_elsewhere = any(each.lane is not self and not each.done for each in first.awaits)
            if first is caller or (caller.lane is not self and waits_elsewhere):
                self._move(first, behind=entry)

    def _move(self, callback: Callback, *, behind: Task | Callback) -> None:
        if behind in (entries := self.entries) and (index := entries.index(behind)) > entries.index(callback):
            entries.insert(index + 1, callback)
            entries.remove(callback)

    def start(self, *, at_once: bool = False) -> None:
        """Have the progress thread advance the lane: now, or after NEGLECTED_NS, as the caller often comes to wait."""
        if at_once or self not in in_flight:
            self._neglected_ns = 0 if at_once else now() + NEGLECTED_NS
        in_flight[self] = None
        if at_once:
            engine.alert()
        elif engine.idle:
            engine.wake()

    def hurry(self) -> None:
        """Have the progress thread advance the lane without sleeping, since the rank may block on a future."""
        if self.entries:
            in_flight[self] = None
            engine.mark_urgent(self)

    def drive(self) -> bool:
        """Advance the lane for a thread that does not wait for it, and return whether anything moved."""
        moves_before = self.moves
        if not self._waiting:
            self._unblock()
            self.advance()
            if self.ready_callbacks and engine.is_current():
                self.call_back()
            elif (
                self.ready_callbacks and engine.has_waiter
            ):  # in an unrelated call, whose caller may hold what a callback needs
                engine.mark_urgent(self)
        return self.moves != moves_before

    def is_neglected(self, before_ns: int) -> bool:
        """Return whether no thread waits for the lane, and the time in which its caller may come is over."""
        return not self._waiting and now() > self._neglected_ns

    def drain(self, deadline: float = math.inf, close: str = "") -> bool:
        """Wait until the lane is idle, and then mark the group as unusable for the reason `close`, if there is one.

        Return False if a task is pending at the deadline. Callbacks are always waited for, but not by themselves.
        """
        if current.callback is not None and current.callback.lane is self:
            current.callback.done = True
        while True:
            with self._lock:
                if (entry := self.first()) is None:
                    self.health.broken = self.health.broken or close
                    return True
            is_limited = isinstance(entry, Task) and deadline < math.inf
            if not self.wait(entry, deadline - time.monotonic() if is_limited else None):
                return False

    def abort(self, reason: str) -> None:
        """Mark the group as unusable for this reason, and fail the lane's tasks with DistBackendError."""
        self.health.broken = self.health.broken or reason
        with self._lock:
            for entry in self.entries.copy():
                if isinstance(entry, Task) and not entry.done:
                    entry.error = DistBackendError(self.health.broken)
                    entry.end()
        self.advance()
        self.call_back()
