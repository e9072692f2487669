"""Operations of process groups under way, and who drives them.

A group's collectives run in one lane, one after the other in the order of their calls; each message has a lane of its
own. Who waits for a task drives its lane; what nobody waits for the library's progress engine drives.
So two groups in flight never wait for each other, whatever the order in which a rank waits for them.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from threading import get_ident
from typing import Any

from torch.distributed import DistBackendError

from hpcdl.arrays.device import Device
from hpcdl.comm.meeting import NAP_S, PATIENCE_S, Awaited, Queued
from hpcdl.comm.progress import drive_all, engine, in_flight
from hpcdl.diagnostics.record import ABOUT, BEGAN, ENDED, NEEDED, WAITS, Operation, need, now
from hpcdl.errors import MismatchError
from hpcdl.runtime.plan import Steps, Work
from hpcdl.torch.backend.steps import any_gpu_in_use, on_devices
from hpcdl.torch.private import without_dispatch_modes


@dataclass
class Health:
    """Can the group still be used? Shared by all its lanes."""

    broken: str = ""
    """Why not."""


class Task:
    """One operation: its steps, when it is too late for it, and how it has ended."""

    devices: Sequence[Device] = ()
    """The GPUs of its tensors."""

    def __init__(
        self,
        steps: Steps,
        operation: Operation,
        timeout_s: float,
        missing: Callable[[Operation], list[str]],
        *tensors: Any,
    ) -> None:
        """`tensors` are all that it reads or writes. The steps are ordered after the caller's kernels on them."""
        if any_gpu_in_use():
            steps, self.devices = on_devices(steps, *tensors)
        self._steps: Steps | None = steps
        self._work: Work | None = None
        operation[NEEDED:] = [0]
        self.operation, self.timeout_s, self.missing = operation, timeout_s, missing
        self.deadline = math.inf
        self.done = False
        self.error: BaseException | None = None
        self._lock = threading.Lock()
        self._then: list[Callable[[], object]] = []

    def started(self) -> None:
        """Its turn has come, and its time counts from now."""
        self.deadline = time.monotonic() + self.timeout_s
        self.operation[WAITS] = self.operation[BEGAN]  # whoever has called it may wait in ways that nobody sees

    def awaited(self, limit_s: float | None) -> None:
        """Somebody waits for it from now on, which the watch must know; for so long, or until it is over."""
        self.operation[WAITS] = self.operation[WAITS] or now()

    def left(self) -> None:
        """Whoever waited has reached their own limit."""

    def close(self) -> None:
        """It is given up half-way."""

    def begin(self) -> Work:
        """Take the steps up to the first that has to wait."""
        assert self._steps is not None
        with without_dispatch_modes():
            self._work = Work(self._steps, self.operation, aside=True)
        self.started()
        return self._work

    def ended(self, lane: Lane) -> bool:
        """Go on as far as it goes without waiting; has it ended?"""
        if self.devices and engine.is_current():
            self.devices[0].use()  # MPI's calls and the future's callbacks would else open GPU 0
        work = self._work or self.begin()

        def passed(awaited: Awaited) -> bool:
            there = awaited.Test()
            lane.moves += there or (isinstance(awaited, Queued) and awaited.moved)
            return there

        # Timing decides which thread runs a step, and selective activation checkpointing counts a thread's operators.
        with without_dispatch_modes():
            return work.go_on(passed)

    def finish(self, error: BaseException | None = None) -> None:
        """It is over; what waits for that is called."""
        self.error = error
        self.operation[ENDED] = now()
        with self._lock:
            self.done = True
            callbacks, self._then = self._then, []
        if self not in _abandoned:
            self._steps = self._work = None
        for callback in callbacks:
            callback()

    def when_done(self, callback: Callable[[], object]) -> None:
        """Call it when it is over, on the thread that finds this out; at once if it is."""
        with self._lock:
            if not self.done:
                self._then.append(callback)
                return
        callback()

    @property
    def has_callbacks(self) -> bool:
        """Whether its end runs code of the user's."""
        return bool(self._then)

    def waits_for(self) -> str:
        """What it is, and what stands in the way, in lines."""
        return "\n".join([self.operation[ABOUT].call, *self.missing(self.operation)])


class MessageTask(Task):
    """A send or a receive. As with gloo its time counts from wait(): it may be posted long before the peer's."""

    def around(self, outer: Callable[[Steps], Steps]) -> None:
        """Wrap all its steps, the wait for the communication stream included."""
        assert self._steps is not None
        self._steps = outer(self._steps)

    def started(self) -> None:
        """It is posted."""

    def awaited(self, limit_s: float | None) -> None:
        """Start the group's timeout, unless the wait has a limit of its own."""
        super().awaited(limit_s)
        if limit_s is None:
            self.deadline = min(self.deadline, time.monotonic() + self.timeout_s)

    def left(self) -> None:
        """Nobody waits any more, unless somebody does without a limit."""
        if self.deadline == math.inf:
            self.operation[WAITS] = 0

    def close(self) -> None:
        """End its steps, which cancels a receive."""
        if self._steps is not None:
            self._steps.close()


