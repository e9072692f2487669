"""Messages between two ranks. Tensors travel as bytes, so all types do; unlike collectives they are not compared."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from mpi4py import MPI
from torch import Tensor
from torch.distributed import DistBackendError

from hpcdl.comm.backoff import note_transfer
from hpcdl.comm.channel import PLAIN, held
from hpcdl.diagnostics.record import traffic
from hpcdl.errors import RankEndedError
from hpcdl.runtime.plan import Steps
from hpcdl.torch.backend.mailbox import Mailbox, mailbox_of
from hpcdl.torch.backend.named import NamedGroup

MESSAGE_BYTES = 1 << 30
"""Longer ones are cut: MPI counts may be C ints."""
SIGNALLED_BYTES, SIGNAL_TAG = 256 << 10, PLAIN + 7
"""A longer message may need many polls of both ranks, and MPI does not say when it begins to move. So both also post an
empty synchronous message, on hpcdl's private communicator. Once that completes, the peer is there."""


class Receive:
    """A message that must be just as long as its buffer."""

    def __init__(self, comm: MPI.Comm, buffer: list[Any], source: int, tag: int) -> None:
        self._request = comm.Irecv(buffer, source, tag)
        self._wanted, self._status = buffer[1], MPI.Status()

    source = property(lambda self: self._status.Get_source())

    def Test(self) -> bool:
        """Return whether the message has arrived."""
        try:
            return self._request.Test(self._status) and self._checked()
        except MPI.Exception as error:
            if error.Get_error_class() != MPI.ERR_TRUNCATE:
                raise
            raise DistBackendError(f"a message is longer than the {self._wanted} bytes of the tensor here") from None

    def Wait(self) -> object:
        """Wait until the message has arrived."""
        self._request.Wait(self._status)
        return self._checked()

    def cancel(self) -> None:
        """Take it back, unless its message has begun to arrive."""
        if self._request and not MPI.Is_finalized():
            self._request.Cancel()
            with suppress(MPI.Exception):  # a message that is too long has come meanwhile
                self._request.Test()

    def _checked(self) -> bool:
        count = self._status.Get_count(MPI.BYTE)
        if count != self._wanted:
            raise DistBackendError(
                f"rank {self.source} has sent {count} bytes, and the tensor here has {self._wanted}: both sides must "
                "pass tensors of the same type and number of elements"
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


def awaited(requests: list[Any], mailbox: Mailbox, signal: MPI.Request | None = None) -> Steps:
    """Wait for the requests. They and their memory are kept if the waiting is given up."""
    try:
        yield from requests if signal is None else [Signalled(request, signal) for request in requests]
    except BaseException:
        held.append((requests, mailbox, signal))
        for request in requests:
            if isinstance(request, Receive):
                request.cancel()
        if signal and isinstance(requests[0], Receive) and not MPI.Is_finalized():
            signal.Cancel()
            signal.Test()
        raise
    if signal and not signal.Test():
        signal.Free()  # signals match by rank alone, so it may belong to another message


def send(group: NamedGroup, turn: Turn | None, tensor: Tensor, rank: int, tag: int, name: str) -> Steps:
    """Return the steps of a send."""
    mailbox = mailbox_of(group, tensor, read=True)
    nbytes = mailbox.nbytes
    yield from mailbox.before_send()
    if turn and not turn.Test():
        yield turn
    if absent := group.absent(rank):
        raise RankEndedError(f"{absent}, so {name} cannot complete")
    signal = group.channel.wire.Issend(b"", rank, SIGNAL_TAG) if nbytes > SIGNALLED_BYTES else None
    requests = [group.comm.Isend(mailbox.buffer(piece), rank, tag) for piece in messages(nbytes)]
    if turn:
        turn.leave()
    traffic.sent_bytes += nbytes
    yield from awaited(requests, mailbox, signal)
    group.channel.sent[rank] += 1
    mailbox.release()


def receive(group: NamedGroup, turn: Turn | None, tensor: Tensor, rank: int, tag: int, source: list[int]) -> Steps:
    """Return the steps of a receive from a rank, or from MPI.ANY_SOURCE. They append the sender to `source`."""
    mailbox = mailbox_of(group, tensor, read=False)
    pieces = messages(mailbox.nbytes)
    # All pieces are posted at once, or a later receive would get one; but they must come from the rank of the first.
    known = 1 if rank == MPI.ANY_SOURCE else len(pieces)
    yield from mailbox.before_receive()
    if turn and not turn.Test():
        yield turn
    signal = group.channel.wire.Irecv(bytearray(), rank, SIGNAL_TAG) if mailbox.nbytes > SIGNALLED_BYTES else None
    receives = [Receive(group.comm, mailbox.buffer(piece), rank, tag) for piece in pieces[:known]]
    if turn:
        turn.leave()
    yield from awaited(receives, mailbox, signal)
    rank = receives[0].source if rank == MPI.ANY_SOURCE else rank
    if known < len(pieces):
        others = [Receive(group.comm, mailbox.buffer(piece), rank, tag) for piece in pieces[known:]]
        yield from awaited(others, mailbox, MPI.Request())  # a null request is complete
    group.channel.received[rank] += 1
    yield from mailbox.after_receive()
    mailbox.release()
    mailbox.hand_back()
    source.append(rank)


class Turn:
    """A place among the messages that MPI has yet to get: it matches by order, and one may wait for a GPU."""

    def __init__(self, unposted: deque[object]) -> None:
        self._unposted, self._has_left = unposted, False

    def held(self, steps: Steps) -> Steps:
        """Take the place before a message's first step, and give it up at the latest after its last."""
        self._unposted.append(self)
        try:
            yield from steps
        finally:
            self.leave()

    def leave(self) -> None:
        """Note that the message is posted."""
        if not self._has_left:
            self._has_left = True
            self._unposted.remove(self)

    def Test(self) -> bool:
        """Return whether all earlier ones are posted."""
        return self._unposted[0] is self
