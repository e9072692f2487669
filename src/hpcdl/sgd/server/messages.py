"""The messages between servers and workers. Both sides sleep while they wait, and a server never waits for one worker.

A message is a header and an optional payload: a few extra bytes, and a shard of the parameters or of a gradient.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum, IntFlag
from functools import cache
from struct import Struct
from typing import Any, NamedTuple

import torch
from mpi4py import MPI
from mpi4py.util import pkl5
from torch import Tensor

from hpcdl.arrays.device import HOST
from hpcdl.comm.pending import keep_alive, release_completed
from hpcdl.comm.waits import waiting, waiting_for
from hpcdl.errors import RankFailedError
from hpcdl.sgd.delays import poll_until
from hpcdl.torch.objects import as_bytes

TAG, OBJECT_TAG, STATE_TAG, STOP_TAG = 0, 1, 2, 3
MAX_BYTES = 1 << 30
"""The largest count that is passed to MPI, which takes it as a 32-bit integer."""
BLOCK_BYTES = 1024
"""A longer message is counted in blocks of this size."""


class Kind(IntFlag):
    """The flags of a message, which can be combined. A server's reply has none."""

    PUSH = 1  # it contains a gradient
    FETCH = 2  # the sender wants parameters
    LAST = 4  # it is the sender's last message
    DROP = 8  # from the first server to the others: a worker is dropped
    STOP = 16  # the sender was asked to stop, so the run is to end
    STATE = 32  # with FETCH, from the first server to the others: it wants the optimiser's state too


class Attendance(IntEnum):
    """Which ranks are present at the end of a run."""

    COMPLETE = 0  # all ranks
    LOST = 1  # all but those that MPI knows to have failed
    ABSENT = 2  # a rank does not answer


class Header(NamedTuple):
    """The start of a message. A worker's sums are of the samples since its last push; its times since it began."""

    kind: int = 0
    version: int = 0  # of the parameters that a gradient was computed from, or that the message contains
    samples: int = 0
    number: int = 0  # the worker to drop, the gradients that a shard must have received, or the final status
    has_payload: int = 0  # a reply without a payload tells the worker to exit
    epoch_samples: int = 0  # the length of an epoch, once the worker knows it
    discarded: int = 0  # in a reply: whether the worker's last gradient came too late
    skipped: int = 0  # the steps whose gradients overflowed under loss scaling
    sent_bytes: int = 0  # of a compressed gradient, to all servers
    dense_bytes: int = 0  # of that gradient without compression
    compressing_s: float = 0.0
    loss: float = 0.0  # the mean loss times the weight
    weight: float = 0.0  # the number of samples, or of their valid targets
    seconds: float = 0.0
    waited_s: float = 0.0  # the part of `seconds` spent waiting for servers
    lr: float = 0.0  # of the server's next update


HEADER = Struct("10q6d")  # a multiple of 16 bytes, so that elements of any type are aligned after it


