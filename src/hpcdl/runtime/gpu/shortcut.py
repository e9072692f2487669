"""Quick ways for the commonest call: a blocking all-reduce of a contiguous GPU array, in place and on one node.

A short array becomes a call on host arrays, so its data rides on the check. A long one runs its cached program by CUDA
IPC, without wrapping the array. Both have the bits of the general path, on which other ranks may be meanwhile.
"""

from __future__ import annotations

from functools import partial
from typing import Any, NamedTuple

import numpy as np

from hpcdl import settings
from hpcdl.arrays.device import Device, Event, Stream, device_of
from hpcdl.arrays.handoff import is_stream_ordered
from hpcdl.arrays.host import NUMPY_NAMES, Array
from hpcdl.arrays.vector import element_of
from hpcdl.comm.agreement import wait_for_check
from hpcdl.comm.channel import Channel
from hpcdl.comm.progress import in_flight, poll_until
from hpcdl.comm.start_and_wait import BY_IPC, BY_IPC_SHORTCUT, KERNEL_WAIT_NS, UNDECIDED, start_check
from hpcdl.diagnostics.record import ENDED, About, Operation, begin, now
from hpcdl.kernel.instructions import PLAIN_TAG
from hpcdl.runtime.arguments import bind_any, mark_modified
from hpcdl.runtime.call import USER_FRAME_DEPTH, run_after_check
from hpcdl.runtime.compile.selection import depends_on_order
from hpcdl.runtime.compile.signature import AUTO, writer_named
from hpcdl.runtime.compiled import Compiled, compiled_for_kind
from hpcdl.runtime.execution import Execution
from hpcdl.runtime.gpu import short
from hpcdl.runtime.gpu.ipc.transport import IpcProgram, IpcRun, program_of
from hpcdl.runtime.gpu.kernels import GpuKernel, kernel_for
from hpcdl.runtime.gpu.order import in_order
from hpcdl.runtime.gpu.route import IPC
from hpcdl.runtime.plan import BLOCKING, Steps, finish
from hpcdl.tuning.choice import choose_for

IN_RANK_ORDER = {"shared", "stream"}
MAX_ENTRIES = 1024


class OnHost(NamedTuple):
    """A short array's copy in pinned memory."""

    device: Device
    array: Array


class _Cached(NamedTuple):
    """What a long array's call needs."""

    description: About
    call_hash: int
    program: IpcProgram
    kernel: GpuKernel


class ByIpc(NamedTuple):
    """A long array's call, with the event on the caller's stream after which it may begin."""

    cached: _Cached
    device: Device
    caller_stream: Stream
    ready: Event

    def run(self, channel: Channel, x: Array, op: Any, algorithm: Any) -> Array:
        """Run the call, and return x."""
        operation = begin(self.cached.description, number=0, run=0, depth=USER_FRAME_DEPTH)
        try:
            return finish(self._steps(channel, operation, x, op, algorithm))
        finally:
            operation[ENDED] = now()

    def _steps(self, channel: Channel, operation: Operation, x: Array, op: Any, algorithm: Any) -> Steps:
        (about, call_hash, program, kernel), device, caller_stream, ready = self
        check = start_check(channel, operation, call_hash | BY_IPC_SHORTCUT, patience_ns=KERNEL_WAIT_NS)
        lowest, highest = yield from wait_for_check(channel, operation, about.call, check)
        if lowest != highest:  # some rank is on the general path
            compiled, buffers, _, _, arrays = bound = bind_any(channel, "allreduce", x, op, algorithm, None, 0)
            execution = Execution(channel, BLOCKING, compiled, buffers, arrays)
            return (yield from run_after_check(channel, operation, BLOCKING, bound, check, execution))
        stream = device.communication_stream()
        ready.wait(stream)
        address = device.address_of(x)
        yield from in_order(
            channel, PLAIN_TAG, IpcRun(channel, program, kernel, (address, address, 0), PLAIN_TAG).steps
        )
        if is_stream_ordered():
            device.order(stream, caller_stream)
        else:
            yield from poll_until(device.record(stream).query, channel.check_errors)
        return mark_modified(x)


