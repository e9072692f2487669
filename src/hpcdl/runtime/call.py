"""The path of every call, in all its forms: bind it to its cached plan, check it against the other ranks', run it.

The kernel checks and runs in one step, and for a cached plan `shortcut` leads straight there. `_steps_after_check` does
whatever is left. Importing this starts MPI.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from contextlib import suppress
from functools import partial
from threading import Lock
from typing import Any, NamedTuple

from mpi4py import MPI
from numpy import ndarray

from hpcdl.arrays.host import Array
from hpcdl.collectives.entry import Writer
from hpcdl.comm.agreement import agree, call_on_all_ranks, wait_for_check
from hpcdl.comm.channel import PLAIN, Channel, latest
from hpcdl.comm.channel import channel as channel_of
from hpcdl.comm.meeting import DEVICE, KERNEL_WAIT_NS, MOVABLE, OFFERING, PRIVATE, WHERE, Message, Started, start_check
from hpcdl.comm.progress import engine, in_flight, wait
from hpcdl.diagnostics.record import ABOUT, CHECKED, ENDED, NEEDED, NUMBER, WAITS, About, Operation, begin, now
from hpcdl.kernel import Run
from hpcdl.kernel.instructions import BY_NUMBER, DONE
from hpcdl.runtime import persistent
from hpcdl.runtime.arguments import Bound, bind, bind_any, bind_later, checked_counts, mark_modified, storage_of
from hpcdl.runtime.compile.script import MORE, OUT, X, whole_lines
from hpcdl.runtime.compiled import Compiled, compiled_for_kind
from hpcdl.runtime.deferred import when_open
from hpcdl.runtime.execution import Execution
from hpcdl.runtime.host import programs
from hpcdl.runtime.host.shortcut import shortcut, shortcut_check
from hpcdl.runtime.plan import NAMELESS, Plan, Steps, Work, finish
from hpcdl.tuning import short

_NUMPY_OR_NONE = ndarray, type(None)
_TO_OR_FROM_ROOT = frozenset(("reduce", "gather", "scatter"))


class CallRequest(NamedTuple):
    """The arguments of a blocking call, for callers that drive its `steps` themselves."""

    collective: str
    x: Array
    op: str | MPI.Op | None = None
    algorithm: str | Callable[..., Any] = "auto"
    out: Array = None
    root: int = 0
    counts: Any = None
    move: Callable[[], Steps] | None = None
    """Moves x to node-shared memory after the call, if all ranks' can be moved."""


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
    """Run a blocking collective, and return its result. If any rank's arguments are invalid, all ranks raise."""
    last, channel = latest[0]
    if comm is not last or channel.interrupted:
        channel = channel_of(comm)
    if not in_flight:
        source, target, result = x, out, x if out is None else out
        if collective in _TO_OR_FROM_ROOT and channel.rank != root:
            source, target, result = (out, None, out) if collective == "scatter" else (x, None, None)
        try:
            begun = shortcut(
                channel.port, channel.cache, collective, source, op, algorithm, target, root, KERNEL_WAIT_NS, counts
            )
            if begun is True:
                return result
            if begun is not None:
                _finish_shortcut(channel, *begun)
                return mark_modified(result)
        except BaseException as error:
            channel.interrupt(error, x, out)
            raise
    try:
        counts = None if counts is None else checked_counts(counts, channel.size)
        bound = compiled, _, location, result, arrays = bind(channel, collective, x, op, algorithm, out, root, counts)
        buffers, execution = _allocate(channel, "", bound)
    except Exception as error:
        return finish(agree(channel, "", error))
    operation, check = begin(compiled.about, 0, 0, 2), None
    patience_ns = 0 if in_flight else KERNEL_WAIT_NS
    try:
        check = start_check(
            channel, operation, compiled.call_hash | location, compiled.program, buffers, PLAIN, patience_ns
        )
        if arrays is None and execution is None and check.state == DONE:
            operation[CHECKED] = check.met_ns
            return mark_modified(result)
        return finish(_steps_after_check(channel, operation, "", bound, execution, check))
    except BaseException as error:
        channel.interrupt(error, x, bound, execution, check)
        raise
    finally:
        operation[ENDED] = now()


