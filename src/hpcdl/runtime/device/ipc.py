"""Decide whether a communicator uses CUDA IPC inside its nodes, and connect and test it at first use."""

from __future__ import annotations

import threading
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import numpy.typing as npt
from mpi4py import MPI

from hpcdl import settings
from hpcdl.arrays.device import CupyDevice, Device
from hpcdl.arrays.ipc import HANDLES_BYTES, SLOTS, Inbox, Outbox
from hpcdl.comm.agreement import on_any_rank
from hpcdl.comm.channel import Channel
from hpcdl.comm.channel import channel as channel_of
from hpcdl.comm.progress import poll_until
from hpcdl.comm.start_and_wait import Message, Waitable
from hpcdl.kernel.instructions import NUMBERED_TAGS
from hpcdl.runtime.device.ipc_lane import IpcLink
from hpcdl.runtime.plan import Steps
from hpcdl.utils.logs import warn

SETUP_TAG = NUMBERED_TAGS - 1
PATTERN_BYTES = 1024


def measured_faster(channel: Channel) -> bool:
    """Return whether the tuning table found CUDA IPC faster than MPI for this communicator's node sizes."""
    measurement = channel.table.ipc.get(channel.shape.sizes) if channel.table else None
    return measurement is not None and measurement.verdict == "faster"


@contextmanager
def switched(comm: MPI.Comm | None, enabled: bool) -> Iterator[None]:
    """Turn CUDA IPC on or off for the calls and plans made in the block. HPCDL_CUDA_IPC=0 still forbids it."""
    channel = channel_of(comm)
    previous = channel.ipc_switch
    channel.ipc_switch = enabled
    try:
        yield
    finally:
        channel.ipc_switch = previous


def works(comm: MPI.Comm | None) -> bool:
    """Return whether CUDA IPC has passed its test on this communicator. All ranks get the same answer."""
    peers = channel_of(comm).ipc
    return peers is not None and peers.usable


def offer(channel: Channel, device: Device) -> Peers | None:
    """Return the communicator's CUDA IPC links, perhaps unconnected, if this rank would use them on this device.

    A measurement in progress, HPCDL_CUDA_IPC or the tuning table must ask for IPC. It also needs CuPy, a node with
    several ranks, and the GPU for which the links were first made. Otherwise return None.
    """
    is_wanted = channel.ipc_switch
    if is_wanted is None:
        is_wanted = settings.CUDA_IPC or measured_faster(channel)
    if not is_wanted or settings.CUDA_IPC is False:
        return None
    if not isinstance(device, CupyDevice) or len(channel.nodes) == channel.size:
        return None
    with channel.lock:
        if channel.ipc is None:
            channel.ipc = Peers(channel, device)
    peers: Peers = channel.ipc
    return peers if peers.device is device else None


