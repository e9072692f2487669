"""Persistent plans: a compiled plan that stays bound to its arrays, with queues and scratch of its own.

The ranks compared the call when they made the plan, so its runs may come in any order among other calls.
"""

from __future__ import annotations

from typing import Any

from hpcdl.comm.channel import Channel
from hpcdl.comm.meeting import KERNEL_WAIT_NS, new_port
from hpcdl.comm.progress import in_flight, wait
from hpcdl.comm.queues import Queues
from hpcdl.diagnostics.record import ENDED, About, begin, now
from hpcdl.kernel.instructions import DONE
from hpcdl.runtime.arguments import Arrays
from hpcdl.runtime.compiled import Compiled
from hpcdl.runtime.execution import Execution
from hpcdl.runtime.host.shortcut import shortcut_plan
from hpcdl.runtime.plan import Plan, Steps, finish

MAX_PERSISTENT = 1000
"""The most persistent requests of one plan: MPICH 4 has 2**18 in all."""


def make(
    channel: Channel,
    number: int,
    compiled: Compiled,
    buffers: tuple[Any, ...],
    arrays: Arrays,
    execution: Execution | None,
    queues: Queues | None,
) -> Plan:
    """Return the persistent plan of a call that was checked as operation `number`. All ranks must call it."""
    about, _ = compiled.header("")  # a copy, as a plan's users modify it
    script, tag = compiled.script, channel.tag(number)
    if execution is None or script is None:
        return _KernelPlan(channel, number, about, arrays, queues, (compiled.routine, buffers, tag))
    if execution.device is not None:
        finish(execution.device.prepare())
        about.route = execution.device.route
    if execution.is_program:
        program = compiled.for_plan(persistent=script.messages <= MAX_PERSISTENT)
        plan: Plan = _KernelPlan(channel, number, about, arrays, queues, (program, execution.buffers, tag))
        plan.requests = [program]
    else:

        def steps() -> Steps:
            if arrays.turn is None:  # a device packs in its turn
                arrays.x.pack()
            yield from execution.run(tag)

        plan = Plan(channel, [steps], arrays.result, about=about, number=number)
        if execution.native:
            execution.native.persist()
            plan.requests = execution.native.persistent
    plan.scratch_bytes = (execution.device or script).scratch_bytes
    return plan


class _KernelPlan(Plan):
    """A plan that is one routine or program of the kernel; a blocking call of it needs no steps."""

    about: About

    def __init__(
        self, channel: Channel, number: int, about: About, arrays: Arrays, queues: Queues | None, call: tuple[Any, ...]
    ) -> None:
        """Give the plan a port on its `queues`. `call` holds the routine or program, its buffers and its tag."""
        port = new_port(channel.wire, queues, None, channel.coder)
        work, buffers, tag = call

        def steps() -> Steps:
            arrays.x.pack()
            started = port.start(None, work, buffers, tag, 0)
            if started.state != DONE:
                yield channel.waiting(port, started)

        super().__init__(channel, [steps], arrays.quickest_result(), about=about, number=number)
        self._channel = channel
        self._kernel: Any = None if arrays.x.packed else (port, *call)

    def __call__(self) -> Any:
        """Run the plan to its end, directly in the kernel unless x must be packed, and return the result."""
        if self.state != "idle":
            self._refuse()
        if self._kernel is None:
            operation = self.enter(1)
            try:
                return finish(self.steps())
            finally:
                operation[ENDED] = now()
        self.runs += 1
        self.state = "in flight"
        try:
            begun = (
                None if in_flight else shortcut_plan(self._kernel, self.about, self.number, self.runs, KERNEL_WAIT_NS)
            )
            if begun is not True:
                self._finish(begun)
            if self.state == "in flight":
                self.state = "idle"
            return self.result()
        except BaseException as error:
            self._channel.interrupt(error, self)
            raise

    def _finish(self, begun: tuple[Any, ...] | None) -> None:
        """Wait for a run that the C shortcut has `begun`, or else do all of it."""
        operation = begun[2] if begun else begin(self.about, self.number, self.runs, 2)
        try:
            port, work, buffers, tag = begun[0] if begun else self._kernel
            started = begun[3] if begun else port.start(None, work, buffers, tag, 0 if in_flight else KERNEL_WAIT_NS)
            if started.state != DONE:
                wait(self._channel.waiting(port, started))
        finally:
            operation[ENDED] = now()

    def close(self) -> None:
        super().close()
        self._kernel = None