def find(channel: Channel, x: Array, op: Any, algorithm: Any) -> OnHost | ByIpc | None:
    """Return the way for this call, with x already downloaded if it is short, or None for the general path.

    That also meets any error from here again, and raises it on all ranks.
    """
    if channel.board is None or settings.NCCL or channel.nccl_switch is not None:
        return None
    device = device_of(x)
    try:
        if not device.is_plain(x):
            return None
        if len(channel.gpu_shortcuts) > MAX_ENTRIES:
            channel.gpu_shortcuts.clear()
        if x.nbytes <= short.SHORT_BYTES and not is_stream_ordered():
            return _on_host(channel, device, x, algorithm)
        return None if in_flight else _by_ipc(channel, device, x, op, algorithm)
    except Exception:
        return None


def _by_ipc(channel: Channel, device: Device, x: Array, op: Any, algorithm: Any) -> ByIpc | None:
    # A Preferred name equals the plain one, but may take another route.
    key = device, x.dtype, x.shape, op, algorithm, type(algorithm), settings.NCCL, settings.CUDA_IPC
    entries = channel.gpu_shortcuts
    if key not in entries:
        if channel.ipc is None or channel.ipc.problem != "":  # the general path has yet to connect it
            return None
        compiled, _, code, _, _ = bind_any(channel, "allreduce", x, op, algorithm, None, 0)
        if code == UNDECIDED:  # or NCCL, which comes first
            return None
        entries[key] = _cached_program(channel, device, compiled) if code == BY_IPC else None
    if entries[key] is None:
        return None
    stream = device.current_stream()
    return ByIpc(entries[key], device, stream, device.ready(stream))


def _cached_program(channel: Channel, device: Device, compiled: Compiled) -> _Cached | None:
    """Return what a compiled call needs by CUDA IPC, or None if that includes scratch."""
    script = compiled_for_kind(channel, compiled, "ipc").script
    assert script is not None
    program = program_of(channel, script)
    if program.scratch_bytes:
        return None
    about = About(compiled.about.call, channel.key, compiled.about.nbytes, compiled.about.algorithm, route=IPC)
    return _Cached(about, compiled.call_hash, program, kernel_for(device, script.dtype, script.op))


def _on_host(channel: Channel, device: Device, x: Array, algorithm: Any) -> OnHost | None:
    key = device, x.dtype, x.shape, algorithm
    entries = channel.gpu_shortcuts
    if key not in entries:
        entries[key] = _host_copy(channel, device, x) if _has_the_same_bits(channel, x, algorithm) else None
    if (on_host := entries[key]) is not None:
        device.download_now(x, on_host.array)
    return on_host  # type: ignore[no-any-return]


def _host_copy(channel: Channel, device: Device, x: Array) -> OnHost | None:
    """Return pinned memory of the type and shape of x, or None if the host's library lacks that type."""
    entries = channel.gpu_shortcuts
    if isinstance(x.dtype, np.dtype) and x.dtype not in NUMPY_NAMES:
        return None
    if device not in entries:  # one blocking call runs at a time, so all shapes share the memory
        entries[device] = device.pinned(short.SHORT_BYTES)
    return OnHost(device, device.viewed_like(entries[device], x))


def _has_the_same_bits(channel: Channel, x: Array, algorithm: Any) -> bool:
    """Return whether an algorithm adds such an array on the host, and in the same order as on GPUs."""
    if channel.size == 1 or writer_named(algorithm):
        return False
    dtype = str(element_of(x))
    if algorithm != AUTO or channel.size == 2 or not depends_on_order(dtype, "sum"):
        return True
    choice_for = partial(choose_for, "allreduce", x.nbytes, channel.shape, dtype, table=channel.table)
    names = {choice_for(kind="private"), choice_for(kind="device")}
    return len(names) == 1 or names == IN_RANK_ORDER
