"""Launch a call's NCCL groups and kernels on the communication stream, without waiting for them.

Each round of a script is one group of sends and receives, followed by its additions. `algorithm="nccl"` is one group of
NCCL's built-in collectives.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from hpcdl.arrays.device import Device
from hpcdl.arrays.host import ITEMSIZES, DeviceMemory
from hpcdl.arrays.nccl import AFTER_FAILURE, BYTE, COMPLEX_PARTS, OPS, TYPES, Communicator, explained, failure
from hpcdl.arrays.vector import Vector
from hpcdl.diagnostics.record import traffic
from hpcdl.errors import HpcdlError
from hpcdl.kernel.instructions import Move
from hpcdl.kernel.lines import Isend, Post
from hpcdl.runtime.compile.buffer_layout import regions_of
from hpcdl.runtime.compile.groups import groups_of, with_aligned_messages
from hpcdl.runtime.compile.script import Script
from hpcdl.runtime.compile.signature import Signature
from hpcdl.runtime.device.kernels import Kernels

_scratch: WeakValueDictionary[Device, DeviceMemory] = WeakValueDictionary()
"""A call launches all its work at once on one stream, so all calls and plans of a GPU can use the same scratch."""


class NcclCall(NamedTuple):
    """One function of the NCCL binding with its arguments, except for the communicator and the stream."""

    function: str
    places: tuple[tuple[int, int], ...]
    """The address arguments, each as a buffer's number and an offset in bytes."""
    numbers: tuple[int, ...]
    """The integer arguments between the addresses and the communicator."""


class Stage(NamedTuple):
    """Some copies and reductions, and the NCCL group that follows them on the stream."""

    moves: list[Move]
    group: list[NcclCall]


class NcclProgram:
    """A script translated into NCCL groups. It serves all arrays whose addresses have the same alignment."""

    def __init__(self, script: Script, builtins: list[NcclCall], addresses: Sequence[int]) -> None:
        """Translate a script for an x and an out at these addresses.

        `builtins` are calls of NCCL's built-in collectives, which join the last group.
        """
        self.script = script
        groups, self.scratch_bytes = with_aligned_messages(groups_of(script), script, addresses)
        self.stages = [Stage(moves, [_send_or_receive(post) for post in posts]) for moves, posts in groups]
        self.stages[-1].group.extend(builtins)


class Launches:
    """An `NcclProgram` bound to a call's arrays, and to the scratch that all calls on their GPU share."""

    def __init__(self, program: NcclProgram, device: Device, x: Vector, out: Vector) -> None:
        """Bind the arrays, and allocate a longer scratch if the program needs one. Nothing is launched yet."""
        self._program = program
        self._device = device
        self._family = x.family
        self._kernels = Kernels(program.script, device, x, out, program.scratch_bytes, self._shared_scratch)
        self.scratch_bytes = self._kernels.scratch_bytes

    def _shared_scratch(self, nbytes: int) -> DeviceMemory:
        """Return the GPU's scratch, replaced by a new one if it is shorter than `nbytes`."""
        scratch = _scratch.get(self._device)
        if scratch is None or scratch.nbytes < nbytes:
            scratch = _scratch[self._device] = self._family.device(self._device.scratch(nbytes))
        return scratch

    def launch(self, communicator: Communicator, where: str = "") -> None:
        """Launch all kernels and groups. Raise HpcdlError if NCCL fails; `where` names the rank and the call in it."""
        with communicator.launching:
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
        bases = [memory.address for memory in self._kernels.memories]  # a tensor's storage may have been replaced
        traffic.sent_bytes += self._program.script.sent_bytes
        with device.using_stream(stream):
            for moves, group in self._program.stages:
                for move in moves:
                    self._kernels.launch(move)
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
