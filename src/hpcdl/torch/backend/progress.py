"""The pending operations of process groups, and the threads that drive them.

A group's collectives run in one lane, one after the other in the order of their calls; each message has a lane of its
own. A thread that waits for a task drives all lanes, and the progress engine drives them if no thread waits.
So two groups never block each other, in whatever order a rank waits for them.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from threading import get_ident
from typing import Any

from torch.distributed import DistBackendError

from hpcdl.arrays.device import Device
from hpcdl.comm.backoff import Backoff
from hpcdl.comm.meeting import KERNEL_WAIT_NS, Awaited, Queued
from hpcdl.comm.progress import NEGLECTED_NS, drive_all, engine, in_flight
from hpcdl.diagnostics.counts import Counted
from hpcdl.diagnostics.messages import PendingMessage
from hpcdl.diagnostics.record import ABOUT, BEGAN, ENDED, NEEDED, NUMBER, WAITS, Operation, need, now
from hpcdl.errors import MismatchError, RankEndedError
from hpcdl.runtime.plan import Steps
from hpcdl.torch.backend.steps import any_gpu_in_use, on_devices
from hpcdl.torch.private import without_dispatch_modes

QUICK_BYTES = 1 << 20
"""Up to this length, handing a call to another thread costs about as much as the call."""


@dataclass
class Health:
    """Whether a group can still be used. All its lanes share this."""

    channel: Counted
    broken: str = ""
    """Why the group is unusable; empty while it is usable."""
    has_lost_peer: bool = False
    """Whether a message has failed because its peer has left. Messages to other ranks still work, as with gloo."""

    def fail(self, error: BaseException) -> None:
        """Mark the group as unusable, because an operation has failed half-way."""
        self.broken = self.broken or (
            f"this process group cannot be used any more, since an operation on it failed: {error}"
        )


class Task:
    """One operation: its steps, its deadline and its outcome."""

    devices: Sequence[Device] = ()
    """The GPUs of its tensors."""
    deadline = math.inf
    has_begun = done = False
    error: BaseException | None = None
    _awaited: Awaited | None = None
    _first_error: Exception | None = None

    def __init__(
        self,
        steps: Steps,
        operation: Operation,
        timeout_s: float,
        missing: Callable[[Operation], list[str]],
        *tensors: Any,
    ) -> None:
        """Create an operation of a process group from `steps`, a generator that yields the requests to wait for.

        `operation` is its flight recorder entry, a list of fields. `missing` describes the absent ranks after
        `timeout_s`. `tensors` are its inputs and outputs: on a GPU, the steps are ordered after the caller's kernels on
        them.
        """
        if any_gpu_in_use():
            steps, self.devices = on_devices(steps, *tensors)
        self._steps = steps
        # Append the field at index NEEDED as 0, unless the entry has it. It will hold the time at which the caller
        # first blocks on this operation, so that traces can show how much of it overlapped with computation.
        operation[NEEDED:] = operation[NEEDED:] or [0]
        self.operation = operation
        self.timeout_s = timeout_s
        self.missing = missing
        self._lock = threading.Lock()
        self._callbacks: list[Callable[[], object]] = []

    def started(self) -> None:
        """Start the task's timeout, now that all earlier tasks of its queue have ended."""
        self.deadline = time.monotonic() + self.timeout_s
        self.has_begun = True
        # The hang watchdog reads from the flight recorder entry since when a thread has waited (WAITS). A wait on a
        # torch future cannot be observed, so assume that one began when the collective was called (BEGAN).
        self.operation[WAITS] = self.operation[BEGAN]

    def awaited(self, limit_s: float | None) -> None:
        """Note that a thread starts to wait for this task: store the time for the hang watchdog, unless one is stored.

        WAITS is that field of the flight recorder entry. `limit_s`, the wait's own timeout, is used only by the
        override in `MessageTask`.
        """
        self.operation[WAITS] = self.operation[WAITS] or now()

    def left(self) -> None:
        """Handle a `wait(timeout)` that has given up. This does nothing for a collective; messages override it."""

    def close(self) -> None:
        """Release what an abandoned task holds. This does nothing for a collective; messages override it."""

    def lost(self, channel: Counted) -> RankEndedError | None:
        """Return the error with which this collective must fail because a rank has exited, or None if none has.

        The watchdog thread stores its findings as `verdict` on `channel`, the state of the group's communicator. This
        is a method because `MessageTask` overrides it: a send or receive depends only on its own peer.
        """
        return channel.verdict if isinstance(channel.verdict, RankEndedError) else None

    def begin(self) -> None:
        """Start the operation: run its generator until it yields the first request to wait for.

        `go_on_from` starts the timeout and stores that request, or the error, which is raised when the task is next
        polled. torch's dispatch modes are off, so that they do not see the backend's internal tensor operations.
        """
        try:
            with without_dispatch_modes():
                self.go_on_from(next(self._steps, None), None)
        except BaseException as error:
            self.go_on_from(None, error)
            if not isinstance(error, Exception):
                raise  # the user's Ctrl-C

    def go_on_from(self, awaited: Awaited | None, error: BaseException | None) -> None:
        """Mark the task as started, and store the outcome of its generator's first step: a request or an error.

        Callers may take that step before they create a task, since most short operations end in it and need none. The
        next poll (`ended`) tests the request `awaited`, or raises `error`. An interrupt such as Ctrl-C is stored as a
        DistBackendError.
        """
        self.started()
        self._awaited = awaited
        self._first_error = (
            error if isinstance(error, Exception | None) else DistBackendError(f"interrupted by {error!r}")
        )

    def ended(self, lane: Lane, patience_ns: int) -> bool:
        """Poll the operation: run it as far as it can go, and return whether it has ended. Raise if it fails.

        Its generator yields requests. `lane`, the task's queue, tests each, for up to `patience_ns`; the first that is
        still pending ends this call.
        """
        # The progress thread has a current CUDA device of its own.
        if self.devices and engine.is_current():
            self.devices[0].use()  # MPI's calls and the future's callbacks would else open GPU 0
        if not self.has_begun:
            self.started()
        if self._first_error is not None:
            raise self._first_error
        # Hide the steps' tensor operations from torch's dispatch modes. Selective activation checkpointing uses one to
        # count a thread's operations, and needs the same count when it recomputes; but whether a step runs on that
        # thread or on the progress thread depends on timing.
        with without_dispatch_modes():
            try:
                while self._awaited is None or lane.has_passed(self._awaited, patience_ns):
                    if (awaited := next(self._steps, None)) is None:
                        return True
                    self._awaited = awaited
            except BaseException:
                self._steps.close()  # the error may have come from a request, outside the steps
                raise
        return False

    def finish(self, error: BaseException | None = None) -> None:
        """Record the outcome, and run the callbacks."""
        self.error = error
        self.operation[ENDED] = now()
        with self._lock:
            self.done = True
            callbacks, self._callbacks = self._callbacks, []
        # Release the generator and its buffers, unless the task failed half-way and MPI may still write to them.
        if self not in _abandoned:
            self._steps, self._awaited = _NO_STEPS, None
        for callback in callbacks:
            callback()

    def when_done(self, callback: Callable[[], object]) -> None:
        """Run a callback on the thread that completes the task, or now if it is complete."""
        with self._lock:
            if not self.done:
                self._callbacks.append(callback)
                return
        callback()

    @property
    def has_callbacks(self) -> bool:
        """Whether its completion may run the user's code."""
        return bool(self._callbacks)

    def waits_for(self) -> str:
        """Describe the call and the ranks that it waits for, for the message of a timeout."""
        return "\n".join([self.operation[ABOUT].call, *self.missing(self.operation)])


