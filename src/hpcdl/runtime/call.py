"""The road of every call, in all its forms: bind it to its cached plan, compare it with the other ranks', run it.

The kernel compares and runs in one step, and for a cached plan `shortcut` leads straight there. Whatever is left goes
on in `_remaining`. Importing this starts MPI.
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
from hpcdl.comm.agreement import agree, answered, together
from hpcdl.comm.channel import PLAIN, Channel, channel, latest
from hpcdl.comm.meeting import DEVICE, KERNEL_WAIT_NS, MOVABLE, OFFERING, PRIVATE, WHERE, Message, Started, ask
from hpcdl.comm.progress import engine, in_flight, wait
from hpcdl.diagnostics.record import ABOUT, CAME, ENDED, NEEDED, NUMBER, WAITS, About, Operation, begin, now
from hpcdl.kernel.instructions import BY_NUMBER, DONE
from hpcdl.runtime import host, persistent
from hpcdl.runtime.arguments import Bound, bind, bind_any, bind_later, storage_of, written
from hpcdl.runtime.compiled import Compiled, of_kind
from hpcdl.runtime.deferred import when_open
from hpcdl.runtime.execution import Execution
from hpcdl.runtime.plan import NAMELESS, Plan, Steps, Work, finish
from hpcdl.runtime.script import MORE, OUT, X, whole_lines
from hpcdl.runtime.shortcut import shortcut, shortcut_check
from hpcdl.tuning import short

_NUMPY_OR_NONE = ndarray, type(None)
_TO_OR_FROM_ROOT = frozenset(("reduce", "gather", "scatter"))


class Asked(NamedTuple):
    """A blocking call, for those who take its steps one by one."""

    collective: str
    x: Array
    op: str | MPI.Op | None = None
    algorithm: str | Callable[..., Any] = "auto"
    out: Array = None
    root: int = 0
    counts: Any = None
    move: Callable[[], Steps] | None = None
    """Moves x to node-shared memory after the call, if all ranks' can be moved."""


def run(comm: MPI.Comm | None, collective: str, x: Array, op: Any, algorithm: Any, out: Array, root: int = 0) -> Any:
    """Make a blocking call, and return its result."""
    last, own = latest[0]
    if comm is not last or own.interrupted:
        own = channel(comm)
    if not in_flight:
        source, target, result = x, out, x if out is None else out
        if collective in _TO_OR_FROM_ROOT and own.rank != root:
            source, target, result = (out, None, out) if collective == "scatter" else (x, None, None)
        try:
            begun = shortcut(own.port, own.cache, collective, source, op, algorithm, target, root, KERNEL_WAIT_NS)
            if begun is True:
                return result
            if begun is not None:
                _go_on(own, *begun)
                return written(result)
        except BaseException as error:
            own.interrupt(error, x, out)
            raise
    try:
        bound = compiled, _, where, result, arrays = bind(own, collective, x, op, algorithm, out, root)
        buffers, execution = _prepared(own, "", bound)
    except Exception as error:
        return finish(agree(own, "", error))
    operation, question = begin(compiled.about, 0, 0, 2), None
    patience_ns = 0 if in_flight else KERNEL_WAIT_NS
    try:
        question = ask(own, operation, compiled.code | where, compiled.work, buffers, PLAIN, patience_ns)
        if arrays is None and execution is None and question.state == DONE:
            operation[CAME] = question.met_ns
            return written(result)
        return finish(_remaining(own, operation, "", bound, execution, question))
    except BaseException as error:
        own.interrupt(error, x, bound, execution, question)
        raise
    finally:
        operation[ENDED] = now()


def _prepared(own: Channel, form: str, bound: Bound) -> tuple[tuple[Any, ...], Execution | None]:
    """Get all memory before the check, where one rank's lack of it can still be an error on all.

    Return the buffers of the plan's `work`, and what follows that if it is not the whole call.
    """
    compiled, buffers, _, _, arrays = bound
    execution = None if compiled.is_whole else Execution(own, form, compiled, buffers, arrays)
    if compiled.work is not None and compiled.scratch_bytes:
        buffers = buffers[X], buffers[OUT], host.take_scratch(own.spare, compiled.scratch_bytes), *buffers[MORE:]
    return buffers, execution