class Link:
    """One end of a connection between a server and another rank: a receive is posted, and a send may be under way.

    Once MPI knows the other rank to have failed, it is `lost`, and nothing is sent or received any more.
    """

    def __init__(
        self,
        comm: MPI.Comm,
        peer: int,
        length: int,
        dtype: torch.dtype,
        extra_bytes: int = 0,
        packed_bytes: int = 0,
        job: MPI.Comm | None = None,
        role: str = "a server",
    ) -> None:
        """Allocate both buffers, and post the first receive.

        A payload holds `extra_bytes`, and then either `length` elements or up to `packed_bytes` of compressed data. The
        watchdog reports a stall with the peer's `role`, and with its activity if it watches `job`, which has the same
        ranks.
        """
        self.comm, self.peer, self.lost = comm, peer, False
        self._job_comm, self._role = job or comm, role
        self._payload_start = start = HEADER.size + -(-extra_bytes // 16) * 16
        extra = slice(HEADER.size, HEADER.size + extra_bytes)
        vector = slice(start, start + length * dtype.itemsize)
        size = max(vector.stop, start + packed_bytes)
        self._datatype = MPI.BYTE
        if size > MAX_BYTES:
            size, self._datatype = -(-size // BLOCK_BYTES) * BLOCK_BYTES, _block_type()
        received, sent = (torch.zeros(size, dtype=torch.uint8, device=HOST.name) for _ in range(2))
        self.received, self.sent = received[vector].view(dtype), sent[vector].view(dtype)
        """The vector in the message that has arrived, and in the last one that was sent."""
        self.received_extra, self.sent_extra = received[extra], sent[extra]
        self.received_packed, self.sent_packed = received[start:], sent[start:]
        self._vector_bytes = self.sent.nbytes
        self._receive_bytes, self._send_bytes = received.numpy().data, sent.numpy().data
        self._receive_request = keep_alive(comm.Recv_init([self._receive_bytes, self._datatype], peer, TAG))
        self._send_request: MPI.Request = MPI.REQUEST_NULL
        self._receive_request.Start()
        self.stop: Callable[[], bool] = lambda: False
        """Returns whether this rank was asked to stop. `wait` then notifies the peer, which may be paused."""
        self._stop_flag_sent = False
        self._peer_stop_flag: bool | None = None

    def has_message(self) -> bool:
        """Return whether a message has arrived. It stays readable until `post_receive` is called."""
        return bool(self._unless_lost(self._receive_request.Test))

    @property
    def header(self) -> Header:
        """The header of the message that has arrived."""
        return Header(*HEADER.unpack_from(self._receive_bytes))

    def post_receive(self) -> None:
        """Post the receive of the next message."""
        self._unless_lost(self._receive_request.Start)

    def wait(self, done: Callable[[], bool], meanwhile: Callable[[], bool] = lambda: False) -> None:
        """Poll until `done()`, and call `meanwhile` in between. The watchdog reports a long wait without progress."""
        if done():
            return
        with waiting_for(self._job_comm, [self.peer], self._role) as wait:

            def between_polls() -> bool:
                """Pass on a stop request, run `meanwhile`, and restart the watchdog's timer if that made progress."""
                if self.stop():
                    self.send_stop_flag(True)
                if progressed := meanwhile():
                    wait.restart()
                return progressed

            poll_until(done, between_polls)

    def send_stop_flag(self, stops: bool) -> None:
        """Tell the peer whether this rank was asked to stop. Only the first call sends: it expects one message."""
        if not self._stop_flag_sent:
            self._stop_flag_sent = True
            self.send_object(stops, STOP_TAG)

    def peer_stop_flag(self, *, waits: bool = False) -> bool:
        """Return the flag from the peer's `send_stop_flag`. Unless `waits`, return False if it has not arrived."""
        if self._peer_stop_flag is None and (waits or self.has_object(STOP_TAG)):
            self._peer_stop_flag = bool(self.receive_object(STOP_TAG))
        return bool(self._peer_stop_flag)

    def can_send(self) -> bool:
        """Return whether the last send is complete, so that another message can be written."""
        return self.lost or bool(self._unless_lost(self._send_request.Test))

    def send_buffer(self) -> Tensor:
        """Wait for the last send to complete, and return the buffer for the next message's vector.

        A server never blocks here, since a worker sends a request only after it has received the last reply.
        """
        self.wait(self.can_send)
        return self.sent

    def send(self, header: Header, packed_bytes: int | None = None) -> None:
        """Start sending the header and any payload: the extra bytes, and the vector or `packed_bytes` of data."""
        self.send_buffer()
        HEADER.pack_into(self._send_bytes, 0, *header)
        nbytes = HEADER.size
        if header.has_payload:
            nbytes = self._payload_start + (self._vector_bytes if packed_bytes is None else packed_bytes)
        units = -(-nbytes // self._datatype.size)
        message = [self._send_bytes[: units * self._datatype.size], self._datatype]
        request = self._unless_lost(lambda: keep_alive(self.comm.Isend(message, self.peer, TAG)))
        self._send_request = request or MPI.REQUEST_NULL

    def send_object(self, value: object, tag: int = OBJECT_TAG) -> None:
        """Send a Python object of any size, which the peer must be expecting. This blocks."""
        with waiting_for(self._job_comm, [self.peer], self._role):
            self._unless_lost(lambda: pkl5.Comm(self.comm).send(value, self.peer, tag))

    def has_object(self, tag: int) -> bool:
        """Return whether an object with this tag is waiting to be received."""
        return bool(self._unless_lost(lambda: self.comm.Iprobe(self.peer, tag)))

    def receive_object(self, tag: int = OBJECT_TAG) -> Any:
        """Receive an object from the peer's `send_object`. Return None if the peer has failed."""
        with waiting_for(self._job_comm, [self.peer], self._role):
            return self._unless_lost(lambda: pkl5.Comm(self.comm).recv(None, self.peer, tag))

    def close(self) -> None:
        """Cancel the receive. After an error a request is dropped without being freed: Open MPI would abort."""
        self.can_send()
        for call in (self._receive_request.Cancel, self._receive_request.Wait, self._receive_request.Free):
            self._unless_lost(call)
        release_completed()  # the buffers are as large as the parameters

    def _unless_lost[Result](self, call: Callable[[], Result]) -> Result | None:
        """Return the result of an MPI call. If it fails, or the peer has failed before, set `lost` and return None."""
        try:
            return None if self.lost else call()
        except MPI.Exception:
            self.lost = True
            return None


@cache
def _block_type() -> MPI.Datatype:
    """Return the MPI datatype of `BLOCK_BYTES` bytes."""
    return MPI.BYTE.Create_contiguous(BLOCK_BYTES).Commit()


@torch.no_grad()
def broadcast(tensor: Tensor, comm: MPI.Comm) -> None:
    """Overwrite a tensor of any size and device with that of rank 0, by MPI's own calls."""
    host = tensor.detach().cpu().contiguous()
    data = as_bytes(host).numpy()
    for start in range(0, len(data), MAX_BYTES):
        with waiting(comm, "Bcast"):
            comm.Bcast(data[start : start + MAX_BYTES], 0)
    tensor.copy_(host)


def server_lost(rank: int) -> RankFailedError:
    """Return the error that every rank raises when a server has failed."""
    return RankFailedError(f"rank {rank}, a server, has failed, which ends the run: start it again", [rank])
