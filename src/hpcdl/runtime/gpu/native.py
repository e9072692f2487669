"""MPI's own all-reduce of a GPU array: on its address, or on a copy in host memory."""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcdl.arrays.device import Device
from hpcdl.arrays.vector import Vector
from hpcdl.comm.channel import Channel
from hpcdl.comm.pending import kept_on_error
from hpcdl.comm.progress import poll_until
from hpcdl.runtime.compile.script import Script
from hpcdl.runtime.gpu.mpi import MpiTransport
from hpcdl.runtime.gpu.turn import Turn
from hpcdl.runtime.native import Reduction, mpi_differs_from_numpy
from hpcdl.runtime.plan import Steps


class NativeTransport:
    """Copies x to the result by the script, and lets MPI_Allreduce work on that in place."""

    scratch_bytes = 0

    def __init__(
        self, channel: Channel, script: Script, device: Device, x: Vector, out: Vector, *, by_pointers: bool
    ) -> None:
        self._channel = channel
        self._device = device
        self._memory: Any = out.device
        self._copy_input = MpiTransport(channel, script, device, x, out, by_pointers=True)
        self.is_staged = not by_pointers or mpi_differs_from_numpy(script.op, script.dtype)
        self._host_copy = np.empty(out.nbytes if self.is_staged else 0, np.uint8)
        host, vector = (self._host_copy, None) if self.is_staged else (None, out)
        self.reduction = Reduction(channel, host, vector, out.size, script.dtype, str(script.op))
        self.reduction.blocking = True

    def run(self, tag: int, turn: Turn) -> Steps:
        """Run the collective once. The communication stream must be current at each resumption."""
        if not self.is_staged:
            yield from self.reduction.run_after(self._copy_input.run(tag))
            return
        yield from self.reduction.run_after(self._download(tag))
        self._memory.upload(0, len(self._host_copy), self._host_copy)
        yield from self._wait_for_stream()  # before the pageable memory is freed

    def _download(self, tag: int) -> Steps:
        """Copy x to the result, and that to the host, and wait for it."""
        yield from self._copy_input.run(tag)
        with kept_on_error(self._host_copy):
            self._memory.download(0, len(self._host_copy), self._host_copy)
            yield from self._wait_for_stream()  # CUDA 12 does not promise to wait, even for pageable memory

    def _wait_for_stream(self) -> Steps:
        """Return the steps that wait until the communication stream has finished its current work."""
        device = self._device
        return poll_until(device.record(device.communication_stream()).query, self._channel.check_errors)