def _go_on(own: Channel, compiled: Compiled, buffers: tuple[Any, ...], operation: Operation, question: Started) -> None:
    """Finish a blocking call that the shortcut has begun."""
    try:
        finish(_remaining(own, operation, "", (compiled, buffers, PRIVATE, None, None), None, question))
    finally:
        operation[ENDED] = now()


def start(comm: MPI.Comm | None, collective: str, x: Array, op: Any, algorithm: Any, out: Array, root: int = 0) -> Work:
    """Start a non-blocking call."""
    last, own = latest[0]
    if comm is not last or own.interrupted:
        own = channel(comm, False)
    held = (x, out) if type(x) is ndarray and type(out) in _NUMPY_OR_NONE else (storage_of(x), storage_of(out))
    if own.opening is not None:
        return start_bound(own, partial(bind_later, own, collective, x, op, algorithm, out, root), held)
    source, target, result = x, out, x if out is None else out
    if collective in _TO_OR_FROM_ROOT and own.rank != root:
        source, target, result = (out, None, out) if collective == "scatter" else (x, None, None)
    try:
        if begun := shortcut(own.port, own.cache, collective, source, op, algorithm, target, root, 0):
            return _QueuedWork(own, begun, result, held)
    except BaseException as error:
        own.interrupt(error, held)
        raise
    return _start(own, partial(bind, own, collective, x, op, algorithm, out, root), held, 3)


def start_bound(own: Channel, take: Callable[[], Callable[[], Bound]], held: object) -> Work:
    """Start a non-blocking call on a channel that may still be opening. `take` returns what `bind_later` does."""
    try:
        binding = take()
    except Exception as error:
        return start_refusing(own, error)
    return when_open(own, partial(_start, own, binding, held, None))


def start_refusing(own: Channel, error: Exception) -> Work:
    """Take part in a non-blocking call with a refusal, which all ranks raise."""
    return when_open(own, partial(_refusing, own, error))


def _start(own: Channel, binding: Callable[[], Bound], held: object, depth: int | None) -> Work:
    try:
        bound = compiled, _, where, _, _ = binding()
        buffers, execution = _prepared(own, "i", bound)
    except Exception as error:
        return _refusing(own, error)
    about, code = compiled.started
    operation = begin(about, 0, 0, depth)
    try:
        question = ask(own, operation, code | where, compiled.work, buffers, BY_NUMBER)
        if about.algorithm == "native":
            own.natives.append(question)
        return Work(_remaining(own, operation, "i", bound, execution, question, held), operation, ground=own)
    except BaseException as error:
        own.interrupt(error, held, bound, execution)
        raise


def _refusing(own: Channel, error: Exception) -> Work:
    operation = begin(NAMELESS, 0, 0, None)
    return Work(agree(own, "", error, operation), operation, ground=own)


