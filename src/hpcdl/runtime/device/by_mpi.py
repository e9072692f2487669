"""Run a script on device memory as a pipeline of copies and kernels on the communication stream."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Generator
from functools import partial
from typing import Any

from hpcdl.arrays.device import Device
from hpcdl.arrays.host import DeviceMemory
from hpcdl.arrays.vector import Vector
from hpcdl.comm.channel import Channel
from hpcdl.comm.cuda import mpi_reads_devices
from hpcdl.comm.progress import poll_until
from hpcdl.diagnostics.record import traffic
from hpcdl.kernel.instructions import Move
from hpcdl.kernel.lines import Isend, Post, Wait
from hpcdl.runtime.compile.script import Script
from hpcdl.runtime.device import on_host
from hpcdl.runtime.device.ipc import Peers
from hpcdl.runtime.device.ipc_lane import IpcLane, IpcLink
from hpcdl.runtime.device.kernels import Kernels
from hpcdl.runtime.device.lanes import (
    PIECES,
    DeviceMessage,
    Lane,
    LatestEvent,
    PointerLane,
    StagedReceives,
    StagedSends,
)
from hpcdl.runtime.plan import Steps


class MpiTransfer:
    """A script bound to GPU arrays and scratch, whose messages MPI or CUDA IPC carries."""

    def __init__(
        self, script: Script, channel: Channel, device: Device, x: Vector, out: Vector, ipc_peers: Peers | None
    ) -> None:
        """Allocate the GPU scratch. `ipc_peers` is None unless all ranks can use CUDA IPC."""
        self._script = script
        self._channel = channel
        self._device = device
        self._ipc_peers = ipc_peers
        self._ipc_links: dict[int, IpcLink] = {}
        self.is_cuda_aware = mpi_reads_devices(device.is_rocm)
        self._x = x
        self._out = out
        # Short arrays that must pass through host memory anyway need no GPU kernels or GPU scratch.
        self._is_short = bool(script.messages) and max(x.nbytes, out.nbytes) <= on_host.SHORT_BYTES
        self.scratch_bytes = script.scratch_bytes
        if not self._is_short or self.is_cuda_aware or ipc_peers is not None:  # else `run` adds on the CPU
            self._kernels = Kernels(script, device, x, out, script.scratch_bytes, self._allocate)
            self.scratch_bytes = self._kernels.scratch_bytes

    def _allocate(self, nbytes: int) -> DeviceMemory:
        """Return new GPU scratch, viewed through the array library (CuPy or torch) of the input.

        Calls in flight together cannot share one buffer, as their kernels interleave.
        """
        return self._x.family.device(self._device.scratch(nbytes))

    def connect(self) -> Generator[Any, None, bool]:
        """Connect the node's other ranks by CUDA IPC at first use, if it is usable. Return whether any link is open."""
        if self._ipc_peers is not None:
            yield from self._ipc_peers.connected()
            # A rank whose GPU has failed during the set-up could not close its links. Its peers use messages.
            self._ipc_links = self._ipc_peers.links if self._ipc_peers.usable else {}
        return bool(self._ipc_links)

    def run(self, tag: int) -> Steps:
        """Run the script line by line with this MPI tag. The communication stream must be current at each resumption.

        Short arrays whose messages would pass through host memory anyway are reduced there instead.
        """
        script = self._script
        channel = self._channel
        device = self._device
        ipc_links = self._ipc_links
        is_cuda_aware = self.is_cuda_aware
        if self._is_short and not (is_cuda_aware or ipc_links):
            yield from on_host.run(script, channel, device, self._x, self._out, tag)
            return
        if not is_cuda_aware:
            channel.pinned.reserve(device, _staged_bytes(script, ipc_links))
        lanes = _Lanes(channel, device, tag, ipc_links, is_cuda_aware=is_cuda_aware)
        messages = list[DeviceMessage]()
        traffic.sent_bytes += script.sent_bytes
        try:
            for line in script.lines:
                if isinstance(line, Post):
                    memory = self._kernels.memories[line.buffer]
                    messages.append(DeviceMessage(memory, line.lo, line.hi, sends=isinstance(line, Isend)))
                    lanes.post(messages[-1], line.peer)
                    continue
                lanes.latest_event.invalidate()  # later messages must wait for the GPU work queued here
                if isinstance(line, Move):
                    lanes.advance()  # start the posted messages before this kernel is queued
                    self._kernels.launch(line)
                elif isinstance(line, Wait):
                    for number in line.messages:
                        if not messages[number].done:
                            yield from poll_until(partial(lanes.is_done, messages[number]), channel.check_errors)
            yield from poll_until(lanes.advance, channel.check_errors)
        except BaseException as error:
            channel.interrupt(error, self, messages, lanes)  # MPI may still use these buffers: keep them alive
            raise


class _Lanes:
    """The lanes of one run. All advance while one is awaited, since its peer may be waiting for another."""

    def __init__(
        self, channel: Channel, device: Device, tag: int, ipc_links: dict[int, IpcLink], *, is_cuda_aware: bool
    ) -> None:
        self._channel = channel
        self._device = device
        self._tag = tag
        self._ipc_links = ipc_links
        self._is_cuda_aware = is_cuda_aware
        self._lanes: dict[tuple[int, bool | None], Lane] = {}
        self._active: dict[Lane, None] = {}
        self.latest_event = LatestEvent(device)

    def post(self, message: DeviceMessage, peer: int) -> None:
        """Add a message to the lane for its peer and direction, which `_new_lane` makes at first use."""
        direction = None if peer in self._ipc_links else message.sends  # a CUDA IPC lane serves both
        lane = self._lanes.get((peer, direction))
        if lane is None:
            lane = self._lanes[peer, direction] = self._new_lane(peer, sends=message.sends)
        lane.post(message)
        self._active[lane] = None

    def _new_lane(self, peer: int, *, sends: bool) -> Lane:
        """Return a lane for the peer: by CUDA IPC, else by CUDA-aware MPI, else through pinned host memory."""
        channel = self._channel
        if peer in self._ipc_links:
            return IpcLane(self._ipc_links[peer], channel.wire, peer, self._tag)
        if self._is_cuda_aware:
            return PointerLane(self._device, channel.wire, peer, self._tag, self.latest_event)
        staged_lane = StagedSends if sends else StagedReceives
        return staged_lane(self._device, channel.wire, peer, self._tag, self.latest_event, channel.pinned)

    def advance(self) -> bool:
        """Advance all lanes without blocking. Return whether all messages are complete."""
        if self._active:
            with self._device.using_stream(self._device.communication_stream()):
                for lane in [*self._active]:
                    if lane.advance():
                        del self._active[lane]
        return not self._active

    def is_done(self, message: DeviceMessage) -> bool:
        """Advance all lanes, and return whether this message is complete."""
        self.advance()
        if not message.done:
            os.sched_yield()  # polling is slow, and a peer may need this core
        return message.done


def _staged_bytes(script: Script, ipc_links: dict[int, IpcLink]) -> int:
    """Return the pinned memory that the script's largest round needs. A staged lane holds at most PIECES buffers."""
    bytes_by_round = [0]
    counts = Counter[tuple[type, int]]()
    for number, post in enumerate(line for line in script.lines if isinstance(line, Post)):
        if number in script.rounds:
            bytes_by_round.append(0)
            counts.clear()
        counts[type(post), post.peer] += 1
        if post.peer not in ipc_links and counts[type(post), post.peer] <= PIECES:
            bytes_by_round[-1] += post.hi - post.lo
    return max(bytes_by_round)
