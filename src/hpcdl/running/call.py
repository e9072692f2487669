"""The road of every call, in all its forms: bind it to its cached plan, compare it with the other ranks', run it.

On one node the kernel compares and runs in one step. Where that ends a call, `run` and `start` return straight away;
whatever is left goes on in `_remaining`. Importing this starts MPI.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import nullcontext
from functools import partial
from threading import Lock
from typing import Any, NamedTuple

from mpi4py import MPI
from numpy import ndarray

from hpcdl.arrays.host import Array
from hpcdl.kernel import Run
from hpcdl.kernel.instructions import DONE, PENDING
from hpcdl.ranks.agreement import agree, answered, together
from hpcdl.ranks.channel import PLAIN, Channel, channel
from hpcdl.ranks.meeting import DEVICE, KERNEL_WAIT_NS, MOVABLE, PRIVATE, WHERE, Compared, ask
from hpcdl.running import persistent
from hpcdl.running.arguments import Bound, bind, bind_any, storage_of
from hpcdl.running.compiled import Compiled, of_kind
from hpcdl.running.execution import Execution
from hpcdl.running.plan import NAMELESS, Plan, Steps, Work, finish, in_flight, on_stream
from hpcdl.watching.record import ABOUT, CAME, ENDED, NUMBER, WAITS, About, Operation, begin, now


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
    own = channel(comm)
    try:
        bound = compiled, buffers, where, result, arrays = bind(own, collective, x, op, algorithm, out, root)
        execution = Execution(own, "", compiled, buffers, arrays) if compiled.script else None
    except Exception as error:
        return finish(agree(own, "", error))
    operation, board = begin(compiled.about, 0, 0, 2), own.board
    try:
        question: Run | Compared
        if board is None or in_flight:
            question = ask(own, operation, compiled.code | where, compiled.routine, buffers)
        else:
            operation[NUMBER] = own.begun = own.begun + 1
            question = board.start(compiled.code | where, compiled.routine, buffers, KERNEL_WAIT_NS)
            if question.state == DONE and arrays is None:
                operation[CAME] = question.met_ns
                if execution:
                    finish(execution.run(PLAIN, None))
                    execution.release()
                return result
        return finish(_remaining(own, operation, "", bound, execution, question))
    except BaseException as error:
        own.interrupt(error, x, bound, execution)
        raise
    finally:
        operation[ENDED] = now()


def start(comm: MPI.Comm | None, collective: str, x: Array, op: Any, algorithm: Any, out: Array, root: int = 0) -> Work:
    """Start a non-blocking call."""
    own = channel(comm)
    board = own.board
    try:
        bound = compiled, buffers, where, result, arrays = bind(own, collective, x, op, algorithm, out, root)
        if board is None and where != DEVICE and own.queue is not None:
            # by_node enters the node's queue again after its messages, which ranks would do in different orders.
            compiled, where = of_kind(own, compiled, "mixed"), PRIVATE
            bound = compiled, buffers, where, result, arrays
        execution = Execution(own, "i", compiled, buffers, arrays) if compiled.script else None
    except Exception as error:
        operation = begin(NAMELESS, 0, 0, 2)
        return Work(agree(own, "", error, operation), operation, pass_first=algorithm == "native")
    about, code = compiled.started
    operation = begin(about, 0, 0, 2)
    held = None if out is None and type(x) is ndarray else (storage_of(x), storage_of(out))
    try:
        if board is not None and execution is None and arrays is None:
            operation[NUMBER] = own.begun = own.begun + 1
            queued = board.start(code | where, compiled.routine, buffers, 0)
            return _QueuedWork(own, operation, bound, queued, held)
        question = ask(own, operation, code | where, compiled.routine, buffers)
        steps = _remaining(own, operation, "i", bound, execution, question, held)
        if about.algorithm == "native":
            # MPI matches its own collectives by their order, so this one is posted now, after the ranks have agreed.
            return Work(steps, operation, pass_first=isinstance(question, Compared) or question.state == PENDING)
        return Work(steps, operation)
    except BaseException as error:
        own.interrupt(error, held, bound, execution)
        raise


class _QueuedWork(Work):
    """A call that is one run of the kernel. Its steps are only made if that takes long, or the ranks differ."""

    def __init__(self, own: Channel, operation: Operation, bound: Bound, queued: Run, held: object) -> None:
        self._operation, self._lock = operation, Lock()
        self._call: Any = own, bound, queued, held
        operation[WAITS] = 0
        in_flight[self] = None

    def _advance(self, passed: Any) -> None:
        if self._call is not None and not self._ended(0):
            return
        if not self._done:
            super()._advance(passed)

    def wait(self) -> None:
        if self._call is not None:
            self._ended(KERNEL_WAIT_NS)
        if not self._done or self._error is not None:
            super().wait()

    def _ended(self, patience_ns: int) -> bool:
        """End the work if the kernel can, or else make its steps. Return False if another thread is at it."""
        if not self._lock.acquire(False):
            return False
        try:
            if self._call is not None:
                (own, bound, queued, held), operation = self._call, self._operation
                if own.board is not None:
                    own.board.advance(queued, patience_ns)
                if queued.state == DONE:
                    operation[CAME], operation[ENDED], self._value, self._done = queued.met_ns, now(), bound[3], True
                    del in_flight[self]
                else:
                    self._steps = _remaining(own, operation, "i", bound, None, queued, held)
                self._call = None
            return True
        finally:
            self._lock.release()


def plan(
    comm: MPI.Comm | None, collective: str, x: Array, op: Any, algorithm: Any, out: Array = None, root: int = 0
) -> Plan:
    """Make a persistent plan."""
    own = channel(comm)
    try:
        bound = compiled, buffers, where, _, arrays = bind_any(own, collective, x, op, algorithm, out, root)
        execution = Execution(own, "plan_", compiled, buffers, arrays) if compiled.script else None
    except Exception as error:
        finish(agree(own, "", error))
        raise
    assert arrays is not None
    (about, code), question, queue = compiled.named("plan_"), None, None
    operation = begin(about, 0, 0, 2)
    try:
        question = ask(own, operation, code | where)
        lowest, highest = finish(answered(own, operation, about.call, question))
        if lowest == highest and compiled.in_memory:
            queue = finish(own.new_queue(0 if compiled.signature.kind == "shared" else own.slot_bytes))
        if lowest != highest or (compiled.in_memory and queue is None):
            compiled, execution = finish(_by_messages(own, operation, "plan_", bound, lowest))
        return persistent.make(own, operation[NUMBER], compiled, buffers, arrays, execution, queue)
    except BaseException as error:
        own.interrupt(error, question)
        raise
    finally:
        operation[ENDED] = now()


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
) -> Steps:
    """The steps of the call that `binding` returns. What it raises, all ranks raise."""
    try:
        bound = compiled, buffers, where, _, arrays = binding()
        execution = Execution(own, "", compiled, buffers, arrays) if compiled.script else None
    except Exception as error:
        yield from agree(own, "", error, operation)
        raise
    move = move if where == PRIVATE else None
    operation[ABOUT] = compiled.about
    question = ask(own, operation, compiled.code | (MOVABLE if move else where), compiled.routine, buffers)
    return (yield from _remaining(own, operation, "", bound, execution, question, (held, binding), move))


def _remaining(
    own: Channel,
    operation: Operation,
    form: str,
    bound: Bound,
    execution: Execution | None,
    question: Run | Compared,
    held: object = None,
    move: Callable[[], Steps] | None = None,
) -> Steps:
    """The steps after the ranks were asked. `held` keeps the buffers' memory alive meanwhile."""
    _, _, _, result, arrays = bound
    try:
        lowest, highest = yield from answered(own, operation, operation[ABOUT].call, question)
        if lowest != highest:
            _, execution = yield from _by_messages(own, operation, form, bound, lowest)
        if execution is not None:
            steps = execution.run(own.tag(operation[NUMBER]) if form else PLAIN, own.queue)
            yield from on_stream(steps, arrays.stream) if arrays and arrays.stream else steps
            execution.release()
        if arrays is not None:
            with arrays.stream or nullcontext():
                result = arrays.result()
        if move and lowest == highest:
            yield from move()
        return result
    except BaseException as error:
        own.interrupt(error, held, bound, execution, question)
        raise