class _QueuedWork(Work):
    """A call that the shortcut has begun. Its steps are only made if it takes long, or the ranks differ."""

    _has_steps = False

    def __init__(self, own: Channel, begun: tuple[Any, ...], result: Any, held: object) -> None:
        self._own, self._operation = own, begun[2]
        self._operation[WAITS] = 0
        self._operation.append(0)  # NEEDED
        self._call = [(begun, result, held)]  # one thread gets to pop it, which is cheaper than a lock
        in_flight[self] = own
        if engine.idle:
            engine.wake()

    def is_neglected(self, before_ns: int) -> bool:
        return (bool(self._call) or self._has_steps) and super().is_neglected(before_ns)  # else `wait` is at it

    def wait(self) -> None:
        self._operation[NEEDED] = self._operation[NEEDED] or now()
        if not self._try(KERNEL_WAIT_NS):
            super().wait()

    def _advance(self, passed: Any) -> None:
        if self._call:
            self._try(0)
        if self._has_steps:
            super()._advance(passed)

    def _try(self, patience_ns: int) -> bool:
        """The first time, end the work if the kernel can, or else make its steps. Return whether it ended so."""
        own, call = self._own, self._call[:]
        try:
            try:
                (compiled, buffers, operation, queued), result, held = self._call.pop()
            except IndexError:
                return False
            # A queue drives its earlier runs. A program may wait for other calls, which only Python drives.
            own.port.advance(queued, patience_ns if len(in_flight) == 1 or compiled.routine is not None else 0)
            if queued.state == DONE:
                operation[CAME], operation[ENDED] = queued.met_ns, now()
                self._value, self._done = result if type(result) is ndarray else written(result), True
                del in_flight[self]
                return True
            bound, self._lock = (compiled, buffers, PRIVATE, result, None), Lock()
            self._steps, self._has_steps = _remaining(own, operation, "i", bound, None, queued, held), True
        except BaseException as error:
            self._error, self._done, self._operation[ENDED] = error, True, now()
            in_flight.pop(self, None)
            own.interrupt(error, call)
            if not isinstance(error, Exception):
                raise  # the user's Ctrl-C
        return False


def plan(
    comm: MPI.Comm | None, collective: str, x: Array, op: Any, algorithm: Any, out: Array = None, root: int = 0
) -> Plan:
    """Make a persistent plan."""
    own = channel(comm)
    return plan_bound(own, partial(bind_any, own, collective, x, op, algorithm, out, root))


def plan_bound(own: Channel, binding: Callable[[], Bound]) -> Plan:
    """Make a persistent plan of the call that `binding` returns, as `bind_any` does."""
    try:
        bound = compiled, buffers, where, _, arrays = binding()
        execution = Execution(own, "plan_", compiled, buffers, arrays) if compiled.script else None
    except Exception as error:
        finish(agree(own, "", error))
        raise
    assert arrays is not None
    (about, code), question, queues = compiled.named("plan_"), None, None
    operation = begin(about, 0, 0, 3)
    try:
        question = ask(own, operation, code | where)
        lowest, highest = finish(answered(own, operation, about.call, question))
        if lowest == highest and compiled.in_memory:
            queues = finish(own.new_queues(*_slot_bytes(own, compiled)), lambda request: wait(own.polled(request)))
        if lowest != highest or (compiled.in_memory and queues is None):
            compiled, execution = finish(_by_messages(own, operation, "plan_", bound, lowest, highest))
        return persistent.make(own, operation[NUMBER], compiled, buffers, arrays, execution, queues)
    except BaseException as error:
        own.interrupt(error, question)
        raise
    finally:
        operation[ENDED] = now()


def _slot_bytes(own: Channel, compiled: Compiled) -> tuple[int, int]:
    """Return how long the slots of a plan's two queues must be."""
    # In an alltoallv each rank has another length, and all must ask for the same slots.
    nbytes = own.slot_bytes if compiled.signature.collective == "alltoallv" else whole_lines(compiled.about.nbytes)
    if compiled.rides:
        collective = compiled.signature.collective
        from_each = collective in ("gather", "scatter", "scan", "exscan")
        nbytes *= own.size if from_each else len(own.node) if collective == "alltoall" else 1
        return (min(nbytes, short.slot_bytes(len(own.nodes))),) * 2
    return 0, 0 if compiled.signature.kind == "shared" else min(own.slot_bytes, len(own.node) * nbytes)


def steps(own: Channel, operation: Operation, asked: Asked) -> Steps:
    """Return the steps of a blocking call. A communicator's blocking calls come one after the other."""
    held = storage_of(asked.x), storage_of(asked.out)
    return steps_of(own, operation, partial(bind, own, *asked[:-1]), asked.move, held)


