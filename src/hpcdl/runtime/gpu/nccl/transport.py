"""Launch a call's NCCL groups and kernels on the communication stream, without waiting for them.

Each round of a script is one group of sends and receives, followed by its additions. `algorithm="nccl"` is one group of
NCCL's built-in collectives.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from mpi4py import MPI

from hpcdl.arrays.device import Device, Event
from hpcdl.arrays.host import ITEMSIZES, DeviceMemory
from hpcdl.arrays.vector import Vector
from hpcdl.collectives.algorithm_spec import Writer
from hpcdl.comm import cuda
from hpcdl.comm.channel import Channel
from hpcdl.comm.progress import poll_until
from hpcdl.diagnostics.record import traffic
from hpcdl.errors import HpcdlError
from hpcdl.kernel.lines import Isend, Post
from hpcdl.runtime.compile.buffer_layout import regions_of
from hpcdl.runtime.compile.groups import MESSAGE_ALIGNMENT, groups_of, with_aligned_messages
from hpcdl.runtime.compile.launches import GpuMove, with_few_terms
from hpcdl.runtime.compile.script import Script
from hpcdl.runtime.compile.signature import Signature
from hpcdl.runtime.compiled import Compiled
from hpcdl.runtime.gpu.driver import Current, driver_of
from hpcdl.runtime.gpu.kernels import KernelLaunch, addresses_of, kernel_for
from hpcdl.runtime.gpu.nccl.library import (
    AFTER_FAILURE,
    BYTE,
    COMPLEX_PARTS,
    OPS,
    TYPES,
    Communicator,
    explained,
    failure,
)
from hpcdl.runtime.gpu.nccl.watch import WatchedCommunicator
from hpcdl.runtime.gpu.order import Ticket
from hpcdl.runtime.gpu.turn import Turn
from hpcdl.runtime.plan import Steps

_scratch: WeakValueDictionary[Device, DeviceMemory] = WeakValueDictionary()
"""A call launches all its work at once on one stream, so all calls and plans of a GPU can use the same scratch."""
_last_launch: list[tuple[Device, Event]] = []
"""The device of the latest launch, if there was one, and the event at its end."""


class NcclCall(NamedTuple):
    """One function of the NCCL binding with its arguments, except for the communicator and the stream."""

    function: str
    places: tuple[tuple[int, int], ...]
    """The address arguments, each as a buffer's number and an offset in bytes."""
    numbers: tuple[int, ...]
    """The integer arguments between the addresses and the communicator."""


class Stage(NamedTuple):
    """Some copies and reductions, and the NCCL group that follows them on the stream."""

    launches: list[KernelLaunch]
    group: list[NcclCall]


class NcclProgram:
    """A script translated into NCCL groups. It serves all arrays whose addresses have the same alignment."""

    def __init__(self, script: Script, builtins: list[NcclCall], addresses: Sequence[int]) -> None:
        """Translate a script for an x and an out at these addresses.

        `builtins` are calls of NCCL's built-in collectives, which join the last group.
        """
        self.script = script = with_few_terms(script)
        groups, self.scratch_bytes = with_aligned_messages(groups_of(script), script, addresses)
        self.stages = [
            Stage(
                [KernelLaunch([GpuMove.from_move(move)], script.itemsize) for move in moves],
                [*map(_send_or_receive, posts)],
            )
            for moves, posts in groups
        ]
        self.stages[-1].group.extend(builtins)
        self.has_launches = any(stage.launches for stage in self.stages)


class Launches:
    """An `NcclProgram` bound to a call's arrays, and to the scratch that all calls on their GPU share."""

    def __init__(self, program: NcclProgram, device: Device, x: Vector, out: Vector) -> None:
        """Bind the arrays, and allocate a longer scratch if the program needs one. Nothing is launched yet."""
        self._program = program
        self._device = device
        scratch = _scratch.get(device)
        if scratch is None or scratch.nbytes < program.scratch_bytes:
            scratch = _scratch[device] = x.family.device(device.scratch(program.scratch_bytes))
        self._memories = x.device, out.device, scratch
        self._driver = driver_of(device)
        if program.has_launches:
            self._kernel = kernel_for(device, program.script.dtype, program.script.op)

    def launch(self, communicator: Communicator, where: str = "") -> None:
        """Launch all kernels and groups. Raise HpcdlError if NCCL fails; `where` names the rank and the call in it."""
        with communicator.launching, Current(self._driver):
            communicator.check(where)
            try:
                self._launch(communicator)
            except communicator.api.NCCLError as error:
                raise HpcdlError(f"{failure(where, explained(error))}; {AFTER_FAILURE}") from error

    def _launch(self, communicator: Communicator) -> None:
        """Launch the collective's kernels and NCCL groups in order, on the communication stream, without waiting."""
        api = communicator.api
        device = self._device
        stream = self._device.communication_stream()
        functions = vars(api)
        trailing_args = (communicator.handle, device.handle(stream))
        bases = addresses_of(self._memories)
        traffic.sent_bytes += self._program.script.sent_bytes
        for launches, group in self._program.stages:
            for launch in launches:
                self._kernel.launch(launch, bases)
            if not group:
                continue
            api.group_start()
            try:
                for function, places, numbers in group:
                    addresses: Any = ()
                    for buffer, offset in places:
                        addresses += (bases[buffer] + offset,)
                    functions[function](*addresses, *numbers, *trailing_args)
            finally:
                api.group_end()


