"""Persistent plans: a compiled plan that stays bound to its arrays, with queues and scratch of its own.

The check ran when the plan was made, so its runs may come in any order among other calls.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import partial
from typing import Any

from mpi4py import MPI

from hpcdl.arrays.host import Array
from hpcdl.comm.agreement import agree, max_over_ranks, wait_for_check
from hpcdl.comm.channel import Channel
from hpcdl.comm.channel import channel as channel_of
from hpcdl.comm.progress import in_flight, wait
from hpcdl.comm.queues import Queues
from hpcdl.comm.start_and_wait import KERNEL_WAIT_NS, new_port, start_check
from hpcdl.diagnostics.record import ENDED, NUMBER, About, begin, now
from hpcdl.errors import HpcdlError, in_step
from hpcdl.kernel.instructions import DONE, PLAIN_TAG
from hpcdl.runtime.arguments import Arrays, Bound, bind_any, with_counts
from hpcdl.runtime.binding import Binding
from hpcdl.runtime.call import USER_FRAME_DEPTH, differ_in_memory, fall_back_to_messages, is_route_agreed
from hpcdl.runtime.compile.script import whole_lines
from hpcdl.runtime.compiled import Compiled
from hpcdl.runtime.execution import Execution
from hpcdl.runtime.host.shortcut import COMPLETED, shortcut_plan
from hpcdl.runtime.plan import BLOCKING, NO_WAIT_NS, PERSISTENT, Plan, Steps, finish
from hpcdl.tuning import short

MAX_PERSISTENT = 1000
"""The most persistent requests of one plan: MPICH 4 has 2**18 in all."""


def plan(
    comm: MPI.Comm | None,
    collective: str,
    x: Array,
    op: Any,
    algorithm: Any,
    out: Array = None,
    root: int = 0,
    counts: Any = None,
) -> Plan:
    """Return a persistent plan of a collective on these arrays. All ranks must call it."""
    channel = channel_of(comm)
    bind_and_compile = partial(with_counts, bind_any, channel, collective, x, op, algorithm, out, root, counts)
    return plan_bound(channel, bind_and_compile, x, out)


def plan_bound(channel: Channel, bind_and_compile: Callable[[], Bound], x: Any, out: Any) -> Plan:
    """Bind, compile and check a call, and return a `Plan` that runs it. If any rank fails, all ranks raise.

    The ranks fall back to messages if their arrays are in different kinds of memory, or if no shared memory is left.
    `x` and `out` are the caller's arguments.
    """
    try:
        bound = bind_and_compile()
        compiled, buffers, location, _, arrays = bound
        execution = Execution(channel, PERSISTENT, compiled, buffers, arrays) if compiled.script else None
    except Exception as error:
        finish(agree(channel, "", error))  # which raises on all ranks
        raise
    assert arrays is not None
    about, call_hash = compiled.header(PERSISTENT)
    check = queues = None
    operation = begin(about, number=0, run=0, depth=USER_FRAME_DEPTH)
    try:
        check = start_check(channel, operation, call_hash | location)
        lowest, highest = finish(wait_for_check(channel, operation, about.call, check))
        if lowest == highest and compiled.in_memory:
            making_queues = channel.new_queues(*_slot_bytes(channel, compiled))
            queues = finish(making_queues, lambda request: wait(channel.polled(request)))
        if differ_in_memory(lowest, highest) or (compiled.in_memory and queues is None):
            compiled, execution = finish(fall_back_to_messages(channel, operation, PERSISTENT, bound, highest))
        if execution is not None:
            finish(execution.prepare(operation, is_agreed=is_route_agreed(lowest, highest)))
        tag = PLAIN_TAG if execution is None else finish(_unused_tag(channel))  # a routine sends no messages
        new_plan = _make_plan(channel, operation[NUMBER], tag, compiled, buffers, arrays, execution, queues)
        channel.tags.hold(tag, new_plan._script)  # which a closed plan drops, unless MPI may still be at work on it
        new_plan.bind(Binding(x=x, out=arrays.returned if out is None and arrays.returned is not x else out))
        return new_plan
    except BaseException as error:
        channel.interrupt(error, check)
        raise
    finally:
        operation[ENDED] = now()


def _unused_tag(channel: Channel) -> Generator[Any, None, int]:
    """Return a tag that no plan has on any rank, or raise HpcdlError. Ranks close their plans at different times."""
    tags = channel.tags
    place = tags.next_place
    while place >= tags.for_plans:  # the tags have come round
        proposed = place
        (place,) = yield from max_over_ranks(channel, PLAIN_TAG, [tags.first_free_place(proposed)])
        if place == tags.next_place + tags.for_plans:
            message = f"this MPI has tags for {tags.for_plans} open plans of a communicator: close those not in use"
            raise in_step(HpcdlError(message))
        if place == proposed:
            break
    tags.next_place = place + 1
    return tags.of_plan(place)


def _slot_bytes(channel: Channel, compiled: Compiled) -> tuple[int, int]:
    """Return the bytes of a shared-memory slot in a persistent plan's inward queue, and in its outward queue."""
    # In an alltoallv each rank has another length, and all must ask for the same slots.
    nbytes = channel.slot_bytes if compiled.signature.collective == "alltoallv" else whole_lines(compiled.about.nbytes)
    if compiled.piggybacks:
        collective = compiled.signature.collective
        has_piece_per_rank = collective in ("gather", "scatter", "scan", "exscan")
        nbytes *= channel.size if has_piece_per_rank else len(channel.node) if collective == "alltoall" else 1
        return (min(nbytes, short.slot_bytes(len(channel.nodes))),) * 2
    return 0, 0 if compiled.signature.kind == "shared" else min(channel.slot_bytes, len(channel.node) * nbytes)