def _allocate(channel: Channel, form: str, bound: Bound) -> tuple[tuple[Any, ...], Execution | None]:
    """Allocate a call's memory before the check, where a failure on one rank can still be raised on all.

    Return the buffers for the plan's kernel program or routine, and the `Execution` that must follow it, if any.
    """
    compiled, buffers, _, _, arrays = bound
    execution = None if compiled.runs_in_kernel else Execution(channel, form, compiled, buffers, arrays)
    if compiled.program is not None and compiled.scratch_bytes:
        buffers = (
            buffers[X],
            buffers[OUT],
            programs.take_scratch(channel.spare, compiled.scratch_bytes),
            *buffers[MORE:],
        )
    return buffers, execution


def _finish_shortcut(
    channel: Channel, compiled: Compiled, buffers: tuple[Any, ...], operation: Operation, check: Started
) -> None:
    """Wait for a blocking call that the C shortcut has started but not completed, and record its end."""
    try:
        finish(_steps_after_check(channel, operation, "", (compiled, buffers, PRIVATE, None, None), None, check))
    finally:
        operation[ENDED] = now()


def start(comm: MPI.Comm | None, collective: str, x: Array, op: Any, algorithm: Any, out: Array, root: int = 0) -> Work:
    """Start a non-blocking collective, and return its `Work`."""
    last, channel = latest[0]
    if comm is not last or channel.interrupted:
        channel = channel_of(comm, False)
    keep_alive = (x, out) if type(x) is ndarray and type(out) in _NUMPY_OR_NONE else (storage_of(x), storage_of(out))
    if channel.opening is not None:
        return start_bound(channel, partial(bind_later, channel, collective, x, op, algorithm, out, root), keep_alive)
    source, target, result = x, out, x if out is None else out
    if collective in _TO_OR_FROM_ROOT and channel.rank != root:
        source, target, result = (out, None, out) if collective == "scatter" else (x, None, None)
    try:
        if begun := shortcut(channel.port, channel.cache, collective, source, op, algorithm, target, root, 0):
            return QueuedWork(channel, begun, result, keep_alive)
    except BaseException as error:
        channel.interrupt(error, keep_alive)
        raise
    return _start(channel, partial(bind, channel, collective, x, op, algorithm, out, root), keep_alive, 3)


def start_bound(channel: Channel, take: Callable[[], Callable[[], Bound]], keep_alive: object) -> Work:
    """Start a non-blocking call on a channel that may still be opening, and return its `Work`.

    `take` captures the arrays now and returns a function that binds the call later, as `bind_later` does.
    """
    try:
        binding = take()
    except Exception as error:
        return start_refusing(channel, error)
    return when_open(channel, partial(_start, channel, binding, keep_alive, None))


def start_refusing(channel: Channel, error: Exception) -> Work:
    """Start a non-blocking call that only reports this rank's error. Return a `Work` that raises on all ranks."""
    return when_open(channel, partial(_start_with_error, channel, error))


def _start(channel: Channel, binding: Callable[[], Bound], keep_alive: object, depth: int | None) -> Work:
    """Bind and start a non-blocking call on an open channel, and return its `Work`.

    `keep_alive` keeps the arrays' memory alive. `depth` locates the user's stack frame for the flight recorder.
    """
    try:
        bound = compiled, _, location, _, _ = binding()
        buffers, execution = _allocate(channel, "i", bound)
    except Exception as error:
        return _start_with_error(channel, error)
    about, code = compiled.nonblocking_header
    operation = begin(about, 0, 0, depth)
    try:
        check = start_check(channel, operation, code | location, compiled.program, buffers, BY_NUMBER)
        if compiled.writer is Writer.NATIVE:
            channel.natives.append(check)
        return Work(
            _steps_after_check(channel, operation, "i", bound, execution, check, keep_alive), operation, ground=channel
        )
    except BaseException as error:
        channel.interrupt(error, keep_alive, bound, execution)
        raise


def _start_with_error(channel: Channel, error: Exception) -> Work:
    """Join the check on an open channel with this rank's error. Return a `Work` that raises on all ranks."""
    operation = begin(NAMELESS, 0, 0, None)
    return Work(agree(channel, "", error, operation), operation, ground=channel)