def steps_of(
    own: Channel,
    operation: Operation,
    binding: Callable[[], Bound],
    move: Callable[[], Steps] | None = None,
    held: object = None,
    form: str = "",
) -> Steps:
    """The steps of the call that `binding` returns, in the form "" or "i". What it raises, all ranks raise."""
    try:
        bound = compiled, _, where, _, _ = binding()
        buffers, execution = _prepared(own, form, bound)
    except Exception as error:
        yield from agree(own, "", error, operation)
        raise
    move = move if where == PRIVATE else None
    operation[ABOUT], code = compiled.started if form else (compiled.about, compiled.code)
    tag = BY_NUMBER if form else PLAIN
    question = ask(own, operation, code | (MOVABLE if move else where), compiled.work, buffers, tag)
    return (yield from _remaining(own, operation, form, bound, execution, question, (held, binding), move))


def _remaining(
    own: Channel,
    operation: Operation,
    form: str,
    bound: Bound,
    execution: Execution | None,
    question: Started,
    held: object = None,
    move: Callable[[], Steps] | None = None,
) -> Steps:
    """The steps after the ranks were asked. `held` keeps the buffers' memory alive meanwhile."""
    _, _, _, result, arrays = bound
    ticket = question if form and operation[ABOUT].algorithm == "native" else None
    claim = arrays.turn.claim if arrays is not None and arrays.turn is not None else None
    try:
        if claim is not None:
            claim.enter()
        lowest, highest = yield from answered(own, operation, operation[ABOUT].call, question)
        if lowest != highest:
            _, execution = yield from _by_messages(own, operation, form, bound, lowest, highest)
        if execution is not None:
            if execution.native:
                execution.native.ticket = ticket
            yield from execution.prepare(operation)
            yield from execution.run(own.tag(operation[NUMBER]) if form else PLAIN)
        if arrays is None:
            written(result)
        else:
            result = arrays.result()
        if move and lowest == highest:
            yield from move()
        return result
    except BaseException as error:
        own.interrupt(error, held, bound, execution, question)
        raise
    finally:
        if claim is not None:
            claim.leave()
        if ticket is not None:
            with suppress(ValueError):  # it has been handed to MPI
                own.natives.remove(ticket)


def _by_messages(
    own: Channel, operation: Operation, form: str, bound: Bound, lowest: int, highest: int
) -> Generator[Any, None, tuple[Compiled, Execution]]:
    """Switch to the plan that needs no more of the ranks' arrays than their signature."""
    compiled, buffers, _, _, arrays = bound
    compiled, devices = of_kind(own, compiled, "mixed"), lowest & WHERE == DEVICE or highest & WHERE > OFFERING
    operation[ABOUT], _ = compiled.named(form)
    make = partial(Execution, own, form, compiled, buffers, arrays)
    if devices and compiled.about.algorithm != "native":  # which takes no memory, and must be posted now
        # A device's memory runs out in daily life, and programs catch it.
        return compiled, (yield from together(own, operation[NUMBER], make))
    execution = make()
    if execution.native:
        execution.native.blocking = devices
    return compiled, execution


def waitall(works: Iterable[Work | MPI.Request]) -> list[Any]:
    """Wait for all, also if one fails, and return the works' results."""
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
    """All ranks have called it: that is what every check finds out."""
    last, own = latest[0]
    if comm is not last or own.interrupted:
        own = channel(comm)
    try:
        if not in_flight and (begun := shortcut_check(own.port, own.barrier, KERNEL_WAIT_NS)):
            if begun is not True:
                _, _, operation, question = begun
                try:
                    finish(answered(own, operation, "barrier", question))
                finally:
                    operation[ENDED] = now()
            return
    except BaseException as error:
        own.interrupt(error)
        raise
    operation = begin(own.barrier.about, 0, 0, 2)
    try:
        finish(agree(own, "barrier", operation=operation))
    finally:
        operation[ENDED] = now()


def start_barrier(comm: MPI.Comm | None) -> Work:
    """The i form."""
    own = channel(comm, False)
    return _start_barrier(own, 3) if own.opening is None else when_open(own, partial(_start_barrier, own, None))


def _start_barrier(own: Channel, depth: int | None) -> Work:
    operation = begin(About("ibarrier", own.key), 0, 0, depth)
    return Work(agree(own, "ibarrier", operation=operation), operation, ground=own)
