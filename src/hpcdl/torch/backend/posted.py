"""The work of a send or a receive.

MPI moves a posted message by itself, and most are soon waited for. So a message gets a lane and a task, with their
timeout and their watch for a lost peer, only if it takes longer or is asked for more than `wait()`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import timedelta
from functools import cached_property
from typing import Any

from torch import Tensor

from hpcdl.comm.backoff import Backoff
from hpcdl.comm.progress import NEGLECTED_NS, engine, in_flight
from hpcdl.diagnostics.record import BEGAN, ENDED, NEEDED, Operation, now
from hpcdl.runtime.plan import Steps
from hpcdl.torch.backend.progress import SUCCEEDED, Lane, Task
from hpcdl.torch.backend.work import NO_LIMIT, GroupWork
from hpcdl.torch.private import never_compiled


@never_compiled
class MessageWork(GroupWork):
    """A message on its way, as torch sees it."""

    _awaited: Any = None
    _is_bare = True
    """Whether it has neither ended nor got a task."""

    def __init__(
        self,
        collectives: Lane,
        operation: Operation,
        steps: Steps,
        tensor: Tensor,
        source: list[int],
        new_task: Callable[[], tuple[Lane, Task]],
    ) -> None:
        """Describe a message of the group whose collectives have that lane.

        A receive's steps append the sender to `source`. `new_task` returns a new lane that holds a task of the steps.
        """
        super(GroupWork, self).__init__()
        self.collectives, self._operation, self._steps, self._outputs = collectives, operation, steps, (tensor,)
        self._source, self._new_task, self._lock = source, new_task, threading.RLock()

    @cached_property
    def _lane(self) -> Lane:  # type: ignore[override]
        self.give_task()
        return self._lane

    @cached_property
    def _task(self) -> Task:  # type: ignore[override]
        self.give_task()
        return self._task

    def post(self, *, tests: bool) -> None:
        """Give the message to MPI, and leave it to whoever waits for it, or else to the progress thread."""
        self._poll(0 if tests else None)
        if self._is_bare:
            in_flight[self] = None
            if engine.idle:
                engine.wake()

    def wait(self, timeout: timedelta = NO_LIMIT) -> bool:
        """Wait until the message has been sent or received. Raise its error if it has failed."""
        if self._is_bare:
            self._operation[NEEDED] = began = now()
            self._poll(began + NEGLECTED_NS)
        return (self._task is SUCCEEDED and not self._tracked) or super().wait(timeout)

    def _poll(self, until_ns: int | None) -> None:
        """Take the steps for as long as their requests complete before that time. With None only take the first."""
        with self._lock:
            if not self._is_bare:
                return
            backoff: Backoff | None = None
            try:
                awaited = self._awaited = next(self._steps) if self._awaited is None else self._awaited
                while until_ns is not None and awaited is not None:
                    if awaited.Test():
                        awaited = self._awaited = next(self._steps, None)
                    elif now() > until_ns:
                        break
                    else:
                        (backoff := backoff or Backoff()).pause()
            except BaseException as error:
                self._steps.close()  # the error may have come from a request, outside the steps
                self.give_task(error)
                if not isinstance(error, Exception):
                    raise  # the user's Ctrl-C
                return
            if awaited is None:
                self._lane, self._task = self.collectives, SUCCEEDED
                self._is_bare, self._operation[ENDED] = False, now()
                in_flight.pop(self, None)

    def give_task(self, error: BaseException | None = None, *, at_once: bool = False) -> None:
        """Hand the remaining steps, or their error, to a task. `at_once` is as for `Lane.start`."""
        with self._lock:
            if not self._is_bare:
                return
            lane, task = self._lane, self._task = self._new_task()
            self._is_bare = False
            if self._awaited is not None or error is not None:
                task.go_on_from(self._awaited, error)
            task.begin() if task.devices else lane.advance()  # posts it, unless it has to wait for a GPU
            if not task.done:
                lane.start(at_once=at_once or bool(task.devices))
            in_flight.pop(self, None)

    def drive(self) -> bool:
        """Test it for a thread that does not wait for it, and give it a task once it is old."""
        if self._lock.acquire(blocking=False):
            try:
                self.give_task() if self.is_neglected(now() - NEGLECTED_NS) else self._poll(0)
            finally:
                self._lock.release()
        return False

    def is_neglected(self, before_ns: int) -> bool:
        """Return whether it began before that time."""
        return bool(self._operation[BEGAN] < before_ns)

    def source_rank(self) -> int:
        """Return the sender's rank in the group, or -1 unless this is a receive that has completed."""
        return self._source[0] if self._source else -1

    _source_rank = source_rank
