"""Run one collective on GPU arrays: take a turn on the communication stream, and run the route's transport."""

from __future__ import annotations

from typing import Protocol

from hpcdl.collectives.algorithm_spec import Writer
from hpcdl.comm.agreement import call_on_all_ranks
from hpcdl.comm.channel import Channel
from hpcdl.runtime.arguments import Arrays
from hpcdl.runtime.compile.script import Script
from hpcdl.runtime.compiled import Compiled, compiled_for_kind
from hpcdl.runtime.gpu import report
from hpcdl.runtime.gpu.ipc.transport import IpcTransport
from hpcdl.runtime.gpu.mpi import MpiTransport
from hpcdl.runtime.gpu.native import NativeTransport
from hpcdl.runtime.gpu.nccl.transport import NcclTransport
from hpcdl.runtime.gpu.route import IPC, NCCL, POINTERS, STAGED, GpuRoute
from hpcdl.runtime.gpu.short import HostTransport
from hpcdl.runtime.gpu.turn import Turn
from hpcdl.runtime.native import Reduction
from hpcdl.runtime.plan import Steps


class GpuTransport(Protocol):
    """A call's script, bound to its arrays and to a route. Making it allocates all GPU memory that its runs need."""

    scratch_bytes: int

    def run(self, tag: int, turn: Turn) -> Steps:
        """Launch one run's work on the communication stream, and yield what the host must wait for meanwhile."""


class GpuCall:
    """A collective bound to its GPU arrays and to one transport."""

    native: Reduction | None = None
    route = ""
    """How the data travels, as one of the names in route.py."""
    transport: GpuTransport
    _bound_route: GpuRoute | None = None

    def __init__(self, channel: Channel, compiled: Compiled, arrays: Arrays, turn: Turn, *, persistent: bool) -> None:
        """Make the transport if its route is known: before the check, so that all ranks raise a lack of memory."""
        self._channel = channel
        self._compiled = compiled
        self._arrays = arrays
        self._turn = turn
        self._persistent = persistent
        if arrays.offer.route.is_tested:
            self._bind()
        if persistent and (arrays.x.packed or arrays.target.packed):
            # The packed copies were made on the caller's stream, and later runs may start from other streams. So make
            # the communication stream wait for them now, and protect them from early reuse, as torch's record_stream
            # does.
            turn.begin()
            for array in (arrays.x, arrays.target):
                if array.packed:
                    turn.device.protect(array.flat, turn.device.communication_stream())

    def _bind(self) -> None:
        """Make the transport of the offer's route, unless that is done."""
        route = self._arrays.offer.route
        if route == self._bound_route:
            return
        channel = self._channel
        compiled = self._compiled
        arrays = self._turn.device, self._arrays.x, self._arrays.target
        by_pointers = route.name == POINTERS
        self.route = route.name
        if route.name == NCCL:
            self.transport = NcclTransport(channel, compiled_for_kind(channel, compiled, "nccl"), *arrays)
        elif route.name == IPC:
            self.transport = IpcTransport(channel, _script_of(compiled_for_kind(channel, compiled, "ipc")), *arrays)
        elif route.on_host:
            self.transport = HostTransport(channel, _script_of(compiled), *arrays)
        elif compiled.writer is Writer.NATIVE:
            self.transport = native = NativeTransport(channel, _script_of(compiled), *arrays, by_pointers=by_pointers)
            self.native = native.reduction
            self.route = STAGED if by_pointers and native.is_staged else route.name
        else:
            self.transport = MpiTransport(channel, _script_of(compiled), *arrays, by_pointers=by_pointers)
        self._bound_route = route

    def prepare(self, number: int, *, is_agreed: bool) -> Steps:
        """Finish the set-up of call `number` after its check, which has shown whether the route `is_agreed`."""
        channel = self._channel
        offer = self._arrays.offer
        if not is_agreed:
            yield from offer.agree((yield from channel.tag(number)))
            yield from call_on_all_ranks(channel, number, self._bind)
        if self._compiled.about.nbytes >= report.LONG_BYTES:
            report.warn_if_staged(channel, self._turn.device, offer.route._replace(name=self.route))

    def run(self, tag: int) -> Steps:
        """Return the steps that run the collective once, in its turn. A persistent plan takes a new turn each run."""
        turn = Turn(self._turn.device) if self._persistent else self._turn
        if isinstance(self.transport, NcclTransport):
            return self.transport.watching(turn, self._steps(tag, turn))
        return turn.run(self._steps(tag, turn), self._channel.check_errors)

    def _steps(self, tag: int, turn: Turn) -> Steps:
        # Refresh the contiguous copy of a non-contiguous input. A one-off call has only just made that copy.
        if self._persistent:
            self._arrays.x.pack()
        yield from self.transport.run(tag, turn)
        self._arrays.store_device_result(turn)


def _script_of(compiled: Compiled) -> Script:
    assert compiled.script is not None  # only calls on the host are routines
    return compiled.script