class Peers:
    """The CUDA IPC links to the node's other ranks. The first call in which all ranks offer IPC connects them."""

    usable = False

    def __init__(self, channel: Channel, device: Device) -> None:
        self._channel, self.device = channel, device
        self.links: dict[int, IpcLink] = {}
        self._outboxes: dict[int, Outbox] = {}
        self._setup: Steps | None = self._connect()
        self._request: Waitable | None = None
        self._lock = threading.Lock()

    def connected(self) -> Steps:
        """Return a generator that yields until the set-up of CUDA IPC, shared by concurrent calls, has ended."""
        return poll_until(self._advance_setup, self._channel.check_errors)

    def _advance_setup(self) -> bool:
        """Advance the opening and testing of the CUDA IPC buffers without blocking. Return whether that has ended."""
        with self._lock:
            while self._setup is not None and (self._request is None or self._request.Test()):
                with self.device.using_stream(self.device.communication_stream()):
                    self._request = next(self._setup, None)
                if self._request is None:
                    self._setup = None
            return self._setup is None

    def _connect(self) -> Steps:
        """Open the peers' buffers, send a test pattern through every slot, and set `usable`.

        A rank that fails still sends all its messages, so that no other is left waiting.
        """
        channel = self._channel
        stream = self.device.communication_stream()
        peers = [rank for rank in channel.node if rank != channel.rank]
        problems: list[str] = []
        with _collecting_errors(problems):
            for peer in peers:
                self._outboxes[peer] = Outbox.take()
        my_handles = {peer: bytes(HANDLES_BYTES) if problems else self._outboxes[peer].handles for peer in peers}
        peer_handles = yield from self._exchange_handles(my_handles)
        if not (yield from on_any_rank(channel, SETUP_TAG, bool(problems))):
            with _collecting_errors(problems):
                for peer in peers:
                    self.links[peer] = IpcLink(self._outboxes[peer], Inbox(peer_handles[peer]), stream)
                    for slot in range(SLOTS):
                        sent = _to_gpu(_pattern(channel.rank, peer, slot))
                        self.links[peer].fill(slot, sent.data.ptr, PATTERN_BYTES)
                # The peers block until these copies have run, which they never do if this GPU fails.
                self.device.record(stream).synchronize()
            if not (yield from on_any_rank(channel, SETUP_TAG, bool(problems))):
                with _collecting_errors(problems):
                    self._check_patterns()
                self.usable = not (yield from on_any_rank(channel, SETUP_TAG, bool(problems)))
        if not self.usable:
            with _collecting_errors(problems):
                self.close()
        if problems:
            warn(f"CUDA IPC does not work on rank {channel.rank}, so all ranks use messages ({problems[0]})")

    def _exchange_handles(self, my_handles: dict[int, bytes]) -> Generator[Any, None, dict[int, bytes]]:
        """Send each peer its IPC handles, and return the handles that the peers have sent."""
        wire = self._channel.wire
        peer_handles = {peer: bytearray(HANDLES_BYTES) for peer in my_handles}
        requests = [wire.Irecv(peer_handles[peer], peer, SETUP_TAG) for peer in my_handles]
        requests += [wire.Isend(my_handles[peer], peer, SETUP_TAG) for peer in my_handles]
        yield from [Message(request, self._channel.check_errors) for request in requests]
        return {peer: bytes(handles) for peer, handles in peer_handles.items()}

    def _check_patterns(self) -> None:
        """Read every slot of every peer, and raise RuntimeError unless it holds the test pattern."""
        for peer, link in self.links.items():
            for slot in range(SLOTS):
                received = _to_gpu(np.zeros(PATTERN_BYTES, np.uint8))
                link.drain(slot, received.data.ptr, PATTERN_BYTES)
                if not np.array_equal(received.get(), _pattern(peer, self._channel.rank, slot)):
                    raise RuntimeError(f"a test pattern from rank {peer} arrived changed")

    def close(self) -> None:
        """Unmap the peers' buffers and release this rank's. Not collective: the stream has waited for the peers."""
        self.usable = False
        if self._outboxes:
            with self.device.using_stream(self.device.communication_stream()):
                self.device.synchronize()
                while self.links:
                    self.links.popitem()[1].inbox.close()
            while self._outboxes:
                self._outboxes.popitem()[1].release()


@contextmanager
def _collecting_errors(problems: list[str]) -> Iterator[None]:
    """Catch an exception in the block, and append its text to `problems`."""
    try:
        yield
    except Exception as error:
        problems.append(f"{type(error).__name__}: {error}")


def _pattern(sender: int, receiver: int, slot: int) -> npt.NDArray[np.uint8]:
    """Return the random test bytes for one slot from `sender` to `receiver`."""
    return np.random.default_rng([sender, receiver, slot]).integers(1, 255, PATTERN_BYTES, np.uint8)


def _to_gpu(host: npt.NDArray[np.uint8]) -> Any:
    """Return a copy of a NumPy array as a CuPy array on the current GPU."""
    import cupy

    array = cupy.empty(host.shape, host.dtype)
    array.set(host)
    return array