def _make_plan(
    channel: Channel,
    number: int,
    tag: int,
    compiled: Compiled,
    buffers: tuple[Any, ...],
    arrays: Arrays,
    execution: Execution | None,
    queues: Queues | None,
) -> Plan:
    """Return the persistent plan of a call that was checked as operation `number`. All ranks must call it."""
    about, _ = compiled.header(BLOCKING)  # a copy, as a plan's users modify it
    script = compiled.script
    if execution is None or script is None:
        return _KernelPlan(channel, number, about, arrays, queues, (compiled.routine, buffers, tag))
    if execution.device is not None:
        about.route = execution.device.route
    if execution.device is None and execution.native is None:  # a run is only a program of the kernel
        program = compiled.for_plan(persistent=script.messages <= MAX_PERSISTENT)
        plan: Plan = _KernelPlan(channel, number, about, arrays, queues, (program, execution.buffers, tag))
        plan.requests = [program]
    else:

        def steps() -> Steps:
            channel.require_members_for_run(number)
            if arrays.turn is None:  # a device packs in its turn
                arrays.x.pack()
            yield from execution.run(tag)

        plan = Plan(channel, steps, arrays.result, about=about, number=number)
        if execution.native:
            execution.native.init_persistent()
            plan.requests = execution.native.persistent
    plan.scratch_bytes = (execution.device.transport if execution.device else script).scratch_bytes
    return plan


class _KernelPlan(Plan):
    """A plan that is one routine or program of the kernel; a blocking call of it needs no steps."""

    about: About

    def __init__(
        self,
        channel: Channel,
        number: int,
        about: About,
        arrays: Arrays,
        queues: Queues | None,
        call: tuple[Any, ...],
    ) -> None:
        """Give the plan a port on its `queues`. `call` holds the routine or program, its buffers and its tag."""
        port = new_port(channel.wire, queues, None, channel.coder)
        executable, buffers, tag = call

        def steps() -> Steps:
            channel.require_members_for_run(number)
            arrays.x.pack()
            started = port.start(None, executable, buffers, tag, NO_WAIT_NS)
            if started.state != DONE:
                yield channel.waiting(port, started)

        super().__init__(channel, steps, arrays.result_getter(), about=about, number=number)
        self._channel = channel
        self._shortcut_args: Any = None if arrays.x.packed else (port, *call, self._binding.guard)

    def bind(self, binding: Binding) -> None:
        super().bind(binding)
        if self._shortcut_args is not None:
            self._shortcut_args = (*self._shortcut_args[:-1], binding.guard)

    def __call__(self) -> Any:
        """Run the collective once, by the shortcut if possible, and return the result.

        The shortcut is skipped while other calls are in flight, since its wait would not advance them.
        """
        if self.state != "idle":
            self._refuse()  # raises: it is closed, interrupted or already running
        if self._shortcut_args is None:  # x is not contiguous, so take the general path
            operation = self.enter(depth=1)
            try:
                return finish(self.steps())
            finally:
                operation[ENDED] = now()
        self.runs += 1
        self.state = "in flight"
        try:
            started = (
                None
                if in_flight
                else shortcut_plan(self._shortcut_args, self.about, self.number, self.runs, KERNEL_WAIT_NS)
            )
            if started is not COMPLETED:
                self._finish(started)
            if self.state == "in flight":
                self.state = "idle"
            return self.result()
        except BaseException as error:
            self._channel.interrupt(error, self)  # mark the communicator unusable, and keep the buffers alive
            raise

    def _finish(self, pending: tuple[Any, ...] | None) -> None:
        """Wait for a run that the shortcut has started, or with None do all of it."""
        if pending is None:
            try:
                self._binding.check()
            except RuntimeError:  # nothing has begun
                self.runs -= 1
                self.state = "idle"
                raise
        operation = pending[2] if pending else begin(self.about, self.number, self.runs, depth=2)
        try:
            port, executable, buffers, tag, _ = pending[0] if pending else self._shortcut_args
            started = (
                pending[3]
                if pending
                else port.start(None, executable, buffers, tag, NO_WAIT_NS if in_flight else KERNEL_WAIT_NS)
            )
            if started.state != DONE:
                wait(self._channel.waiting(port, started))
        finally:
            operation[ENDED] = now()

    def leave_shortcut(self) -> None:
        self._shortcut_args = None

    def close(self) -> None:
        super().close()
        self._shortcut_args = None