class QueuedWork(Work):
    """A non-blocking call started by the C shortcut. It gets steps only if it takes long or the check fails."""

    _has_steps = False
    _deliver: Callable[[Any], Any] = staticmethod(mark_modified)

    def __init__(self, channel: Channel, begun: tuple[Any, ...], result: Any, keep_alive: object) -> None:
        self._channel, self._operation = channel, begun[2]
        self._operation[WAITS] = 0
        self._operation.append(0)  # NEEDED
        self._call = [(begun, result, keep_alive)]  # one thread gets to pop it, which is cheaper than a lock
        in_flight[self] = channel
        if engine.idle:
            engine.wake()

    def is_neglected(self, before_ns: int) -> bool:
        """Return whether the call began before that time and no thread is waiting for it."""
        return (bool(self._call) or self._has_steps) and super().is_neglected(before_ns)  # else `wait` has it

    def wait(self) -> None:
        """Block until the call is complete, in the kernel if that is quick. Raise its error if it failed."""
        self._operation[NEEDED] = self._operation[NEEDED] or now()
        if not self._try_in_kernel(KERNEL_WAIT_NS):
            super().wait()

    def _advance(self, passed: Any) -> None:
        """Poll the kernel on the first call; from then on advance the steps, as `Work._advance` does."""
        if self._call:
            self._try_in_kernel(0)
        if self._has_steps:
            super()._advance(passed)

    def _try_in_kernel(self, patience_ns: int) -> bool:
        """Let the kernel complete the call within `patience_ns`, and return whether it did.

        If it did not, create the steps that finish the call. Only the first attempt does anything.
        """
        channel, call = self._channel, self._call[:]
        try:
            try:
                begun, result, keep_alive = self._call.pop()
            except IndexError:
                return False
            _, _, operation, queued = begun
            # A queue drives its earlier runs. A program may wait for other calls, which only Python drives.
            channel.port.advance(queued, patience_ns if len(in_flight) == 1 or type(queued) is Run else 0)
            if queued.state == DONE:
                operation[CHECKED], operation[ENDED] = queued.met_ns, now()
                self._value, self._done = result if type(result) is ndarray else self._deliver(result), True
                del in_flight[self]
                return True
            self._lock, self._steps, self._has_steps = Lock(), self._remaining(begun, result, keep_alive), True
        except BaseException as error:
            self._error, self._done, self._operation[ENDED] = error, True, now()
            in_flight.pop(self, None)
            channel.interrupt(error, call)
            if not isinstance(error, Exception):
                raise  # the user's Ctrl-C
        return False

    def _remaining(self, begun: tuple[Any, ...], result: Any, keep_alive: object) -> Steps:
        """Return the steps that finish the call."""
        compiled, buffers, operation, queued = begun
        bound = compiled, buffers, PRIVATE, result, None
        return _steps_after_check(self._channel, operation, "i", bound, None, queued, keep_alive)


def plan(
    comm: MPI.Comm | None, collective: str, x: Array, op: Any, algorithm: Any, out: Array = None, root: int = 0
) -> Plan:
    """Return a persistent plan of a collective on these arrays. All ranks must call it."""
    channel = channel_of(comm)
    return plan_bound(channel, partial(bind_any, channel, collective, x, op, algorithm, out, root))


def plan_bound(channel: Channel, binding: Callable[[], Bound]) -> Plan:
    """Return a persistent plan of the call that `binding` binds. If that fails on any rank, all ranks raise.

    The ranks compare the call here, once. They fall back to messages if their arrays lie in different kinds of memory,
    or if no shared memory is left for the plan.
    """
    try:
        bound = compiled, buffers, location, _, arrays = binding()
        execution = Execution(channel, "plan_", compiled, buffers, arrays) if compiled.script else None
    except Exception as error:
        finish(agree(channel, "", error))
        raise
    assert arrays is not None
    (about, code), check, queues = compiled.header("plan_"), None, None
    operation = begin(about, 0, 0, 3)
    try:
        check = start_check(channel, operation, code | location)
        lowest, highest = finish(wait_for_check(channel, operation, about.call, check))
        if lowest == highest and compiled.in_memory:
            queues = finish(
                channel.new_queues(*_slot_bytes(channel, compiled)), lambda request: wait(channel.polled(request))
            )
        if lowest != highest or (compiled.in_memory and queues is None):
            compiled, execution = finish(_fall_back_to_messages(channel, operation, "plan_", bound, lowest, highest))
        return persistent.make(channel, operation[NUMBER], compiled, buffers, arrays, execution, queues)
    except BaseException as error:
        channel.interrupt(error, check)
        raise
    finally:
        operation[ENDED] = now()