def _by_messages(
    own: Channel, operation: Operation, form: str, bound: Bound, lowest: int
) -> Generator[Any, None, tuple[Compiled, Execution]]:
    """Switch to the plan that needs no more of the ranks' arrays than their signature."""
    compiled, buffers, _, _, arrays = bound
    compiled, devices = of_kind(own, compiled, "mixed"), lowest & WHERE == DEVICE
    operation[ABOUT], _ = compiled.named(form)
    make = partial(Execution, own, form, compiled, buffers, arrays)
    if devices and compiled.about.algorithm != "native":  # which takes no memory, and must be posted now
        # A device's memory runs out in daily life, and programs catch it.
        return compiled, (yield from together(own, operation[NUMBER], make))
    execution = make()
    if execution.native:
        execution.native.blocking = devices
    return compiled, execution


def barrier(comm: MPI.Comm | None) -> None:
    """All ranks have called it: that is what every check finds out."""
    own = channel(comm)
    operation = begin(About("barrier", own.key), 0, 0, 2)
    try:
        finish(agree(own, "barrier", operation=operation))
    finally:
        operation[ENDED] = now()


def start_barrier(comm: MPI.Comm | None) -> Work:
    """The i form."""
    own = channel(comm)
    operation = begin(About("ibarrier", own.key), 0, 0, 2)
    return Work(agree(own, "ibarrier", operation=operation), operation)
