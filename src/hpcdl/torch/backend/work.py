"""The `Work` that an operation of a process group returns. It raises the operation's error wherever the result is used.

torch's own works, made from futures, would lose the error: `wait()` returns True, and DDP reads a missing result.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import count
from typing import Any

import torch
from torch import Tensor
from torch.distributed import DistBackendError, Work
from torch.futures import Future

from hpcdl.torch.backend.progress import Lane, Task
from hpcdl.torch.private import (
    at_the_end_of_backward,
    called_by_ddp,
    in_backward,
    never_compiled,
    running_node,
    tensors_in,
    track_work,
    wait_for_tracked,
)

NO_LIMIT = timedelta(0)

_tracked: dict[int, list[Task]] = {}
"""By the address of a storage, the tasks that torch has been given for `wait_tensor` on it."""


@never_compiled
class GroupWork(Work):
    """torch's handle of an operation, which is a task in a lane."""

    _future: Future[Any] | None = None
    _tracked: Sequence[tuple[int, Tensor]] = ()

    def __init__(self, lane: Lane, task: Task, outputs: Sequence[Any]) -> None:
        """Wrap `task`, an operation in the queue `lane`, as a torch `Work` whose result is `outputs`."""
        super().__init__()
        self._lane = lane
        self._task = task
        self._outputs = outputs

    def track(self) -> None:
        """Let torch's `wait_tensor` on an output wait for this work. torch does that only for its backends in C++."""
        dense = [each for each in tensors_in(self._outputs) if each.layout is torch.strided]
        self._tracked = [(each.untyped_storage().data_ptr(), each) for each in dense]
        # torch registers works by storage, so `_untrack` must know all tasks that write to each.
        for address, tensor in self._tracked:
            _tracked.setdefault(address, []).append(self._task)
            track_work(tensor, self)

    def _untrack(self) -> None:
        """Make torch drop its reference to this work, which `track` has registered for `wait_tensor`.

        torch can only drop all works of a storage at once, so this happens when the last of them is done.
        """
        tracked, self._tracked = self._tracked, ()
        for address, tensor in tracked:
            if address in _tracked and all(task.done for task in _tracked[address]):
                del _tracked[address]
                with suppress(Exception):  # an error is for whoever waits for the work that has failed
                    wait_for_tracked(tensor)

    def is_completed(self) -> bool:
        """Return whether the operation has succeeded or failed. Advance it without blocking."""
        if not self._task.done:
            self._lane.advance()
        return self._task.done

    def is_success(self) -> bool:
        """Return whether the operation has completed without an error."""
        return self.is_completed() and self._task.error is None

    def exception(self) -> BaseException | None:
        """Return the operation's error, or None if it has not failed."""
        return self._task.error

    def wait(self, timeout: timedelta = NO_LIMIT) -> bool:
        """Block until the operation has completed, and return True. If it has failed, every call raises its error.

        After `timeout`, raise DistBackendError and leave it running. After the group's timeout the operation fails.
        """
        if not self._task.done:
            limit_s = timeout.total_seconds() if timeout > NO_LIMIT else None
            # Tell the hang watchdog of this wait; `left` takes that back for a send or receive.
            self._task.awaited(limit_s)
            if not self._lane.wait(self._task, limit_s):
                self._task.left()
                raise DistBackendError(f"not complete after {limit_s:g} s, and still running: {self._task.waits_for()}")
        # Drop the reference that torch holds for `wait_tensor`.
        if self._tracked:
            self._untrack()
        if self._task.error is not None:
            raise self._task.error
        return True

    def synchronize(self) -> None:
        """Wait. A completed operation has also finished on its device."""
        self.wait()

    def block_current_stream(self) -> None:
        """Wait on the host: this backend leaves no pending work on a stream."""
        self.wait()

    def result(self) -> list[Tensor]:
        """Wait, and return the output tensors."""
        self.wait()
        return list(self._outputs)

    def get_future(self) -> Future[Any]:
        """Return a future of the output tensors. It raises the operation's error, in C++ too."""
        if self._future is None:
            self._future = _future_of([self], self._value, is_for_ddp=called_by_ddp())
        return self._future

    def _value(self) -> list[Any]:
        """Return the output tensors of the finished operation, or raise its error."""
        if self._task.error is not None:
            raise self._task.error
        return list(self._outputs)


class Together(Work):
    """One work that stands for several, as after a coalesced batch."""

    def __init__(self, works: Sequence[GroupWork]) -> None:
        """Combine several works into one, which is complete when all of them are."""
        super().__init__()
        self._works = list(works)

    def is_completed(self) -> bool:
        """Return whether all have succeeded or failed."""
        return all(work.is_completed() for work in self._works)

    def is_success(self) -> bool:
        """Return whether all have completed without an error."""
        return all(work.is_success() for work in self._works)

    def wait(self, timeout: timedelta = NO_LIMIT) -> bool:
        """Wait for each in turn, and return True. Raise the first error."""
        for work in self._works:
            work.wait(timeout)
        return True

    def result(self) -> list[Tensor]:
        """Wait, and return the output tensors of all."""
        return [tensor for work in self._works for tensor in work.result()]

    def get_future(self) -> Future[Any]:
        """Return a future that, once all operations of this batch have ended, holds a list of their output tensors."""
        works = self._works
        return _future_of(works, lambda: [each for work in works for each in work._value()])


def _future_of(works: Sequence[GroupWork], value: Callable[[], list[Any]], *, is_for_ddp: bool = False) -> Future[Any]:
    """Return a future that, once all works have ended, holds what `value()` returns or raises.

    Blocking on a future advances nothing, so this also arranges for the works to be advanced: by the progress thread,
    or, with `is_for_ddp`, by the caller at the end of backward, where DistributedDataParallel waits for them.
    """
    tasks = [work._task for work in works]
    # Given its GPUs, a future runs callbacks on separate streams, and makes a waiter's stream wait for those.
    devices = {device.name for task in tasks for device in task.devices}
    all_done: Future[None] = Future(devices=[*devices])
    # A future that is set to an exception from Python holds it as its value, and C++ would take that for tensors. One
    # whose callback raises fails in C++ as well.
    future = all_done.then(lambda _: value())
    done_count = count(1)
    for task in tasks:
        if not task.done:
            task.awaited(None)  # counts as a wait from now on, for the hang watchdog and the group's timeout
        task.when_done(lambda: all_done.set_result(None) if next(done_count) == len(tasks) else None)
    for work in works:
        if work._task.done:
            continue
        # `_lane` is the work's queue. `hurry` has the progress thread poll it without sleeping, which would take the
        # CPU from a running backward pass. `start` has that thread poll it at its normal pace.
        if not in_backward():
            work._lane.hurry()
        elif is_for_ddp:
            at_the_end_of_backward(partial(_complete, work))
        else:
            work._lane.start(at_once=True)  # a hook may block on it sooner
            at_the_end_of_backward(work._lane.hurry)
    if not tasks:
        all_done.set_result(None)
    return future


def _complete(work: GroupWork) -> None:
    """Drive one of DDP's works to its end, just before DDP would block on its future.

    If an outer backward pass is still running, do not block it: leave the work to the progress thread.
    """
    if running_node() is None:
        work._lane.wait(work._task)
    else:  # only the inner pass of a reentrant checkpoint has ended
        work._lane.hurry()