def _slot_bytes(channel: Channel, compiled: Compiled) -> tuple[int, int]:
    """Return the bytes of a shared-memory slot in a persistent plan's inward queue, and in its outward queue."""
    # In an alltoallv each rank has another length, and all must ask for the same slots.
    nbytes = channel.slot_bytes if compiled.signature.collective == "alltoallv" else whole_lines(compiled.about.nbytes)
    if compiled.piggybacks:
        collective = compiled.signature.collective
        from_each = collective in ("gather", "scatter", "scan", "exscan")
        nbytes *= channel.size if from_each else len(channel.node) if collective == "alltoall" else 1
        return (min(nbytes, short.slot_bytes(len(channel.nodes))),) * 2
    return 0, 0 if compiled.signature.kind == "shared" else min(channel.slot_bytes, len(channel.node) * nbytes)


def steps(channel: Channel, operation: Operation, request: CallRequest) -> Steps:
    """Return the steps of a blocking call. Only one blocking call of a communicator may run at a time."""
    keep_alive = storage_of(request.x), storage_of(request.out)
    return steps_of(channel, operation, partial(bind, channel, *request[:-1]), request.move, keep_alive)


def try_blocking(
    channel: Channel, collective: str, x: Array, op: Any, algorithm: Any, out: Array, root: int
) -> tuple[Operation, Steps | None] | None:
    """Start a blocking call and wait for it briefly. Return its operation, and its remaining steps if it has any.

    Return None, having done nothing, if the call cannot be bound: `steps` raises that error on all ranks.
    """
    try:
        bound = compiled, _, location, result, arrays = bind(channel, collective, x, op, algorithm, out, root)
        buffers, execution = _allocate(channel, "", bound)
    except Exception:
        return None
    operation, check = begin(compiled.about, 0, 0, None), None
    try:
        check = start_check(
            channel, operation, compiled.call_hash | location, compiled.program, buffers, PLAIN, KERNEL_WAIT_NS
        )
        if arrays is not None or execution is not None or check.state != DONE:
            keep_alive = storage_of(x), storage_of(out)
            return operation, _steps_after_check(channel, operation, "", bound, execution, check, keep_alive)
        mark_modified(result)
    except BaseException as error:
        channel.interrupt(error, x, bound, execution, check)
        operation[ENDED] = now()
        raise
    operation[CHECKED], operation[ENDED] = check.met_ns, now()
    return operation, None


def steps_of(
    channel: Channel,
    operation: Operation,
    binding: Callable[[], Bound],
    move: Callable[[], Steps] | None = None,
    keep_alive: object = None,
    form: str = "",
) -> Steps:
    """Bind, check and run a call as a generator of requests, and return its result.

    `form` is "" for a blocking call and "i" for a non-blocking one. If `binding` raises on any rank, all ranks raise.
    `move` moves x to shared memory after the call, if all ranks can do so. `keep_alive` keeps the arrays' memory alive.
    """
    try:
        bound = compiled, _, location, _, _ = binding()
        buffers, execution = _allocate(channel, form, bound)
    except Exception as error:
        yield from agree(channel, "", error, operation)
        raise
    move = move if location == PRIVATE else None
    operation[ABOUT], code = compiled.nonblocking_header if form else (compiled.about, compiled.call_hash)
    tag = BY_NUMBER if form else PLAIN
    check = start_check(channel, operation, code | (MOVABLE if move else location), compiled.program, buffers, tag)
    return (
        yield from _steps_after_check(channel, operation, form, bound, execution, check, (keep_alive, binding), move)
    )


def rejoin(channel: Channel, operation: Operation, form: str, bound: Bound, check: Started) -> Steps:
    """Return the steps of a call whose check has ended with different codes: it raises, or falls back to messages."""
    return _steps_after_check(channel, operation, form, bound, None, check)