class MessageTask(Task):
    """A send or a receive. As with gloo, its timeout counts from `wait()`: it may be posted long before the peer's."""

    pending: PendingMessage | None = None
    """The record by which the watchdog reports that the peer has left."""

    def lost(self, channel: Counted) -> RankEndedError | None:
        """Return the error that the watchdog thread has set if this message's peer has exited, or None."""
        return self.pending.error if self.pending else None

    def around(self, outer: Callable[[Steps], Steps]) -> None:
        """Wrap the generator of this send or receive in another, `outer`, which adds code before and after it.

        The group uses this to reserve a message's place in the order of posting, since MPI matches by order. Wrapping
        after construction makes that happen before a GPU message waits for the kernels on its tensor.
        """
        self._steps = outer(self._steps)

    def started(self) -> None:
        """Note that the send or receive is posted. Its timeout starts only when a thread waits for it."""
        self.has_begun = True

    def awaited(self, limit_s: float | None) -> None:
        """Note that a thread has called `wait()` on this send or receive, and start its timeout, as gloo does.

        That is the process group's timeout, after which the message fails. It is not started if the caller has passed
        its own, `limit_s`, which ends only that `wait()`.
        """
        super().awaited(limit_s)
        if limit_s is None:
            self.deadline = min(self.deadline, time.monotonic() + self.timeout_s)

    def left(self) -> None:
        """Note that a `wait(timeout)` on this send or receive has timed out, so that the watchdog reports no hang.

        This clears WAITS, the flight recorder's field for the time since which a thread has been waiting.
        """
        # A finite deadline was set by a plain `wait()`, in which another thread is still blocked: keep the field.
        if self.deadline == math.inf:
            self.operation[WAITS] = 0

    def close(self) -> None:
        """Close the generator of an abandoned send or receive, which cancels a pending receive."""
        self._steps.close()


