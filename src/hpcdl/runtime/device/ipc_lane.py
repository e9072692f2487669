"""Messages between two GPUs of a node by CUDA IPC. MPI carries only one-byte notes, and the host waits for no event.

    receiver   READY ->                              wait for filled, copy out, record drained, DRAINED ->
    sender               copy in, record filled, FILLED ->                                       wait for drained

A sender takes a slot only after READY, so a slot is never held for a call that the peer has not begun.
"""

from __future__ import annotations

import threading
from collections import deque
from typing import Any

from mpi4py import MPI

from hpcdl.arrays.device import Stream
from hpcdl.arrays.ipc import SLOT_BYTES, SLOTS, Inbox, Outbox, copy, runtime
from hpcdl.runtime.device.lanes import DeviceMessage

FILLED, DRAINED, READY = 0, SLOTS, 2 * SLOTS
"""The values of the one-byte notes. FILLED and DRAINED are sent with the slot's number added."""


class IpcLink:
    """This rank's CUDA IPC buffers and events for one peer, shared by all calls of a communicator."""

    def __init__(self, outbox: Outbox, inbox: Inbox, stream: Stream) -> None:
        """Hold this rank's `outbox`, and the peer's, mapped as `inbox`. Each has SLOTS slots of one message."""
        self.outbox, self.inbox, self.stream = outbox, inbox, stream
        self.free_slots = deque(range(SLOTS))
        self.lock = threading.Lock()
        self.lanes: dict[IpcLane, None] = {}
        """The lanes with unfinished messages."""

    def fill(self, slot: int, address: int, nbytes: int) -> None:
        """Launch a copy from `address` into a slot of the outbox, and record the event that the peer waits for."""
        assert nbytes <= SLOT_BYTES
        copy(self.outbox.address + slot * SLOT_BYTES, address, nbytes, self.stream)
        runtime().eventRecord(self.outbox.filled[slot], self.stream.ptr)

    def drain(self, slot: int, address: int, nbytes: int) -> None:
        """Launch a copy to `address` from a slot of the inbox once it is filled, and record the event that frees it."""
        runtime().streamWaitEvent(self.stream.ptr, self.inbox.filled[slot])
        copy(address, self.inbox.address + slot * SLOT_BYTES, nbytes, self.stream)
        runtime().eventRecord(self.outbox.drained[slot], self.stream.ptr)

    def reclaim(self, slot: int) -> None:
        """Free a slot of the outbox, and make the stream wait until the peer has read it."""
        runtime().streamWaitEvent(self.stream.ptr, self.inbox.drained[slot])
        self.free_slots.append(slot)


class IpcLane:
    """The messages of one run to and from one peer, by CUDA IPC."""

    def __init__(self, link: IpcLink, wire: Any, peer: int, tag: int) -> None:
        self._link, self._wire, self._peer, self._tag = link, wire, peer, tag
        self._sends: deque[DeviceMessage] = deque()
        self._receives: deque[DeviceMessage] = deque()
        self._sends_by_slot: dict[int, DeviceMessage] = {}
        self._peer_receives = 0
        """How many receives the peer has posted that no send has been matched with."""
        self._note, self._note_request = bytearray(1), MPI.REQUEST_NULL
        self._sent_notes: deque[MPI.Request] = deque()

    def post(self, message: DeviceMessage) -> None:
        """Queue a message. For a receive, notify the peer that it may send."""
        with self._link.lock:
            self._link.lanes[self] = None
            if message.sends:
                self._sends.append(message)
            else:
                self._receives.append(message)
                self._send_note(READY)

    def advance(self) -> bool:
        """Advance all calls' messages with this peer, without blocking. Return whether this call's are complete."""
        with self._link.lock:
            for lane in [*self._link.lanes]:  # else a call that no thread advances could keep a slot for ever
                if lane._advance_locked():
                    del self._link.lanes[lane]
            return self not in self._link.lanes

    def _advance_locked(self) -> bool:
        """Copy queued sends into free slots, and handle the peer's notes. Return whether all messages are complete."""
        link = self._link
        while self._sends or self._receives or self._sends_by_slot:
            while self._sends and self._peer_receives and link.free_slots:
                slot, self._peer_receives = link.free_slots.popleft(), self._peer_receives - 1
                sent = self._sends_by_slot[slot] = self._sends.popleft()
                link.fill(slot, sent.memory.address + sent.lo, sent.hi - sent.lo)
                self._send_note(FILLED + slot)
            # Every transfer ends with a note, so this receive cannot take one that is meant for the next call.
            self._note_request = self._note_request or self._wire.Irecv(self._note, self._peer, self._tag)
            if not self._note_request.Test():
                return False
            self._handle_note(self._note[0])
        while self._sent_notes and self._sent_notes[0].Test():
            self._sent_notes.popleft()
        return not self._sent_notes

    def _handle_note(self, note: int) -> None:
        """Act on the peer's note: it has posted a receive, drained a slot of this rank's, or filled one of its own."""
        if note == READY:
            self._peer_receives += 1
        elif note >= DRAINED:
            self._link.reclaim(note - DRAINED)
            self._sends_by_slot.pop(note - DRAINED).done = True
        else:
            received = self._receives.popleft()
            self._link.drain(note - FILLED, received.memory.address + received.lo, received.hi - received.lo)
            self._send_note(DRAINED + note - FILLED)
            received.done = True

    def _send_note(self, note: int) -> None:
        """Start sending the peer a note: READY, or FILLED or DRAINED plus a slot's number."""
        self._sent_notes.append(self._wire.Isend(bytes([note]), self._peer, self._tag))
