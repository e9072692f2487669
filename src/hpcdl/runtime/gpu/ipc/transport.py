"""Run a script inside a node from GPU to GPU. The host launches kernels and sends notes, and waits for no GPU.

    sender      launch a kernel that writes to the receiver's slot, record an event, Isend "written up to here"
    receiver    Irecv that note, let the stream wait for the event, launch a kernel that adds straight from the slot

Where a slot comes round, "read up to here" goes the other way. compile/slots.py has worked out all positions.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from ctypes import c_void_p
from functools import partial
from itertools import count
from struct import Struct
from weakref import WeakKeyDictionary

from mpi4py import MPI

from hpcdl.arrays.device import Device
from hpcdl.arrays.vector import Vector
from hpcdl.comm.channel import Channel
from hpcdl.comm.cuda import mpi_reads_devices
from hpcdl.comm.progress import poll_until
from hpcdl.diagnostics.record import traffic
from hpcdl.kernel.lines import Post
from hpcdl.runtime.compile.launches import in_launches, with_few_terms
from hpcdl.runtime.compile.script import Script
from hpcdl.runtime.compile.slots import SlotStep, steps_of, uses_scratch
from hpcdl.runtime.gpu.driver import Current
from hpcdl.runtime.gpu.ipc.setup import EVENTS, GpuSlots
from hpcdl.runtime.gpu.kernels import GpuKernel, KernelLaunch, addresses_of, kernel_for, memories_of
from hpcdl.runtime.gpu.message_queues import MessageQueues, staged_bytes
from hpcdl.runtime.gpu.order import Ticket
from hpcdl.runtime.gpu.turn import Turn
from hpcdl.runtime.plan import Steps

NOTE = Struct("qqB")
"""The positions up to which its sender has written and read, and the number of the event that follows those kernels."""


class _Step:
    """A `SlotStep` with its launches and notes ready."""

    def __init__(self, step: SlotStep, itemsize: int, events: count[int]) -> None:
        self.awaited_positions = [(peer, *positions) for peer, positions in step.awaited_positions.items()]
        self.launches = [KernelLaunch(moves, itemsize) for moves in in_launches(step.moves, itemsize)]
        # A wait takes an event's latest record, which is never too early. Several events keep it from being later.
        self.event = next(events) % EVENTS
        self.notes = [(NOTE.pack(*positions, self.event), peer) for peer, positions in step.reached_positions.items()]
        self.strands = [[_Step(part, itemsize, events) for part in strand] for strand in step.strands]
        self.posts = step.posts


class IpcProgram:
    """A script's steps, and the memory that they need. It serves any arrays."""

    def __init__(self, script: Script, peers: Sequence[int]) -> None:
        self.sent_bytes = script.sent_bytes
        script = with_few_terms(script)
        steps = steps_of(script, peers)
        events = count()
        self.steps = [_Step(step, script.itemsize, events) for step in steps]
        self.scratch_bytes = script.scratch_bytes if uses_scratch(steps) else 0
        self.pinned_bytes = max((staged_bytes(step.posts) for step in steps), default=0)
        parts = [*steps, *(part for step in steps for strand in step.strands for part in strand)]
        self.receivers = {
            peer for part in parts for peer, positions in part.reached_positions.items() if positions.written
        }


_programs: WeakKeyDictionary[Script, IpcProgram] = WeakKeyDictionary()


def program_of(channel: Channel, script: Script) -> IpcProgram:
    """Return the program of a script that is written for CUDA IPC."""
    return _programs.get(script) or _programs.setdefault(script, IpcProgram(script, channel.ipc.peers))


