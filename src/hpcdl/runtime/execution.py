"""A compiled script together with the memory that it needs on a call's arrays."""

from __future__ import annotations

from typing import Any

from hpcdl.collectives.algorithm_spec import Writer
from hpcdl.comm.channel import Channel
from hpcdl.diagnostics.record import ABOUT, NUMBER, About, Operation
from hpcdl.runtime import native
from hpcdl.runtime.arguments import Arrays
from hpcdl.runtime.compile.script import FIRST_EXTRA_BUFFER, OUT, X
from hpcdl.runtime.compiled import Compiled
from hpcdl.runtime.gpu.call import GpuCall
from hpcdl.runtime.host import programs
from hpcdl.runtime.plan import PERSISTENT, Steps


class Execution:
    """The part of a call that Python drives after the check, with the memory that it needs.

    It serves GPU arrays, MPI's own all-reduce, persistent plans and the fallback to messages. All but the last make it
    before the check, so that one rank's lack of memory is an error on all.
    """

    device: GpuCall | None = None
    native: native.Reduction | None = None

    def __init__(
        self, channel: Channel, form: str, compiled: Compiled, buffers: tuple[Any, ...], arrays: Arrays | None
    ) -> None:
        """Allocate the scratch: from the channel's pool, or anew for a persistent plan, which keeps it."""
        script = compiled.script
        assert script is not None
        self._channel = channel
        self._script = script
        scratch = None
        if arrays is not None and arrays.turn is not None:  # GPU arrays
            self.device = GpuCall(channel, compiled, arrays, arrays.turn, persistent=form == PERSISTENT)
            self.native = self.device.native
        else:
            scratch = programs.take_scratch([] if form == PERSISTENT else channel.spare, script.scratch_bytes)
            if compiled.writer is Writer.NATIVE:
                self.native = native.Reduction(channel, buffers[OUT], None, compiled.n, script.dtype, str(script.op))
        self.buffers = buffers[X], buffers[OUT], scratch, *buffers[FIRST_EXTRA_BUFFER:]

    def prepare(self, operation: Operation, *, is_agreed: bool) -> Steps:
        """Agree on the route of GPU arrays, unless the check has done so, and note it in the flight recorder."""
        if self.device is not None:
            yield from self.device.prepare(operation[NUMBER], is_agreed=is_agreed)
            old = operation[ABOUT]  # shared with other calls, so it is copied
            operation[ABOUT] = About(old.call, old.comm, old.nbytes, old.algorithm, old.bucket, self.device.route)

    def run(self, tag: int) -> Steps:
        """Return the steps that run the collective once with this MPI tag.

        For MPI's own all-reduce the script only copies x to the result, which is then reduced in place.
        """
        if self.device is not None:
            return self.device.run(tag)
        # The script must communicate by MPI messages only, and not through shared memory.
        steps = programs.run(
            programs.program_of(self._script), self._channel.port, self.buffers, tag, self._channel.waiting
        )
        return steps if self.native is None else self.native.run_after(steps)
