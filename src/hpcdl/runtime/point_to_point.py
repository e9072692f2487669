"""Send and receive any array as one of mpi4py's messages, on the user's own communicator.

Each call posts its request before it returns, so the order and the matching of messages are MPI's. Nothing here is
collective, and nothing needs the communicator's channel.
"""

from __future__ import annotations

from numbers import Integral
from typing import Any

from mpi4py import MPI
from numpy import ndarray

from hpcdl.arrays.host import NUMPY_NAMES, Array
from hpcdl.arrays.vector import shares_memory
from hpcdl.comm.progress import Polled, drive_all, in_flight, wait
from hpcdl.comm.start_and_wait import Message
from hpcdl.comm.waits import waiting_for
from hpcdl.kernel import overlap
from hpcdl.locks import TryLock
from hpcdl.runtime.message_buffer import MessageBuffer
from hpcdl.runtime.plan import Work

MAX_TAG = MPI.COMM_WORLD.Get_attr(MPI.TAG_UB) or 32767
POLLS = range(128)
"""The tests of a request between two pauses. A short message arrives within them, and its wait then costs nothing
more. A long one may move only 8 KiB in each."""

Envelope = tuple[MPI.Intracomm, int, int]
"""The communicator, the peer and the tag."""


def isend(x: Array, dest: int, comm: MPI.Comm | None, tag: int) -> MessageWork:
    """Start a send."""
    envelope = comm, dest, tag = _checked(comm, dest, tag, True)
    if in_flight:
        drive_all()  # or the sends that a program never waits for would pile up
    if _is_plain(x):
        return MessageWork(comm.Isend(x, dest, tag), envelope)
    buffer = MessageBuffer(x, is_send=True)
    return MessageWork(comm.Isend(buffer.open(dest), dest, tag), envelope, buffer)


def irecv(
    x: Array, source: int | None, comm: MPI.Comm | None, tag: int | None, status: MPI.Status | None
) -> MessageWork:
    """Start a receive."""
    envelope = _checked(comm, source, tag, False, status)
    return _start_receive(x, envelope, None if _is_plain(x) else MessageBuffer(x, is_send=False), status)


def sendrecv(
    x: Array,
    dest: int,
    source: int | None,
    comm: MPI.Comm | None,
    out: Array,
    sendtag: int,
    recvtag: int | None,
    status: MPI.Status | None,
) -> Array:
    """Send x and receive into `out`, which may overlap it. Nothing is sent if an argument is invalid."""
    send_envelope = comm, dest, sendtag = _checked(comm, dest, sendtag, True)
    receive_envelope = _checked(comm, source, recvtag, False, status)
    outgoing = incoming = None
    if not (_is_plain(x) and _is_plain(out)) or overlap(x, out):
        outgoing, incoming = MessageBuffer(x, is_send=True), MessageBuffer(out, is_send=False)
        x = outgoing.open(dest, must_copy=shares_memory(outgoing.array, incoming.array))
    send = MessageWork(comm.Isend(x, dest, sendtag), send_envelope, outgoing)
    return _start_receive(out, receive_envelope, incoming, status).result_or_cancel(send)


def _start_receive(x: Array, envelope: Envelope, buffer: MessageBuffer | None, status: Any) -> MessageWork:
    comm, source, tag = envelope
    if buffer is None:
        return MessageWork(comm.Irecv(x, source, tag), envelope, None, x, status)
    status = MPI.Status() if status is None else status  # it has the length of the message
    return MessageWork(comm.Irecv(buffer.open(source), source, tag), envelope, buffer, x, status)


def _is_plain(x: Array) -> bool:
    """Return whether mpi4py can take x as it is."""
    return type(x) is ndarray and x.flags.carray and x.dtype in NUMPY_NAMES


