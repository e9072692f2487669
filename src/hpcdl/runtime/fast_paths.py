"""Where the public collectives enter the runtime. Each tries the kernel's shortcut, and else goes on to call.py.

The shortcut binds, checks and runs a call without any Python code, if its plan is cached and its arrays are contiguous
host memory. A helper's call would noticeably slow a short collective, so these functions repeat a few lines.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from mpi4py import MPI
from numpy import ndarray

from hpcdl.arrays.host import Array, is_writable_slice
from hpcdl.arrays.torch import PLAIN_TENSORS
from hpcdl.comm.agreement import wait_for_check
from hpcdl.comm.channel import Channel, last_lookup
from hpcdl.comm.channel import channel as channel_of
from hpcdl.comm.progress import engine, in_flight
from hpcdl.comm.start_and_wait import KERNEL_WAIT_NS, PRIVATE
from hpcdl.diagnostics.record import CHECKED, ENDED, WAIT_STARTED, WAITS, now
from hpcdl.kernel import Run
from hpcdl.kernel.instructions import DONE
from hpcdl.runtime.arguments import (
    ALLOCATING,
    WITH_ROLES,
    bind,
    bind_any,
    bind_later,
    mark_modified,
    new_out,
    shard_of,
    storage_of,
    with_counts,
)
from hpcdl.runtime.call import rejoin, run_barrier, run_blocking, start_bound, start_nonblocking
from hpcdl.runtime.compile.signature import ELEMENTWISE
from hpcdl.runtime.gpu import shortcut as gpu_shortcut
from hpcdl.runtime.host.shortcut import COMPLETED, PendingCall, shortcut, shortcut_check
from hpcdl.runtime.plan import BLOCKING, NO_WAIT_NS, NONBLOCKING, Steps, Work, finish
from hpcdl.utils.locks import TryLock

_ONE_ARRAY_ON_SOME_RANKS = frozenset(("reduce", "gather", "scatter", "exscan"))
"""Those ranks are all but the root; in an exclusive scan it is rank 0, which is passed as its root."""
_IN_PLACE_ON_ALL_RANKS = ELEMENTWISE - _ONE_ARRAY_ON_SOME_RANKS
COPIED_BYTES = 1 << 16
"""Up to this length a slice takes the shortcut as a copy. Only the general path tells all ranks of a lack of memory."""
NOT_YET = 0
"""In the flight recorder, the time of what has not happened."""


def run(
    comm: MPI.Comm | None,
    collective: str,
    x: Array,
    op: Any,
    algorithm: Any,
    out: Array,
    root: int = 0,
    counts: Any = None,
) -> Any:
    """Run a blocking collective, and return its result: by the shortcut if possible, else by the general path.

    runtime/host/shortcut.py lists what the shortcut returns. It waits for up to KERNEL_WAIT_NS.
    """
    last_comm, channel = last_lookup.comm_and_channel
    if comm is not last_comm or channel.interrupted:
        channel = channel_of(comm, is_call=True)
    if not in_flight:  # the kernel would not advance other calls while it waits
        source = x
        target = out
        result = x if out is None else out
        if collective in WITH_ROLES:
            if out is None and collective in ALLOCATING:
                out = target = result = _try_new_out(channel, collective, x, root)
            if collective in _ONE_ARRAY_ON_SOME_RANKS and (channel.rank == root) == (collective == "exscan"):
                source, target, result = (out, None, out) if collective == "scatter" else (x, None, None)
        try:
            started = shortcut(
                channel.port, channel.cache, collective, source, op, algorithm, target, root, KERNEL_WAIT_NS, counts
            )
            if started is COMPLETED:
                return result
            if type(started) is slice:
                return shard_of(x, started)
            if started is not None:
                return _wait_for_shortcut(channel, started, result, (x, out))
            if out is None and _may_run_on_a_copy(collective, x):
                copy = x.copy()
                started = shortcut(
                    channel.port, channel.cache, collective, copy, op, algorithm, None, root, KERNEL_WAIT_NS
                )
                if started is not None:
                    x[...] = copy if started is COMPLETED else _wait_for_shortcut(channel, started, copy, (copy, None))
                    return x
        except BaseException as error:
            channel.interrupt(error, x, out)  # mark the communicator unusable, unless all ranks raise
            raise
    if collective == "allreduce" and out is None and (way := gpu_shortcut.find(channel, x, op, algorithm)):
        try:
            if isinstance(way, gpu_shortcut.ByIpc):
                return way.run(channel, x, op, algorithm)
            copy = way.array
            started = None
            if not in_flight:
                started = shortcut(
                    channel.port, channel.cache, collective, copy, op, algorithm, None, 0, KERNEL_WAIT_NS
                )
            if started is None:
                run_blocking(channel, collective, copy, op, algorithm, None, root, counts)
            elif started is not COMPLETED:
                _wait_for_shortcut(channel, started, copy, (copy, None))
            way.device.upload_now(copy, x)
            return x
        except BaseException as error:
            channel.interrupt(error, x, way)
            raise
    return run_blocking(channel, collective, x, op, algorithm, out, root, counts)


def _may_run_on_a_copy(collective: str, x: Array) -> bool:
    """Return whether a call in place is on a short slice, such as `x[:, :k]`, which the shortcut cannot take itself."""
    return is_writable_slice(x) and x.nbytes <= COPIED_BYTES and collective in _IN_PLACE_ON_ALL_RANKS


def _try_new_out(channel: Channel, collective: str, x: Array, root: int) -> Array:
    """Return `new_out`, or None if that fails. The general path then tries again, and raises on all ranks."""
    try:
        return new_out(channel, collective, x, root)
    except Exception:
        return None


def _wait_for_shortcut(channel: Channel, pending: PendingCall, result: Any, arrays: tuple[Array, Array]) -> Any:
    """Wait for a blocking call that the shortcut has started but not completed, and return its result."""
    compiled, _, operation, _ = pending
    if compiled.returns_shard:
        result = shard_of(result, compiled.share)
    try:
        return finish(_steps_after_shortcut(channel, BLOCKING, pending, result, arrays))
    finally:
        operation[ENDED] = now()


def _steps_after_shortcut(channel: Channel, form: str, pending: PendingCall, result: Any, keep_alive: Any) -> Steps:
    """Return the steps that finish a call which the shortcut has started. `keep_alive` begins with x and out."""
    compiled, buffers, operation, check = pending
    rebind = None
    if compiled.keeps_order:
        call = compiled.signature
        x, out, *_ = keep_alive
        rebind = partial(bind_any, channel, call.collective, x, call.op, call.algorithm, out, call.root)
    return rejoin(channel, operation, form, (compiled, buffers, PRIVATE, result, None), check, keep_alive, rebind)


def start(
    comm: MPI.Comm | None,
    collective: str,
    x: Array,
    op: Any,
    algorithm: Any,
    out: Array,
    root: int = 0,
    counts: Any = None,
) -> Work:
    """Start a non-blocking collective, by the shortcut if possible, and return its `Work`."""
    last_comm, channel = last_lookup.comm_and_channel
    if comm is not last_comm or channel.interrupted:
        channel = channel_of(comm, waits=False, is_call=True)
    if out is None and collective in ALLOCATING:
        out = _try_new_out(channel, collective, x, root)
    has_tensor = type(x) in PLAIN_TENSORS or type(out) in PLAIN_TENSORS
    keep_alive = (x, out, storage_of(x), storage_of(out)) if has_tensor else (x, out)
    if channel.opening is not None:
        capture = partial(with_counts, bind_later, channel, collective, x, op, algorithm, out, root, counts)
        return start_bound(channel, capture, keep_alive)
    source = x
    target = out
    result = x if out is None else out
    if collective in _ONE_ARRAY_ON_SOME_RANKS and (channel.rank == root) == (collective == "exscan"):
        source, target, result = (out, None, out) if collective == "scatter" else (x, None, None)
    try:
        pending = shortcut(
            channel.port, channel.cache, collective, source, op, algorithm, target, root, NO_WAIT_NS, counts
        )
        if pending:
            if pending[0].returns_shard:
                result = shard_of(x, pending[0].share)
            return QueuedWork(channel, pending, result, keep_alive)
    except BaseException as error:
        channel.interrupt(error, keep_alive)
        raise
    binder = bind if counts is None else partial(with_counts, bind)
    bind_and_compile = partial(binder, channel, collective, x, op, algorithm, out, root, counts)
    return start_nonblocking(channel, bind_and_compile, keep_alive)


def barrier(comm: MPI.Comm | None) -> None:
    """Block until all ranks have called it: by the shortcut if possible."""
    last_comm, channel = last_lookup.comm_and_channel
    if comm is not last_comm or channel.interrupted:
        channel = channel_of(comm, is_call=True)
    try:
        started = None if in_flight else shortcut_check(channel.port, channel.barrier, KERNEL_WAIT_NS)
        if started is COMPLETED:
            return
        if started is not None:
            _, _, operation, check = started
            try:
                finish(wait_for_check(channel, operation, "barrier", check))
            finally:
                operation[ENDED] = now()
            return
    except BaseException as error:
        channel.interrupt(error)
        raise
    run_barrier(channel)


class QueuedWork(Work):
    """A non-blocking call started by the shortcut. It gets steps only if it takes long or the check fails."""

    _has_steps = False
    _make_result: Callable[[Any], Any] = staticmethod(mark_modified)

    def __init__(self, channel: Channel, pending: PendingCall, result: Any, keep_alive: object) -> None:
        """Register a call that the kernel has started as in flight."""
        self._channel = channel
        _, _, self._operation, _ = pending
        self._operation[WAITS] = NOT_YET
        self._operation.append(NOT_YET)  # the field WAIT_STARTED
        self._unclaimed = [(pending, result, keep_alive)]  # one thread gets to pop it, which is cheaper than a lock
        in_flight[self] = channel
        if engine.idle:
            engine.wake()

    def is_neglected(self, before_ns: int) -> bool:
        """Return whether the call began before that time and no thread is waiting for it."""
        return (bool(self._unclaimed) or self._has_steps) and super().is_neglected(before_ns)  # else `wait` has it

    def wait(self) -> None:
        """Block until the call is complete, in the kernel if that is quick. Raise its error if it failed."""
        self._operation[WAIT_STARTED] = self._operation[WAIT_STARTED] or now()
        if not self._try_in_kernel(KERNEL_WAIT_NS):
            super().wait()

    def _advance(self, is_done: Any) -> None:
        """Poll the kernel the first time; from then on advance the steps, as `Work._advance` does."""
        if self._unclaimed:
            self._try_in_kernel(NO_WAIT_NS)
        if self._has_steps:
            super()._advance(is_done)

    def _try_in_kernel(self, patience_ns: int) -> bool:
        """Let the kernel complete the call within `patience_ns`, and return whether it did.

        If it did not, create the steps that finish the call. Only the first attempt does anything.
        """
        channel = self._channel
        references = self._unclaimed[:]  # keeps the arrays alive after an interrupt
        try:
            try:
                pending, result, keep_alive = self._unclaimed.pop()
            except IndexError:
                return False
            _, _, operation, started = pending
            # A shared-memory queue drives its earlier runs. Messages may wait for calls that only Python drives.
            may_block = len(in_flight) == 1 or type(started) is Run
            channel.port.advance(started, patience_ns if may_block else NO_WAIT_NS)
            if started.state == DONE:
                operation[CHECKED] = started.met_ns
                operation[ENDED] = now()
                self._value = result if type(result) is ndarray else self._make_result(result)
                self._done = True
                del in_flight[self]
                return True
            self._lock = TryLock()
            self._steps = self._remaining_steps(pending, result, keep_alive)
            self._has_steps = True
        except BaseException as error:
            self._fail(error, references)
            if not isinstance(error, Exception):
                raise  # the user's Ctrl-C
        return False

    def _remaining_steps(self, pending: PendingCall, result: Any, keep_alive: object) -> Steps:
        """Return the steps that finish the call."""
        return _steps_after_shortcut(self._channel, NONBLOCKING, pending, result, keep_alive)
