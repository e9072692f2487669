"""Where MPI finds the bytes of a message: in a tensor on the host, in one on a GPU, or in pinned memory beside it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np
from mpi4py import MPI
from torch import Tensor

from hpcdl.arrays.pinned import SLAB_BYTES, Pool
from hpcdl.arrays.vector import TORCH
from hpcdl.comm.cuda import mpi_reads_devices
from hpcdl.comm.receive import SHORT_BYTES
from hpcdl.runtime.arguments import mark_modified
from hpcdl.runtime.plan import Steps
from hpcdl.torch.backend.flat import Flat
from hpcdl.torch.backend.group_base import GroupBase
from hpcdl.torch.backend.outputs import destination
from hpcdl.torch.backend.steps import caught_up
from hpcdl.torch.packing import is_plain

POOLED_BYTES = SLAB_BYTES // 4
"""A message keeps its memory until the peer comes, and the collectives need the communicator's pool too. Longer
messages, and those for which the pool has no room, take pinned memory from torch, which caches it."""


class Mailbox:
    """A plain tensor's own memory."""

    def __init__(self, tensor: Tensor) -> None:
        self._storage, self.nbytes = tensor.untyped_storage(), tensor.nbytes  # the tensor may be given another
        self._host: Any = MPI.buffer.fromaddress(tensor.data_ptr(), self.nbytes)

    def buffer(self, piece: slice) -> list[Any]:
        """Return some of the bytes as MPI takes them."""
        return [self._host[piece], piece.stop - piece.start, MPI.BYTE]


class StandIn(Mailbox):
    """Spare memory for a message from a rank that is absent, where marks show whether it has arrived whole.

    They cannot lie in the tensor: a program may read that while a receive is pending, or post several receives into it.
    """

    def __init__(self, mailbox: Mailbox) -> None:
        self._mailbox, self.nbytes = mailbox, mailbox.nbytes
        self._host = np.empty(self.nbytes, np.uint8).data

    def deliver(self) -> None:
        """Copy the message to its own mailbox."""
        memoryview(self._mailbox._host)[: self.nbytes] = self._host


class Packed(Mailbox):
    """The bytes of any other tensor, which may be a copy."""

    def __init__(self, flat: Flat) -> None:
        self._flat, self._host, self.nbytes = flat, flat.bytes, len(flat.data)

    def prepare(self, *, is_send: bool) -> Iterable[Any]:
        """Return the steps to take before MPI gets the bytes."""
        return ()

    def finish(self, *, is_send: bool) -> Iterable[Any]:
        """Return the steps to take after the transfer. Then the tensor has the bytes that were received."""
        if not is_send:
            self._flat.hand_back()
        return ()


class OnDevice(Packed):
    """A tensor's own memory on a GPU, for an MPI that reads it, and knows nothing of streams."""

    def buffer(self, piece: slice) -> list[Any]:
        return [TORCH.device(self._flat.data).bytes(piece.start, piece.stop), piece.stop - piece.start, MPI.BYTE]

    def prepare(self, *, is_send: bool) -> Steps:
        yield from caught_up(self._flat.device)  # kernels may still read or write it


class Staged(Packed):
    """Pinned memory. A send is only downloaded and a receive only uploaded."""

    def __init__(self, pool: Pool, flat: Flat) -> None:
        super().__init__(flat)
        self._pool, self._on_device = pool, TORCH.device(TORCH.writable(flat.data))
        nbytes, self._piece = self.nbytes, None
        if nbytes <= POOLED_BYTES:
            pool.reserve(flat.device, nbytes)
            self._piece = pool.take(nbytes, urgent=False)
        self._host = flat.device.pinned(nbytes) if self._piece is None else self._piece.host

    def prepare(self, *, is_send: bool) -> Steps:
        if is_send:
            self._on_device.download(0, len(self._host), self._host)
            yield from caught_up(self._flat.device)  # MPI would send what was there before

    def finish(self, *, is_send: bool) -> Steps:
        if not is_send:
            self._on_device.upload(0, len(self._host), self._host)
            yield from caught_up(self._flat.device)  # the pinned memory goes to another message next
        if self._piece is not None:
            self._pool.give(self._piece)
        yield from super().finish(is_send=is_send)


def mailbox_of(group: GroupBase, tensor: Tensor, *, read: bool) -> Mailbox:
    """Return the mailbox of a tensor. Without `read` all its bytes are going to be overwritten."""
    if is_plain(tensor):
        return Mailbox(tensor if read else mark_modified(tensor))
    flat = Flat(tensor if read else destination(tensor), read=read)
    if flat.device.is_host:
        return Packed(flat)
    return OnDevice(flat) if mpi_reads_devices(flat.device.is_rocm) else Staged(group.channel.pinned, flat)


def guarded(mailbox: Mailbox) -> Mailbox:
    """Return where to receive a message from a rank that is absent."""
    return mailbox if mailbox.nbytes <= SHORT_BYTES or isinstance(mailbox, OnDevice) else StandIn(mailbox)