def _checked(comm: Any, peer: Any, tag: Any, is_send: bool, status: object = None) -> Envelope:
    """Return the envelope, with the defaults in place of None. Raise TypeError or ValueError for a bad argument."""
    if comm is None:
        comm = MPI.COMM_WORLD
    elif isinstance(comm, MPI.Comm) and not comm:
        raise ValueError("comm is MPI.COMM_NULL: this rank is not in the communicator, so it must not call")
    elif not isinstance(comm, MPI.Intracomm):
        raise TypeError(f"comm must be an mpi4py intracommunicator, got {comm!r}")
    if status is not None and not isinstance(status, MPI.Status):
        raise TypeError(f"status must be an MPI.Status or None, got {status!r}")
    if not is_send:
        peer = MPI.ANY_SOURCE if peer is None else peer
        tag = MPI.ANY_TAG if tag is None else tag
    if type(peer) is not int or not 0 <= peer < comm.Get_size():
        special_ranks = ["PROC_NULL"] if is_send else ["PROC_NULL", "ANY_SOURCE"]
        peer = _checked_number("dest" if is_send else "source", peer, comm.Get_size() - 1, special_ranks)
    if type(tag) is not int or not (0 <= tag <= MAX_TAG or (tag == MPI.ANY_TAG and not is_send)):
        name, special_tags = ("a send's tag", []) if is_send else ("a receive's tag", ["ANY_TAG"])
        tag = _checked_number(name, tag, MAX_TAG, special_tags)
    return comm, peer, tag


def _checked_number(name: str, value: Any, highest: int, constants: list[str]) -> int:
    """Return an int from 0 to `highest`, or the value of one of MPI's `constants`; otherwise raise ValueError."""
    if isinstance(value, Integral) and (0 <= value <= highest or value in [getattr(MPI, each) for each in constants]):
        return int(value)
    alternatives = "".join(f", or MPI.{each}" for each in constants)
    raise ValueError(f"{name} must be an integer from 0 to {highest}{alternatives}; got {value!r}")


class MessageWork(Work):
    """A send or a receive. Like MPI's request it needs no thread: whoever waits for it or tests it completes it."""

    def __init__(
        self,
        request: MPI.Request,
        envelope: Envelope,
        buffer: MessageBuffer | None = None,
        target: Array = None,
        status: MPI.Status | None = None,
    ) -> None:
        """`target` is the array of a receive, and None for a send."""
        self._mpi_request = request
        self._envelope = envelope
        self._buffer = buffer
        self._value = target
        self._status = status
        self._lock = TryLock()

    def __del__(self) -> None:
        if not self._done:
            in_flight[self] = None  # MPI still uses the memory. Later waits complete the work.

    def drive(self) -> bool:
        """Test the message once, and return whether it has ended."""
        self._lock.attempt(self._poll, POLLS[:1])
        if self._done:
            in_flight.pop(self, None)
        return self._done

    def is_neglected(self, before_ns: int) -> bool:
        """Return True: a message is `in_flight` only once the program has dropped its work."""
        return True

    def wait(self) -> None:
        """Block until it is complete. If it failed, every call raises the error."""
        with self._lock:
            if not self._poll(POLLS):
                self._wait_watched()
        if self._error is not None:
            raise self._error

    def result_or_cancel(self, send: MessageWork | None = None) -> Array:
        """End a blocking call: wait for its `send` and for this receive, which an interrupt withdraws."""
        try:
            if send is not None:
                send.wait()
            self.wait()
        except BaseException:
            if self._mpi_request:  # it would take a later receive's message
                self._mpi_request.Cancel()
                self.drive()
            raise
        return self._value

    def _wait_watched(self) -> None:
        comm, peer, tag = self._envelope
        polled = Polled(lambda: self._poll(POLLS[:1] if in_flight else POLLS))
        if not comm:  # MPI lets a program free it early
            wait(Message(polled, lambda: None))
            return
        ranks = [*range(comm.rank), *range(comm.rank + 1, comm.size)] if peer == MPI.ANY_SOURCE else [peer]
        call = "a send" if self._value is None else "a receive"
        with waiting_for(comm, ranks, f"in {call} with {'any tag' if tag == MPI.ANY_TAG else f'tag {tag}'}") as watched:
            wait(Message(polled, watched.counts.check_errors))

    def _poll(self, polls: range) -> bool:
        """Test the request up to this often, and then deliver its data. Return whether the work has ended."""
        if self._done:
            return True
        request = self._mpi_request
        status = self._status
        try:
            if request:
                for _ in polls:
                    if request.Test(status):
                        break
                else:
                    return False
        except MPI.Exception as error:
            self._error = error
        if self._buffer is not None:
            received_bytes = 0 if status is None or self._error else status.Get_count()
            try:
                if not self._buffer.complete(received_bytes):
                    return False
            except Exception as error:  # the GPU's
                self._error = error
            self._buffer = None
        self._done = True
        return True
