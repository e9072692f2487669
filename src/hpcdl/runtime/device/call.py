"""Run one collective on GPU arrays on the communication stream, by NCCL or by MPI."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdl import settings
from hpcdl.arrays import nccl
from hpcdl.collectives.algorithm_spec import Writer
from hpcdl.comm import cuda
from hpcdl.comm.channel import Channel
from hpcdl.comm.pending import kept_on_error
from hpcdl.comm.progress import poll_until
from hpcdl.errors import HpcdlError, in_step
from hpcdl.runtime import native
from hpcdl.runtime.arguments import Arrays
from hpcdl.runtime.compile.groups import MESSAGE_ALIGNMENT
from hpcdl.runtime.compile.script import Script
from hpcdl.runtime.compile.signature import writer_named
from hpcdl.runtime.compiled import Compiled, compiled_for_kind
from hpcdl.runtime.device import routes
from hpcdl.runtime.device.by_mpi import MpiTransfer
from hpcdl.runtime.device.nccl_launch import Launches, NcclProgram, builtin_collective
from hpcdl.runtime.device.nccl_order import Ticket
from hpcdl.runtime.device.nccl_watch import WatchedCommunicator
from hpcdl.runtime.device.turn import Turn
from hpcdl.runtime.native import Reduction as NativeReduction
from hpcdl.runtime.plan import Steps


class DeviceCall:
    """A collective bound to its GPU arrays. It holds scratch for both NCCL and MPI until the route is known."""

    native: native.Reduction | None = None
    route = ""
    """How the data travels, as one of the names in routes.py. `prepare` sets it."""
    scratch_bytes = 0
    """The scratch that this route needs. `prepare` sets it."""
    _mpi_transfer: MpiTransfer | None = None
    _nccl_launches: Launches | None = None
    _nccl_comm: WatchedCommunicator | None = None
    _host_copy: Any = None
    """A copy of the result in host memory, for MPI_Allreduce where that cannot work on GPU memory."""

    def __init__(self, channel: Channel, compiled: Compiled, arrays: Arrays, turn: Turn, *, persistent: bool) -> None:
        """Allocate buffers for NCCL, MPI or both: before the check, so that a lack of memory is raised on all ranks."""
        assert compiled.script is not None
        device = turn.device
        target = arrays.target
        self._channel = channel
        self._arrays = arrays
        self._turn = turn
        self._persistent = persistent
        self._nbytes = compiled.about.nbytes
        self._description = f"on rank {MPI.COMM_WORLD.rank} in {compiled.about.call}"
        requires_nccl = writer_named(arrays.algorithm) is Writer.NCCL
        # NCCL is used even where it was measured to be slower if the caller names it as the algorithm, or if a
        # measurement has switched it on for this communicator.
        self._is_forced = requires_nccl or bool(channel.nccl_switch)

        # If the ranks differ in their kind of memory or their transports, all fall back to MPI, without NCCL or IPC.
        is_fallback = compiled.signature.kind != "device"
        if is_fallback and arrays.nccl and settings.NCCL_REQUIRED:
            raise ValueError("HPCDL_NCCL=require, but not all ranks have their array on the GPU that uses NCCL")
        self._nccl_connection = None if is_fallback else arrays.nccl
        ipc_peers = None if is_fallback else arrays.ipc_peers
        if self._nccl_connection is None:
            may_use_nccl = False
            may_use_mpi = True
        elif self._nccl_connection.outcome is None:  # NCCL's set-up has not ended
            may_use_nccl = True
            may_use_mpi = not requires_nccl
        else:
            may_use_nccl = not self._why_not_nccl()
            may_use_mpi = not (may_use_nccl or requires_nccl)
        if may_use_nccl:
            self._nccl_launches = _bind_launches(channel, compiled_for_kind(channel, compiled, "nccl"), arrays, turn)
        if may_use_mpi:
            self._mpi_transfer = MpiTransfer(compiled.script, channel, device, arrays.x, target, ipc_peers)
        if compiled.writer is Writer.NATIVE:
            self.native = self._native_reduction(compiled.script, compiled.n)
        if persistent and (arrays.x.packed or target.packed):
            # The packed copies were made on the caller's stream, and later runs may start from other streams. So make
            # the communication stream wait for them now, and protect them from early reuse, as torch's record_stream
            # does.
            turn.begin()
            for array in (arrays.x, target):
                if array.packed:
                    device.protect(array.flat, device.communication_stream())

    def _native_reduction(self, script: Script, length: int) -> NativeReduction:
        """Return MPI's own all-reduce of the result array, or of a host copy if MPI cannot reduce it on the GPU."""
        target = self._arrays.target
        is_cuda_aware = cuda.mpi_reads_devices(self._turn.device.is_rocm)
        if not is_cuda_aware or native.mpi_differs_from_numpy(script.op, script.dtype):
            self._host_copy = np.empty(target.nbytes, np.uint8)
        vector = target if self._host_copy is None else None
        reduction = native.Reduction(self._channel, self._host_copy, vector, length, script.dtype, str(script.op))
        reduction.blocking = True
        return reduction

    def prepare(self) -> Steps:
        """Choose the `route`: NCCL if usable, else CUDA IPC, CUDA-aware MPI, or MPI through host memory.

        Connect it at first use, and release the other transport's scratch. All ranks raise ValueError if NCCL is
        required but unusable. Warn if a long array must be staged.
        """
        channel = self._channel
        algorithm = self._arrays.algorithm
        if self._nccl_connection is not None:
            outcome = yield from self._nccl_connection.connected()
            problem = self._why_not_nccl()
            if not problem:
                assert self._nccl_launches is not None
                self._nccl_comm = outcome.communicator
                self._mpi_transfer = None
                self.route = routes.NCCL
                cuda.is_nccl_used = True
                self.scratch_bytes = self._nccl_launches.scratch_bytes
                return
            if writer_named(algorithm) is Writer.NCCL:
                raise in_step(ValueError(f"the algorithm nccl cannot be used: {routes.remedy(problem)}"))
            if self._nccl_connection.is_required:
                raise in_step(ValueError(f"HPCDL_NCCL=require, but NCCL cannot be used: {routes.remedy(problem)}"))
        assert self._mpi_transfer is not None
        self._nccl_launches = None
        by_ipc = yield from self._mpi_transfer.connect()
        self.scratch_bytes = self._mpi_transfer.scratch_bytes
        if channel.size == 1:
            self.route = ""
        elif by_ipc:
            self.route = routes.IPC
        elif self._mpi_transfer.is_cuda_aware and self._host_copy is None:
            self.route = routes.POINTERS
        else:
            self.route = routes.STAGED
        if self.route == routes.STAGED and self._nbytes >= routes.LONG_BYTES:
            routes.warn_of_staging(channel, self._turn.device, algorithm)

    def _why_not_nccl(self) -> str:
        """Return why this collective cannot use NCCL, or "" if it can. The set-up of NCCL must have ended."""
        assert self._nccl_connection is not None and self._nccl_connection.outcome is not None
        return self._nccl_connection.outcome.why_unused(forced=self._is_forced or self._nccl_connection.is_forced)

    def run(self, tag: int) -> Steps:
        """Return the steps that run the collective once, in its turn. A persistent plan takes a new turn each run."""
        turn = Turn(self._turn.device) if self._persistent else self._turn
        if self._nccl_comm is None:
            return turn.run(self._transfer_steps(tag, turn), self._channel.check_errors)
        return self._run_by_nccl(self._nccl_comm, tag, turn)

    def _run_by_nccl(self, communicator: WatchedCommunicator, tag: int, turn: Turn) -> Steps:
        """Run the collective by NCCL, and abort NCCL on an exception, lest its kernels block the stream for ever.

        An error marked `in_step` needs no abort: all ranks raise it, or nothing had begun.
        """

        def check_errors() -> None:
            """Raise if the watchdog or NCCL has found an error."""
            self._channel.check_errors()
            communicator.check(self._description)

        try:
            yield from turn.run(self._transfer_steps(tag, turn), check_errors)
            if communicator.error or communicator.aborted:  # an abort ends the kernels early
                communicator.check(self._description)
        except BaseException as error:
            if not getattr(error, "in_step", False):
                communicator.abort()
            raise

    def _transfer_steps(self, tag: int, turn: Turn) -> Steps:
        """Run the transfers and additions by the route that `prepare` has chosen, and store the result."""
        # Refresh the contiguous copy of a non-contiguous input. A one-off call has only just made that copy.
        if self._persistent:
            self._arrays.x.pack()
        if self._nccl_comm is not None:
            # All ranks must launch NCCL's calls in the same order. The ticket waits for this call's place in it.
            failed = self._nccl_comm.has_failed()
            yield from Ticket(self._channel, tag, turn.device, partial(self._launch, turn), failed=failed).launched()
        else:
            assert self._mpi_transfer is not None
            steps = self._mpi_transfer.run(
                tag
            )  # the whole collective, or with `native` only the copy of x to the result
            if self.native is None:
                yield from steps
            elif self._host_copy is None:
                yield from self.native.run_after(steps)
            else:
                # Copy the GPU array to the host, all-reduce it there, and copy it back.
                memory: Any = self._arrays.target.device
                yield from self.native.run_after(self._then_download(steps, memory))
                memory.upload(0, len(self._host_copy), self._host_copy)
                yield from self._wait_for_stream()  # before the pageable memory is freed
        self._arrays.store_device_result(turn)

    def _launch(self, turn: Turn, any_failed: bool) -> None:
        """Launch the collective by NCCL. Raise HpcdlError if NCCL has failed here or, by `any_failed`, on any rank.

        If the caller will not wait for the kernels, a background thread watches them for errors.
        """
        communicator = self._nccl_comm
        description = self._description
        assert communicator is not None and self._nccl_launches is not None
        if any_failed:
            communicator.check(description)
            raise HpcdlError(f"{nccl.failure(description, 'another rank has had an error')}; {nccl.AFTER_FAILURE}")
        watching = partial(communicator.unattended, description, turn.device, self._channel)
        with watching() if turn.is_stream_ordered else nullcontext():
            self._nccl_launches.launch(communicator, description)

    def _then_download(self, steps: Steps, memory: Any) -> Steps:
        """Run the steps, then copy the result from the GPU's `memory` to the host copy, and wait for that."""
        yield from steps
        with kept_on_error(self._host_copy):
            memory.download(0, len(self._host_copy), self._host_copy)
            yield from self._wait_for_stream()  # CUDA 12 does not promise to wait, even for pageable memory

    def _wait_for_stream(self) -> Steps:
        """Return the steps that wait until the communication stream has finished its current work."""
        device = self._turn.device
        return poll_until(device.record(device.communication_stream()).query, self._channel.check_errors)


def _bind_launches(channel: Channel, compiled: Compiled, arrays: Arrays, turn: Turn) -> Launches:
    """Return an object that launches a compiled collective's NCCL calls and GPU kernels on these arrays."""
    x = arrays.x
    out = arrays.target
    assert x.device is not None and out.device is not None
    misalignment = x.device.address % MESSAGE_ALIGNMENT, out.device.address % MESSAGE_ALIGNMENT
    if misalignment not in compiled.nccl_programs:
        builtins = []
        if compiled.writer is Writer.NCCL:
            call = compiled.signature.in_bytes(channel.size)
            builtins = builtin_collective(call, compiled.n, channel.rank, channel.size)
        assert compiled.script is not None
        compiled.nccl_programs[misalignment] = NcclProgram(compiled.script, builtins, misalignment)
    return Launches(compiled.nccl_programs[misalignment], turn.device, x, out)