class NcclTransport:
    """A compiled call bound to its arrays and to the communicator's connection by NCCL."""

    def __init__(self, channel: Channel, compiled: Compiled, device: Device, x: Vector, out: Vector) -> None:
        assert x.device is not None and out.device is not None and compiled.script is not None
        self._channel = channel
        self._communicator: WatchedCommunicator = channel.nccl.outcome.communicator
        self._where = f"on rank {MPI.COMM_WORLD.rank} in {compiled.about.call}"
        misalignment = x.device.address % MESSAGE_ALIGNMENT, out.device.address % MESSAGE_ALIGNMENT
        if misalignment not in compiled.nccl_programs:
            builtins = []
            if compiled.writer is Writer.NCCL:
                call = compiled.signature.in_bytes(channel.size)
                builtins = builtin_collective(call, compiled.n, channel.rank, channel.size)
            compiled.nccl_programs[misalignment] = NcclProgram(compiled.script, builtins, misalignment)
        self._launches = Launches(compiled.nccl_programs[misalignment], device, x, out)
        self.scratch_bytes: int = compiled.nccl_programs[misalignment].scratch_bytes
        cuda.is_nccl_used = True

    def watching(self, turn: Turn, steps: Steps) -> Steps:
        """Run a call's steps in its turn, and abort NCCL on an exception, lest its kernels block the stream for ever.

        An error marked `in_step` needs no abort: all ranks raise it, or nothing had begun.
        """
        communicator = self._communicator

        def check_errors() -> None:
            """Raise if the watchdog or NCCL has found an error."""
            self._channel.check_errors()
            communicator.check(self._where)

        try:
            yield from turn.run(steps, check_errors)
            if communicator.error or communicator.aborted:  # an abort ends the kernels early
                communicator.check(self._where)
        except BaseException as error:
            if not getattr(error, "in_step", False):
                communicator.abort()
            raise

    def run(self, tag: int, turn: Turn) -> Steps:
        """Launch the collective once, when it is next on all its ranks."""
        failed = self._communicator.has_failed()
        return Ticket(self._channel, tag, partial(self._launch, turn), failed=failed).launched()

    def _launch(self, turn: Turn, any_failed: bool) -> Steps:
        """Launch the collective. Raise HpcdlError if NCCL has failed here or, by `any_failed`, on any rank.

        If the caller will not wait for the kernels, a background thread watches them for errors.
        """
        communicator = self._communicator
        where = self._where
        device = turn.device
        if any_failed:
            communicator.check(where)
            raise HpcdlError(f"{failure(where, 'another rank has had an error')}; {AFTER_FAILURE}")
        yield from after_other_streams(self._channel, device)
        with communicator.unattended(where, device, self._channel) if turn.is_stream_ordered else nullcontext():
            self._launches.launch(communicator, where)
        _last_launch[:] = [(device, device.record(device.communication_stream()))]


def after_other_streams(channel: Channel, device: Device | None) -> Steps:
    """Yield until NCCL's last launch has ended, unless it was on this device's stream. Libraries share no events."""
    for last_device, ended in _last_launch:
        if last_device is not device:
            yield from poll_until(ended.query, channel.check_errors)


def _send_or_receive(post: Post) -> NcclCall:
    """Return the ncclSend or ncclRecv for a message of a script."""
    function = "send" if isinstance(post, Isend) else "recv"
    return NcclCall(function, ((post.buffer, post.lo),), (post.hi - post.lo, BYTE, post.peer))


def builtin_collective(call: Signature, n: int, rank: int, size: int) -> list[NcclCall]:
    """Return the calls of NCCL's built-in collectives that perform `call` on `n` elements.

    An all-gather or reduce-scatter with unequal parts becomes one broadcast or reduce for each rank.
    """
    source, target = regions_of(call, n, rank, size)
    datatype = BYTE
    op = list[int]()
    items_per_element = ITEMSIZES[call.dtype]
    if call.op is not None:
        datatype = TYPES[COMPLEX_PARTS.get(call.dtype, call.dtype)]
        op = [OPS[call.op]]
        items_per_element = 1 + (call.dtype in COMPLEX_PARTS)

    def operation(function: str, source_index: int, target_index: int, length: int, *root: int) -> list[NcclCall]:
        """Return the call on `length` elements from these indices of x and the result, or none if there are none."""
        places = source.operand(source_index)[:2], target.operand(target_index)[:2]
        return [NcclCall(function, places, (length * items_per_element, datatype, *op, *root))] if length else []

    if call.collective == "allreduce":
        return operation("all_reduce", 0, 0, n)
    if call.collective in ("reduce", "broadcast"):
        return operation(call.collective, 0, 0, n, call.root)
    shares = call.shares(n, size)
    is_allgather = call.collective == "allgather"
    my_share = shares[rank]
    if all(share.size == my_share.size for share in shares):
        if is_allgather:
            return operation("all_gather", my_share.lo, 0, my_share.size)
        return operation("reduce_scatter", 0, my_share.lo, my_share.size)
    # Only the root's source of a broadcast is used, and only its target of a reduce.
    return [
        nccl_call
        for root, share in enumerate(shares)
        for nccl_call in (
            operation("broadcast", my_share.lo, share.lo, share.size, root)
            if is_allgather
            else operation("reduce", share.lo, my_share.lo, share.size, root)
        )
    ]