def _steps_after_check(
    channel: Channel,
    operation: Operation,
    form: str,
    bound: Bound,
    execution: Execution | None,
    check: Started,
    keep_alive: object = None,
    move: Callable[[], Steps] | None = None,
) -> Steps:
    """Wait for a started check, run what the kernel has not, and return the call's result.

    If the ranks' arrays lie in different kinds of memory, the call falls back to messages; if not, `move` runs at the
    end. `keep_alive` keeps the buffers' memory alive meanwhile.
    """
    compiled, _, _, result, arrays = bound
    ticket = check if form and compiled.writer is Writer.NATIVE else None
    claim = arrays.turn.claim if arrays is not None and arrays.turn is not None else None
    try:
        if claim is not None:
            claim.enter()
        lowest, highest = yield from wait_for_check(channel, operation, operation[ABOUT].call, check)
        if lowest != highest:
            _, execution = yield from _fall_back_to_messages(channel, operation, form, bound, lowest, highest)
        if execution is not None:
            if execution.native:
                execution.native.ticket = ticket
            yield from execution.prepare(operation)
            yield from execution.run(channel.tag(operation[NUMBER]) if form else PLAIN)
        if arrays is None:
            mark_modified(result)
        else:
            result = arrays.result()
        if move and lowest == highest:
            yield from move()
        return result
    except BaseException as error:
        channel.interrupt(error, keep_alive, bound, execution, check)
        raise
    finally:
        if claim is not None:
            claim.leave()
        if ticket is not None:
            with suppress(ValueError):  # it has been handed to MPI
                channel.natives.remove(ticket)


def _fall_back_to_messages(
    channel: Channel, operation: Operation, form: str, bound: Bound, lowest: int, highest: int
) -> Generator[Any, None, tuple[Compiled, Execution]]:
    """Return the plan and the execution of a call by messages only, which work wherever the ranks' arrays lie.

    `lowest` and `highest` are the extreme codes of the check. They show whether any rank has a device array.
    """
    compiled, buffers, _, _, arrays = bound
    compiled, devices = (
        compiled_for_kind(channel, compiled, "mixed"),
        lowest & WHERE == DEVICE or highest & WHERE > OFFERING,
    )
    operation[ABOUT], _ = compiled.header(form)
    make = partial(Execution, channel, form, compiled, buffers, arrays)
    if devices and compiled.writer is not Writer.NATIVE:  # native allocates nothing, and must start now
        # Programs catch a GPU's out-of-memory error, so all ranks must raise it.
        return compiled, (yield from call_on_all_ranks(channel, operation[NUMBER], make))
    execution = make()
    if execution.native:
        execution.native.blocking = devices
    return compiled, execution


def waitall(works: Iterable[Work | MPI.Request]) -> list[Any]:
    """Wait for all works and mpi4py requests, and return their results; None for a request.

    If any fails, the others are still waited for, and then the first error is raised.
    """
    works, results, errors = list(works), list[Any](), []
    for work in works:
        if not isinstance(work, Work | MPI.Request):
            raise TypeError(f"waitall takes hpcdl's works and mpi4py's requests, got {work!r}")
    for work in works:
        try:
            if isinstance(work, MPI.Request):
                wait(Message(work, lambda: None))
            results.append(work.result() if isinstance(work, Work) else None)
        except Exception as error:
            errors.append(error)
    if errors:
        raise errors[0]
    return results


def barrier(comm: MPI.Comm | None) -> None:
    """Block until all ranks have called it. A barrier is a consistency check without data."""
    last, channel = latest[0]
    if comm is not last or channel.interrupted:
        channel = channel_of(comm)
    try:
        if not in_flight and (begun := shortcut_check(channel.port, channel.barrier, KERNEL_WAIT_NS)):
            if begun is not True:
                _, _, operation, check = begun
                try:
                    finish(wait_for_check(channel, operation, "barrier", check))
                finally:
                    operation[ENDED] = now()
            return
    except BaseException as error:
        channel.interrupt(error)
        raise
    operation = begin(channel.barrier.about, 0, 0, 2)
    try:
        finish(agree(channel, "barrier", operation=operation))
    finally:
        operation[ENDED] = now()


def start_barrier(comm: MPI.Comm | None) -> Work:
    """Start a non-blocking barrier, and return its `Work`."""
    channel = channel_of(comm, False)
    return (
        _start_barrier(channel, 3)
        if channel.opening is None
        else when_open(channel, partial(_start_barrier, channel, None))
    )


def _start_barrier(channel: Channel, depth: int | None) -> Work:
    """Start a barrier on an open channel. `depth` locates the user's stack frame for the flight recorder."""
    operation = begin(About("ibarrier", channel.key), 0, 0, depth)
    return Work(agree(channel, "ibarrier", operation=operation), operation, ground=channel)


Asked = CallRequest
"""The released name of `CallRequest`. A module `__getattr__` would slow every call's lookup in this module."""