_abandoned: list[Task] = []
"""They failed half-way. MPI may still write to their buffers, so these are kept."""


class Lane:
    """Tasks that run one after the other."""

    def __init__(self, health: Health) -> None:
        self.health = health
        self.tasks: deque[Task] = deque()
        self.moves = 0
        """Counts steps: has anything moved since?"""
        self.waiting = 0
        """So many wait for a task in it, and drive it."""
        self._lock = threading.RLock()
        self._owner = 0

    def put(self, task: Task) -> None:
        """Have it done behind what was put there before."""
        if self.health.broken:
            raise DistBackendError(self.health.broken)
        if self._owner != get_ident():
            self.tasks.append(task)
            return
        # Called from a callback of the task that has just ended. Its place is here on every rank, however much each has
        # put into the lane meanwhile; and the callback may block on the result, so it is run now.
        self.tasks.appendleft(task)
        self.wait(task)

    def advance(self) -> None:
        """Go on as far as it goes without waiting, unless another thread is at it."""
        if not self._lock.acquire(blocking=False):
            return
        outer, self._owner = self._owner, get_ident()
        try:
            # In a callback no more than the one that it has put in is run: it may put in another, ahead of the rest.
            while self.tasks and self._advance(self.tasks[0]) and not outer:
                pass
        finally:
            self._owner = outer
            self._lock.release()

    def _advance(self, task: Task) -> bool:
        error: BaseException | None = None
        try:
            if not task.ended(self):
                if time.monotonic() < task.deadline:
                    return False
                error = DistBackendError(
                    f"timed out after {task.timeout_s:g} s, the timeout of the process group or of this call, in "
                    f"{task.waits_for()}"
                )
        except BaseException as raised:
            error = raised
        # What the ranks do not agree on, and what some rank has refused, is over on all of them before any data moved.
        if error is not None and not isinstance(error, MismatchError | TypeError | ValueError):
            _abandoned.append(task)
            self.health.broken = self.health.broken or (
                f"this process group cannot be used any more, since an operation on it failed: {error}"
            )
        self.tasks.remove(task)
        task.finish(error)
        while self.health.broken and self.tasks:
            self.tasks.popleft().finish(DistBackendError(self.health.broken))
        if error is not None and not isinstance(error, Exception):
            raise error  # the user's Ctrl-C
        return True

    def wait(self, task: Task, limit_s: float | None = None) -> bool:
        """Drive until it is over; False if it is not by then."""
        pause = Pause()
        need(task.operation)
        until = None if limit_s is None else time.monotonic() + limit_s
        self.waiting += 1
        try:
            while not task.done:
                before = self.moves
                self.advance()
                if task.done:
                    break
                if until is not None and time.monotonic() > until:
                    return False
                pause(self.moves != before)
                if engine.is_current():  # in a callback: nobody else looks after the rest
                    drive_all(self)
        finally:
            self.waiting -= 1
            self._leave_if_empty()
        return True

    def start(self) -> None:
        """See to it that what is in the lane is done, whether somebody waits for it or not."""
        if self._owner != get_ident():  # a callback's own has been done, and the rest comes behind it
            in_flight[self] = None
            engine.alert()

    def hurry(self) -> None:
        """The rank may be blocked on a future of this lane from now on, which drives nothing."""
        for task in self.tasks.copy():
            need(task.operation)
        if self.tasks:
            engine.hurry(self)

    def drive(self) -> bool:
        """Advance for the progress engine, and return whether anything moved."""
        before, tasks = self.moves, self.tasks.copy()
        if not engine.is_current() and any(task.has_callbacks for task in tasks):
            # A callback must not run inside an unrelated call, whose caller may hold what it needs.
            if engine.attended:
                engine.hurry(self)
        elif self._owner != get_ident() and not self.waiting:
            self.advance()
        self._leave_if_empty()
        return self.moves != before

    def _leave_if_empty(self) -> None:
        if not self.tasks and in_flight.pop(self, self) is None and self.tasks:  # one was put there just now
            in_flight[self] = None
            engine.alert()

    def is_neglected(self, before_ns: int) -> bool:
        """Return whether nobody waits for it. Its tasks do not begin until somebody drives it."""
        return not self.waiting

    def abort(self, why: str) -> None:
        """Give up all that is in the lane."""
        self.health.broken = self.health.broken or why
        with self._lock:
            while self.tasks:
                task = self.tasks.popleft()
                _abandoned.append(task)
                task.close()
                task.finish(DistBackendError(self.health.broken))


class Pause:
    """What to do between two turns in which nothing has moved: give the core to others, then sleep."""

    def __init__(self) -> None:
        self._patient_until = 0.0

    def __call__(self, moved: bool) -> None:
        if moved:
            self._patient_until = 0.0
            return
        now_s = time.monotonic()
        self._patient_until = self._patient_until or now_s + PATIENCE_S
        if now_s < self._patient_until:
            os.sched_yield()
        else:
            time.sleep(NAP_S)
