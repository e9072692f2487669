"""A compiled script together with the memory that it needs on a call's arrays."""

from __future__ import annotations

from typing import Any

from hpcdl.collectives.entry import Writer
from hpcdl.comm.channel import Channel
from hpcdl.diagnostics.record import ABOUT, About, Operation
from hpcdl.runtime import native
from hpcdl.runtime.arguments import Arrays
from hpcdl.runtime.compile.script import MORE, OUT, X
from hpcdl.runtime.compiled import Compiled
from hpcdl.runtime.device.call import DeviceCall
from hpcdl.runtime.host import programs
from hpcdl.runtime.plan import PERSISTENT, Steps


class Execution:
    """The part of a collective that runs after the ranks have compared their calls, with the memory that it needs.

    It exists for GPU arrays, for MPI's own all-reduce (`native`), for the fallback to messages, and in a `Plan`.
    It is made before the check, so that one rank's lack of memory is an error on all. That of the fallback is made
    after the check, which shows the need for it.
    """

    device: DeviceCall | None = None
    native: native.Reduction | None = None

    def __init__(
        self, channel: Channel, form: str, compiled: Compiled, buffers: tuple[Any, ...], arrays: Arrays | None
    ) -> None:
        """Allocate what a collective needs for its data transfer, which follows the ranks' comparison of their calls.

        GPU arrays are left to a `DeviceCall`. Host arrays get a scratch buffer from the communicator's pool (`spare`),
        or a new one if the collective is persistent, since that keeps it.
        """
        script = compiled.script
        assert script is not None
        self._channel = channel
        self._script = script
        scratch = None
        if arrays is not None and arrays.turn is not None:  # only GPU arrays have a turn on a CUDA stream
            self.device = DeviceCall(channel, compiled, arrays, arrays.turn, persistent=form == PERSISTENT)
            self.native = self.device.native
        else:
            scratch = programs.take_scratch([] if form == PERSISTENT else channel.spare, script.scratch_bytes)
            if compiled.writer is Writer.NATIVE:  # the algorithm is the MPI library's own all-reduce
                self.native = native.Reduction(channel, buffers[OUT], None, compiled.n, script.dtype, str(script.op))
        # The instructions address buffers by their index here: the input, the output, the scratch, and from MORE on any
        # extra ones, such as the pieces of an all-to-all.
        self.buffers = buffers[X], buffers[OUT], scratch, *buffers[MORE:]

    def prepare(self, operation: Operation) -> Steps:
        """Choose the transport of GPU arrays, connecting it at first use, and note it in the flight recorder."""
        if self.device is not None:
            yield from self.device.prepare()
            old = operation[ABOUT]  # shared with other calls, so it is copied
            operation[ABOUT] = About(old.call, old.comm, old.nbytes, old.algorithm, old.bucket, self.device.route)

    def run(self, tag: int) -> Steps:
        """Return a generator that runs the collective once with this MPI tag, and yields the requests to wait for.

        For host arrays, the C extension executes this rank's sends, receives and additions (`_script`); `port` is its
        handle for the communicator. If the algorithm is MPI's own all-reduce (`native`), the script only copies the
        input to the result array, and that all-reduce follows in place.
        """
        if self.device is not None:
            return self.device.run(tag)
        # The script must communicate by MPI messages only, and not through shared memory.
        steps = programs.run(
            programs.program_of(self._script), self._channel.port, self.buffers, tag, self._channel.waiting
        )
        return steps if self.native is None else self.native.run_after(steps)

    @property
    def is_program(self) -> bool:
        """Whether a run is only a kernel program on `buffers`, without a device or MPI's own all-reduce."""
        return self.device is None and self.native is None
