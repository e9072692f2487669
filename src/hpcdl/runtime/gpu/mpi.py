"""Run a script on GPU memory with MPI's messages, as a pipeline of copies and kernels on the communication stream."""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from weakref import WeakKeyDictionary

from hpcdl.arrays.device import Device
from hpcdl.arrays.vector import Vector
from hpcdl.comm.channel import Channel
from hpcdl.comm.progress import poll_until
from hpcdl.diagnostics.record import traffic
from hpcdl.kernel.instructions import Move
from hpcdl.kernel.lines import Post, Wait
from hpcdl.runtime.compile.launches import GpuMove, with_few_terms
from hpcdl.runtime.compile.script import Script
from hpcdl.runtime.gpu.driver import Current
from hpcdl.runtime.gpu.kernels import KernelLaunch, addresses_of, kernel_for, memories_of
from hpcdl.runtime.gpu.message_queues import DeviceMessage, MessageQueues, staged_bytes
from hpcdl.runtime.gpu.turn import Turn
from hpcdl.runtime.plan import Steps


class _Program:
    """A script's lines with a launch for each move, and the memory that they need."""

    def __init__(self, script: Script) -> None:
        script = with_few_terms(script)
        self.lines = [
            KernelLaunch([GpuMove.from_move(line)], script.itemsize) if isinstance(line, Move) else line
            for line in script.lines
        ]
        self.has_launches = any(isinstance(line, KernelLaunch) for line in self.lines)
        self.scratch_bytes = script.scratch_bytes
        posts = [line for line in script.lines if isinstance(line, Post)]
        rounds = pairwise([0, *sorted(script.rounds), len(posts)])
        self.pinned_bytes = max(staged_bytes(posts[first:end]) for first, end in rounds)


_programs: WeakKeyDictionary[Script, _Program] = WeakKeyDictionary()


class MpiTransport:
    """A script bound to GPU arrays and scratch. MPI gets their addresses, or copies in pinned host memory."""

    def __init__(
        self, channel: Channel, script: Script, device: Device, x: Vector, out: Vector, *, by_pointers: bool
    ) -> None:
        """Allocate the scratch, which calls in flight cannot share as their kernels interleave, and load the kernel."""
        self._channel = channel
        self._script = script
        self._device = device
        self._by_pointers = by_pointers
        self._program = program = _programs.get(script) or _programs.setdefault(script, _Program(script))
        self.scratch_bytes = program.scratch_bytes
        if program.has_launches:
            self._kernel = kernel_for(device, script.dtype, script.op)
        self._memories = memories_of(device, x, out, program.scratch_bytes)

    def run(self, tag: int, turn: Turn | None = None) -> Steps:
        """Run the script line by line with this MPI tag."""
        channel = self._channel
        if not self._by_pointers:
            channel.pinned.reserve(self._device, self._program.pinned_bytes)
        queues = MessageQueues(channel, self._device, tag, by_pointers=self._by_pointers)
        addresses = addresses_of(self._memories)
        messages = list[DeviceMessage]()
        traffic.sent_bytes += self._script.sent_bytes
        try:
            for line in self._program.lines:
                if isinstance(line, Post):
                    messages.append(queues.post(line, self._memories[line.buffer]))
                    continue
                queues.latest_event.invalidate()  # later messages must wait for the GPU work queued here
                if isinstance(line, KernelLaunch):
                    queues.advance()  # start the posted messages before this kernel is queued
                    with Current(self._kernel.driver):
                        self._kernel.launch(line, addresses)
                elif isinstance(line, Wait):
                    for number in line.messages:
                        if not messages[number].done:
                            yield from poll_until(partial(queues.is_done, messages[number]), channel.check_errors)
            yield from poll_until(queues.advance, channel.check_errors)
        except BaseException as error:
            channel.interrupt(error, self, messages, queues)  # MPI may still use these buffers: keep them alive
            raise