class IpcTransport:
    """A script bound to GPU arrays and to the node's slots. Messages to other nodes travel by MPI."""

    def __init__(self, channel: Channel, script: Script, device: Device, x: Vector, out: Vector) -> None:
        """Compile the steps, load the kernel, and allocate scratch if any step needs some."""
        self._channel = channel
        self._device = device
        self._program = program_of(channel, script)
        self.scratch_bytes = self._program.scratch_bytes
        self._memories = memories_of(device, x, out, self.scratch_bytes)
        self._by_pointers = len(channel.nodes) > 1 and mpi_reads_devices(device.is_rocm)
        self._kernel = kernel_for(device, script.dtype, script.op)

    def run(self, tag: int, turn: Turn) -> Steps:
        """Run the collective once with this MPI tag, when it is next on all its ranks: all calls share the slots."""
        addresses = addresses_of(self._memories)
        run = IpcRun(self._channel, self._program, self._kernel, addresses, tag, partial(self._post, tag))
        return Ticket(self._channel, tag, lambda _: run.steps()).launched()

    def _post(self, tag: int, posts: Sequence[Post]) -> MessageQueues:
        """Queue a step's messages to and from other nodes, and return their queues."""
        if not self._by_pointers:
            self._channel.pinned.reserve(self._device, self._program.pinned_bytes)
        queues = MessageQueues(self._channel, self._device, tag, by_pointers=self._by_pointers)
        for post in posts:
            queues.post(post, self._memories[post.buffer])
        return queues


class IpcRun:
    """One run of a program on the buffers at some addresses. Between nodes it needs `post`, to make the queues."""

    _queues: MessageQueues | None = None

    def __init__(
        self,
        channel: Channel,
        program: IpcProgram,
        kernel: GpuKernel,
        addresses: Sequence[int],
        tag: int,
        post: Callable[[Sequence[Post]], MessageQueues] | None = None,
    ) -> None:
        self._channel = channel
        self._program = program
        self._kernel = kernel
        self._tag = tag
        self._post = post
        self._slots: GpuSlots = channel.ipc
        self._addresses = *addresses, *self._slots.addresses
        self._heard = dict.fromkeys(self._slots.peers, (0, 0))
        """How far each peer has said that it has written and read."""
        self._awaited_events: list[c_void_p] = []
        """The events that the next kernel must follow."""
        self._receives: dict[int, tuple[MPI.Request, bytearray]] = {}
        self._sends: list[MPI.Request] = []
        traffic.sent_bytes += program.sent_bytes

    def steps(self) -> Steps:
        """Take the steps in order. The call must be next in the launch order."""
        channel = self._channel
        driver = self._kernel.driver
        try:
            self._awaited_events += self._slots.begin_call(driver, self._program.receivers)
            for step in self._program.steps:
                if not self._try(step):
                    yield from poll_until(partial(self._try, step), channel.check_errors)
                if step.posts or step.strands:
                    self._queues = self._post(step.posts) if self._post and step.posts else None
                    yield from poll_until(partial(self._advance, [*map(deque, step.strands)]), channel.check_errors)
            self._slots.end_call(driver)
            yield from poll_until(partial(MPI.Request.Testall, self._sends), channel.check_errors)
        except BaseException as error:
            channel.interrupt(error, self)  # MPI may still use its buffers: keep them alive
            raise

    def _try(self, step: _Step) -> bool:
        """Take a step if the peers have come far enough, and return whether they have."""
        for peer, written, read in step.awaited_positions:
            while self._heard[peer][0] < written or self._heard[peer][1] < read:
                if not self._receive_note(peer):
                    return False
        kernel = self._kernel
        with Current(kernel.driver):
            while self._awaited_events:
                kernel.driver.wait_for(self._awaited_events.pop())
            for launch in step.launches:
                kernel.launch(launch, self._addresses)
            if step.notes:
                kernel.driver.record(self._slots.events[step.event])
        for note, peer in step.notes:
            self._sends.append(self._channel.wire.Isend(note, peer, self._tag))
        return True

    def _receive_note(self, peer: int) -> bool:
        """Take in a peer's next note if it has come, and return whether it has.

        Only a note that is needed is asked for, so none is taken from the next call.
        """
        if peer not in self._receives:
            note = bytearray(NOTE.size)
            self._receives[peer] = self._channel.wire.Irecv(note, peer, self._tag), note
        request, note = self._receives[peer]
        if not request.Test():
            return False
        del self._receives[peer]
        written, read, event = NOTE.unpack(note)
        written_before, read_before = self._heard[peer]
        self._heard[peer] = written or written_before, read or read_before
        self._awaited_events.append(self._slots.events_of[peer][event])
        return True

    def _advance(self, strands: list[deque[_Step]]) -> bool:
        """Advance strands and messages without blocking. Return whether all have ended."""
        for strand in strands:
            while strand and self._try(strand[0]):
                strand.popleft()
        return (self._queues is None or self._queues.advance()) and not any(strands)