_abandoned: list[Task] = []
"""Tasks that failed half-way. MPI may still write to their buffers, so these are kept."""

_NO_STEPS: Steps = (each for each in range(0))

SUCCEEDED = Task(_NO_STEPS, [0] * NEEDED, 0.0, lambda _: [])
"""Stands for every operation that has ended at its call."""
SUCCEEDED.finish()


class Lane:
    """Tasks that run one after the other."""

    def __init__(self, health: Health) -> None:
        """Create an empty queue of operations that run in order. `health` says whether their group is still usable."""
        self.health = health
        self.tasks: deque[Task] = deque()
        self.moves = 0
        """Grows whenever a request completes or advances, so that callers can tell progress from idling."""
        self.waiting = 0
        """The number of threads that wait for its tasks, and drive them."""
        self._lock = threading.RLock()
        # The thread that is running the tasks, or 0; and the time from which the progress thread may take over.
        self._owner = self._neglected_ns = 0

    def put(self, task: Task) -> None:
        """Queue a task after the earlier ones. If a callback of this queue's tasks adds it, run it now instead."""
        if self.health.broken:
            raise DistBackendError(self.health.broken)
        if self._owner != get_ident():
            self.tasks.append(task)
            return
        # This thread is driving the queue, so the caller is a callback of the task that has just ended. Ranks may have
        # queued different numbers of later tasks, so only the front keeps one order on all. The callback may block on
        # the result, so the task runs now.
        self.tasks.appendleft(task)
        self.wait(task)

    def reserve(self) -> bool:
        """Try to take exclusive use of the queue, so that this thread can begin an operation without queueing it.

        Return False if it has tasks, is in use, or its process group has failed. After True, call `release`.
        """
        if not self._lock.acquire(blocking=False):
            return False
        if self.tasks or self._owner or self.health.broken:
            self._lock.release()
            return False
        self._owner = get_ident()
        return True

    def release(self) -> None:
        """End the exclusive use of the queue that `reserve` has granted to this thread."""
        self._owner = 0
        self._lock.release()

    def advance(self, patience_ns: int = 0) -> None:
        """Run the queued tasks in order until one has to wait. Do nothing if another thread is running them.

        A request of the C extension may block for up to `patience_ns`; an MPI request is only tested.
        """
        if not self._lock.acquire(blocking=False):
            return
        # Nonzero if this call is nested in another of the same thread, as from a task's callback.
        outer_owner = self._owner
        self._owner = get_ident()
        try:
            # A nested call stops after one task, the one that the callback has put at the front. The callback may yet
            # start more collectives, and these must precede the rest of the queue to keep one order on all ranks.
            while self.tasks and self._advance(self.tasks[0], patience_ns) and not outer_owner:
                pass
        finally:
            self._owner = outer_owner
            self._lock.release()

    def has_passed(self, awaited: Awaited, patience_ns: int) -> bool:
        """Return whether a task's request is complete. Increment the counter `moves` if it has made any progress.

        A request of the C extension (`Queued`) may block for up to `patience_ns`; an MPI request is only tested.
        """
        if isinstance(awaited, Queued):
            is_complete = awaited.Test(patience_ns)
            self.moves += is_complete or awaited.moved
        else:
            self.moves += (is_complete := awaited.Test())
        return is_complete

    def _advance(self, task: Task, patience_ns: int) -> bool:
        """Advance the first task of the queue, and return whether it has ended, by success, error or timeout.

        An error that leaves the operation half done makes the process group unusable, and fails all queued tasks. The
        exception is a message whose peer has left: messages to other ranks still work.
        """
        error: BaseException | None = None
        try:
            if not task.ended(self, patience_ns):
                if lost := task.lost(self.health.channel):
                    task.close()
                    raise lost
                if time.monotonic() < task.deadline:
                    return False
                error = DistBackendError(
                    f"timed out after {task.timeout_s:g} s, the timeout of the process group or of this call, in "
                    f"{task.waits_for()}"
                )
        except BaseException as raised:
            error = raised
        # A mismatch or a refused argument ends the call on all ranks before any data has moved.
        if error is not None and not isinstance(error, MismatchError | TypeError | ValueError):
            self._abandon(task)
            if isinstance(task, MessageTask) and isinstance(error, RankEndedError):
                self.health.has_lost_peer = True
            else:
                self.health.fail(error)
        self.tasks.remove(task)
        task.finish(error)
        while self.health.broken and self.tasks:
            self.tasks.popleft().finish(DistBackendError(self.health.broken))
        if error is not None and not isinstance(error, Exception):
            raise error  # the user's Ctrl-C
        return True

    def _abandon(self, task: Task) -> None:
        """Keep a failed task alive, as MPI may still write to its buffers, and record it as unfinished.

        The communicator's state keeps the sequence number of the first operation that this rank has given up.
        """
        _abandoned.append(task)
        self.health.channel.unfinished = self.health.channel.unfinished or task.operation[NUMBER]

    def wait(self, task: Task, limit_s: float | None = None) -> bool:
        """Run the queued tasks on this thread until `task` is complete. Return False if `limit_s` passes first.

        Between polls it also advances the rank's other operations in flight, and backs off while none makes progress.
        """
        need(task.operation)  # record for traces when the caller began to block on it
        deadline = math.inf if limit_s is None else time.monotonic() + limit_s
        backoff = None
        self.waiting += 1
        try:
            while not task.done:
                moves_before = self.moves
                # Block briefly in the C extension, as a turn of this loop takes as long as a short collective. The
                # progress thread (`engine`) only polls, since it serves other operations too.
                self.advance(0 if (backoff and backoff.is_long) or engine.is_current() else KERNEL_WAIT_NS)
                if task.done:
                    break
                if time.monotonic() > deadline:
                    return False
                backoff = backoff or Backoff()
                # Advance this rank's other operations too, since a peer may need one of them first. `in_flight` has
                # others if its length exceeds 1, or 0 when this queue is not in it. The pause is told whether anything
                # progressed.
                backoff.pause(self.moves != moves_before or (len(in_flight) > (self in in_flight) and drive_all(self)))
        finally:
            self.waiting -= 1
            self._leave_if_empty()  # an empty queue is taken off the progress thread's list
        return True

    def start(self, *, at_once: bool) -> None:
        """Register this queue with the progress thread (`engine`), which advances it while no thread waits for it.

        That begins now if `at_once`, and else after NEGLECTED_NS, since the caller often comes to wait by itself.
        """
        if self._owner == get_ident():  # in a callback, whose task has run already
            return
        if at_once or self not in in_flight:
            self._neglected_ns = 0 if at_once else now() + NEGLECTED_NS
        in_flight[self] = None
        if at_once:
            engine.alert()
        elif engine.idle:
            engine.wake()

    def hurry(self) -> None:
        """Make sure that the queued tasks advance while the rank blocks on a future, which advances nothing itself.

        The calling thread tries to complete a single short call on CPU tensors, unless a thread (`_owner`) is already
        running the queue. The progress thread (`engine`) gets whatever remains.
        """
        tasks = self.tasks.copy()
        for task in tasks:
            need(task.operation)  # record for traces when the caller began to block on it
        if len(tasks) == 1 and not (self._owner or task.devices) and task.operation[ABOUT].nbytes <= QUICK_BYTES:
            self.advance(KERNEL_WAIT_NS)  # may block this long in the C extension (the "kernel"; not a GPU's)
            self._leave_if_empty()
        if self.tasks:
            engine.hurry(self)

    def drive(self) -> bool:
        """Advance the queued tasks without blocking, and return whether any made progress.

        The progress thread (`engine`) calls this, and so does a user's thread that waits for some other operation. A
        user's thread leaves tasks that have callbacks to the progress thread.
        """
        moves_before = self.moves
        tasks = self.tasks.copy()
        if not engine.is_current() and any(task.has_callbacks for task in tasks):
            # A callback must not run inside an unrelated call, whose caller may hold what it needs.
            if engine.attended:  # the progress thread is resting, as it expects a waiting thread to do all the work
                engine.hurry(self)
        elif self._owner != get_ident() and not self.waiting:
            # This thread is not already inside the queue's tasks, and no thread is advancing them in `wait`.
            self.advance()
        self._leave_if_empty()
        return self.moves != moves_before

    def _leave_if_empty(self) -> None:
        """If this queue is empty, remove it from `in_flight`, the dict of what the progress thread has to advance.

        No lock is held, so another thread may queue a task between the test and the removal. In that case, put the
        queue back and alert the progress thread.
        """
        # A queue's value in the dict is None, so `pop` returns None exactly if the queue was there.
        if not self.tasks and in_flight.pop(self, self) is None and self.tasks:  # another thread has just queued one
            in_flight[self] = None
            engine.alert()

    def is_neglected(self, before_ns: int) -> bool:
        """Return whether the progress thread should advance this queue, because no other thread does.

        That is so if no thread is blocked in `wait` on its tasks, and the grace period in which the caller may still
        come to do that is over. The progress thread passes an age limit, `before_ns`, to everything that it polls; a
        queue has its own, `_neglected_ns`.
        """
        return not self.waiting and now() > self._neglected_ns

    def abort(self, why: str) -> None:
        """Mark the process group as unusable for the reason `why`, and fail all queued tasks with DistBackendError."""
        self.health.broken = self.health.broken or why
        with self._lock:
            while self.tasks:
                task = self.tasks.popleft()
                self._abandon(task)
                task.close()
                task.finish(DistBackendError(self.health.broken))
