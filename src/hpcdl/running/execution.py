"""A compiled script together with the memory that it needs on a call's arrays."""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcdl.ranks.channel import Channel
from hpcdl.ranks.cuda import mpi_reads_devices
from hpcdl.running import host, native
from hpcdl.running.arguments import Arrays
from hpcdl.running.compiled import Compiled
from hpcdl.running.device import OnDevice
from hpcdl.running.plan import Steps
from hpcdl.running.script import MORE, OUT, X
from hpcdl.running.turn import Turn


class Execution:
    """What follows a check that carries nothing: on a device, by `native`, or where the ranks' arrays lie differently.

    It is made before the ranks compare their calls, so that one rank's lack of memory is an error on all.
    """

    _device: _DeviceCall | None = None
    native: native.Reduction | None = None

    def __init__(
        self, own: Channel, form: str, compiled: Compiled, buffers: tuple[Any, ...], arrays: Arrays | None
    ) -> None:
        script = compiled.script
        assert script is not None
        self._own, self._script, scratch = own, script, None
        if arrays is not None and arrays.turn is not None:
            self._device = _DeviceCall(own, compiled, arrays, arrays.turn, persistent=form == "plan_")
            self.native = self._device.native
        else:
            scratch = host.take_scratch([] if form == "plan_" else own.spare, script.scratch_bytes)
            if compiled.about.algorithm == "native":
                self.native = native.Reduction(own, buffers[OUT], None, compiled.n, script.dtype, str(script.op))
        self.buffers = buffers[X], buffers[OUT], scratch, *buffers[MORE:]

    def run(self, tag: int) -> Steps:
        """Run the script once. It must not need the node's memory."""
        if self._device is not None:
            return self._device.run(tag)
        steps = host.run(host.program_of(self._script), self._own.port, self.buffers, tag, self._own.waiting)
        return steps if self.native is None else self.native.after(steps)

    @property
    def is_program(self) -> bool:
        """Whether the script on `buffers` is all there is to it."""
        return self._device is None and self.native is None


class _DeviceCall:
    """All that a call on device arrays does in its turn on the communication stream."""

    native: native.Reduction | None = None
    _copy: Any = None
    """In host memory, for MPI's own all-reduce where that cannot work on the device."""

    def __init__(self, own: Channel, compiled: Compiled, arrays: Arrays, turn: Turn, *, persistent: bool) -> None:
        script, device, target = compiled.script, turn.device, arrays.target
        assert script is not None
        self._own, self._arrays, self._turn, self._persistent = own, arrays, turn, persistent
        peers = arrays.peers if compiled.signature.kind == "device" else None
        self._script = OnDevice(script, own, device, arrays.x, target, peers)
        if compiled.about.algorithm == "native":
            if not mpi_reads_devices(device.is_rocm) or native.differs(script.op, script.dtype):
                self._copy = np.empty(target.nbytes, np.uint8)
            vector = target if self._copy is None else None
            self.native = native.Reduction(own, self._copy, vector, compiled.n, script.dtype, str(script.op))
            self.native.blocking = True
        if persistent:
            # Its packed copies were allocated on this stream, and it may run and be closed on others.
            turn.begin()
            for given in (arrays.x, target):
                if given.packed:
                    device.protect(given.flat, device.communication_stream())

    def run(self, tag: int) -> Steps:
        turn = Turn(self._turn.device) if self._persistent else self._turn
        return turn.take(self._steps(tag, turn), self._own.look)

    def _steps(self, tag: int, turn: Turn) -> Steps:
        if self._persistent:
            self._arrays.x.pack()
        steps = self._script.run(tag)
        if self.native is None:
            yield from steps
        elif self._copy is None:
            yield from self.native.after(steps)
        else:
            memory: Any = self._arrays.target.device
            yield from self.native.after(self._downloaded(steps, memory))
            memory.upload(0, len(self._copy), self._copy)
        self._arrays.deliver(turn)

    def _downloaded(self, steps: Steps, memory: Any) -> Steps:
        yield from steps
        memory.download(0, len(self._copy), self._copy)  # into pageable memory, so it has ended when this returns
