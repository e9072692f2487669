"""Messages between two ranks. Tensors travel as bytes, so all types do; unlike collectives they are not compared."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from mpi4py import MPI
from torch import Tensor
from torch.distributed import DistBackendError

from hpcdl.comm.backoff import note_transfer
from hpcdl.comm.channel import interrupted_buffers
from hpcdl.comm.progress import Polled
from hpcdl.comm.receive import ONCE, Receive
from hpcdl.comm.start_and_wait import SIGNAL_TAGS, tags
from hpcdl.diagnostics.record import traffic
from hpcdl.errors import RankEndedError
from hpcdl.kernel.instructions import NUMBERED_TAGS
from hpcdl.runtime.plan import Steps
from hpcdl.torch.backend.group_base import GroupBase
from hpcdl.torch.backend.mailbox import Mailbox, Packed, StandIn, guarded, mailbox_of

MESSAGE_BYTES = 1 << 30
"""Longer ones are cut: MPI counts may be C ints."""
SIGNALLED_BYTES = 256 << 10
"""A longer message may need many polls of both ranks, and MPI does not say when it begins to move. So both also post an
empty synchronous message, on hpcdl's private communicator. Once that completes, the peer is there."""


def signal_tag(tag: int) -> int:
    """Return the tag of the signal of a message with this tag. Messages that share one only cost a rank its sleep."""
    return NUMBERED_TAGS + tags() + tag % SIGNAL_TAGS


class ExactReceive(Receive):
    """A message that must be just as long as its buffer."""

    def Test(self, polls: range = ONCE) -> bool:
        """Return whether the message has arrived."""
        try:
            if not super().Test(polls):
                return False
        except MPI.Exception as error:
            if error.Get_error_class() != MPI.ERR_TRUNCATE:
                raise
            problem = f"a message is longer than the {self.capacity_bytes} bytes of the tensor here"
            raise DistBackendError(problem) from None
        if self.length != self.capacity_bytes:
            raise DistBackendError(
                f"rank {self.source} has sent {self.length} bytes, and the tensor here has {self.capacity_bytes}: "
                "both sides must pass tensors of the same type and number of elements"
            )
        return True


def messages(size: int) -> Sequence[slice]:
    """Split `size` bytes into messages. The last is shorter than the others, or empty, which marks the end."""
    if size < MESSAGE_BYTES:
        return (slice(0, size),)
    return [slice(lo, min(lo + MESSAGE_BYTES, size)) for lo in range(0, size + 1, MESSAGE_BYTES)]


class Signalled:
    """A request of a long message. From the peer's signal on, testing it keeps this process awake."""

    def __init__(self, request: Any, signal: MPI.Request) -> None:
        self._request, self._signal = request, signal

    def Test(self) -> bool:
        """Return whether the request is complete."""
        if self._request.Test():
            return True
        if self._signal.Test():
            note_transfer()
        return False


def wait_for_requests(requests: list[Any], mailbox: Mailbox, signal: MPI.Request | None = None) -> Steps:
    """Wait for the requests. They and their memory are kept if the waiting is given up."""
    try:
        yield from requests if signal is None else [Signalled(request, signal) for request in requests]
    except BaseException:
        interrupted_buffers.append((requests, mailbox, signal))
        if isinstance(requests[0], Receive) and not MPI.Is_finalized():
            for request in requests:
                request.cancel()
            if signal:
                with suppress(MPI.Exception):  # its sender has died
                    signal.Cancel()
                    signal.Test()
        raise
    if signal and not signal.Test():
        signal.Free()


def send(group: GroupBase, turn: Turn | None, tensor: Tensor, rank: int, tag: int, name: str) -> Steps:
    """Return the steps of a send."""
    mailbox = mailbox_of(group, tensor, read=True)
    nbytes = mailbox.nbytes
    if isinstance(mailbox, Packed):
        yield from mailbox.prepare(is_send=True)
    if turn and not turn.Test():
        yield turn
    if absent := group.absent(rank):
        raise RankEndedError(f"{absent}, so {name} cannot complete")
    signal = group.channel.wire.Issend(b"", rank, signal_tag(tag)) if nbytes > SIGNALLED_BYTES else None
    requests = [group.comm.Isend(mailbox.buffer(piece), rank, tag) for piece in messages(nbytes)]
    if turn:
        turn.leave()
    traffic.sent_bytes += nbytes
    yield from wait_for_requests(requests, mailbox, signal)
    group.channel.sent[rank] += 1
    if isinstance(mailbox, Packed):
        yield from mailbox.finish(is_send=True)


def receive(group: GroupBase, turn: Turn | None, tensor: Tensor, rank: int, tag: int, source: list[int]) -> Steps:
    """Return the steps of a receive from a rank, or from MPI.ANY_SOURCE. They append the sender to `source`."""
    mailbox = mailbox_of(group, tensor, read=False)
    if isinstance(mailbox, Packed):
        yield from mailbox.prepare(is_send=False)
    if turn and not turn.Test():
        yield turn
    comm, receives = group.comm, []
    if rank == MPI.ANY_SOURCE:  # such a receive must not be posted: see comm/unposted.py
        status = MPI.Status()
        yield Polled(partial(comm.Iprobe, MPI.ANY_SOURCE, tag, status))
        rank = status.Get_source()
    signal = group.channel.wire.Irecv(bytearray(), rank, signal_tag(tag)) if mailbox.nbytes > SIGNALLED_BYTES else None
    target = guarded(mailbox) if group.absent(rank) else mailbox
    for piece in messages(mailbox.nbytes):  # all at once, or a later receive would get one
        buffer = memory, nbytes, _ = target.buffer(piece)
        incoming = ExactReceive(comm, rank, tag, buffer, nbytes, None, memory if isinstance(target, StandIn) else None)
        if not incoming.match(rank, tag):
            incoming.post()
        receives.append(incoming)
    if turn:
        turn.leave()
    yield from wait_for_requests(receives, target, signal)
    if isinstance(target, StandIn):
        target.deliver()
    group.channel.received[rank] += 1
    if isinstance(mailbox, Packed):
        yield from mailbox.finish(is_send=False)
    source.append(rank)


class Turn:
    """A place among the messages that MPI has yet to get, since it matches those of one tag by their order.

    A message may wait for a GPU, and a receive from any rank waits for its sender.
    """

    def __init__(self, unposted: dict[object, int], tag: int) -> None:
        self._unposted, self._tag = unposted, tag

    def take(self) -> None:
        """Take the last place."""
        self._unposted[self] = self._tag

    def leave(self) -> None:
        """Note that the message is posted, or has failed."""
        self._unposted.pop(self, None)

    def Test(self) -> bool:
        """Return whether all earlier messages of its tag are posted."""
        return next(turn for turn, tag in self._unposted.copy().items() if tag == self._tag) is self
