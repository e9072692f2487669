"""Send and receive any array as one of mpi4py's messages, on the user's own communicator.

Each call posts its request before it returns, so the order and the matching of messages are MPI's. Nothing here is
collective, and nothing needs the communicator's channel.
"""

from __future__ import annotations

from typing import Any

from mpi4py import MPI
from mpi4py.MPI import ANY_SOURCE, ANY_TAG, COMM_WORLD, Intracomm
from numpy import integer, ndarray

from hpcdl.arrays.host import NUMPY_NAMES, Array
from hpcdl.arrays.vector import shares_memory
from hpcdl.comm.pending import keep_alive
from hpcdl.comm.progress import Polled, drive_all, in_flight, wait
from hpcdl.comm.start_and_wait import Message
from hpcdl.comm.waits import waiting_for
from hpcdl.kernel import overlap
from hpcdl.locks import TryLock
from hpcdl.runtime.message_buffer import MessageBuffer
from hpcdl.runtime.plan import Work

MAX_TAG = COMM_WORLD.Get_attr(MPI.TAG_UB) or 32767
POLLS = range(128)
"""The tests of a request between two pauses. A short message arrives within them, and its wait then costs nothing
more. A long one may move only 8 KiB in each."""

Envelope = tuple[Intracomm, int, int]
"""The communicator, the peer and the tag."""


def isend(x: Array, dest: int, comm: MPI.Comm | None, tag: int) -> Work:
    """Start a send."""
    envelope = _checked(comm, dest, tag, True)
    if in_flight:
        drive_all()  # or the sends that a program never waits for would pile up
    return _start_send(x, envelope, None if _is_plain(x) else MessageBuffer(x, is_send=True))


def irecv(x: Array, source: int | None, comm: MPI.Comm | None, tag: int | None, status: MPI.Status | None) -> Work:
    """Start a receive."""
    envelope = comm, source, tag = _checked(comm, source, tag, False, status)
    buffer = None if _is_plain(x) else MessageBuffer(x, is_send=False)
    request = comm.Irecv(x if buffer is None else buffer.open(source), source, tag)
    return MessageWork(request, envelope, buffer, x, status)


def recv(x: Array, source: int | None, comm: MPI.Comm | None, tag: int | None, status: MPI.Status | None) -> Array:
    """Receive into x, and return it."""
    envelope = _checked(comm, source, tag, False, status)
    return _receive(x, envelope, None if _is_plain(x) else MessageBuffer(x, is_send=False), status, SENT)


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
    send_envelope = _checked(comm, dest, sendtag, True)
    receive_envelope = _checked(comm, source, recvtag, False, status)
    if _is_plain(x) and _is_plain(out):
        send = _start_send(x.copy() if overlap(x, out) else x, send_envelope, None)
        return _receive(out, receive_envelope, None, status, send)
    outgoing = MessageBuffer(x, is_send=True)
    incoming = MessageBuffer(out, is_send=False)
    outgoing.must_copy = not outgoing.array.packed and shares_memory(outgoing.array, incoming.array)
    return _receive(out, receive_envelope, incoming, status, _start_send(x, send_envelope, outgoing))


def _start_send(x: Array, envelope: Envelope, buffer: MessageBuffer | None) -> Work:
    """Post a send of x, or of its `buffer` if mpi4py cannot take x as it is."""
    comm, dest, tag = envelope
    request = comm.Isend(x if buffer is None else buffer.open(dest), dest, tag)
    return SENT if buffer is None and request.Test() else MessageWork(request, envelope, buffer)


def _receive(
    x: Array, envelope: Envelope, buffer: MessageBuffer | None, status: MPI.Status | None, send: Work
) -> Array:
    """Post a receive, and wait for it and for `send`. An interrupt cancels the receive."""
    comm, source, tag = envelope
    request = comm.Irecv(x if buffer is None else buffer.open(source), source, tag)
    try:
        if buffer is None and send is SENT:  # a work would cost more than a short message
            for _ in POLLS:
                if request.Test(status):
                    return x
        work = MessageWork(request, envelope, buffer, x, status)
        send.wait()
        return work.result()
    except BaseException:
        if request:  # it would take a later receive's message
            keep_alive(request).Cancel()
            request.Test()
        raise


def _is_plain(x: Array) -> bool:
    """Return whether mpi4py can take x as it is."""
    return type(x) is ndarray and x.flags.carray and x.dtype in NUMPY_NAMES


def _checked(comm: Any, peer: Any, tag: Any, is_send: bool, status: object = None) -> Envelope:
    """Return the envelope, with the defaults in place of None. Raise TypeError or ValueError for a bad argument."""
    if comm is None:
        comm = COMM_WORLD
    elif not (isinstance(comm, Intracomm) and comm):
        if isinstance(comm, MPI.Comm) and not comm:
            raise ValueError("comm is MPI.COMM_NULL: this rank is not in the communicator, so it must not call")
        raise TypeError(f"comm must be an mpi4py intracommunicator, got {comm!r}")
    if status is not None and not isinstance(status, MPI.Status):
        raise TypeError(f"status must be an MPI.Status or None, got {status!r}")
    if not is_send:
        peer = ANY_SOURCE if peer is None else peer
        tag = ANY_TAG if tag is None else tag
    if type(peer) is not int or not 0 <= peer < comm.Get_size():
        special_ranks = ["PROC_NULL"] if is_send else ["PROC_NULL", "ANY_SOURCE"]
        peer = _checked_number("dest" if is_send else "source", peer, comm.Get_size() - 1, special_ranks)
    if type(tag) is not int or not (0 <= tag <= MAX_TAG or (tag == ANY_TAG and not is_send)):
        name, special_tags = ("a send's tag", []) if is_send else ("a receive's tag", ["ANY_TAG"])
        tag = _checked_number(name, tag, MAX_TAG, special_tags)
    return comm, peer, tag


def _checked_number(name: str, value: Any, highest: int, constants: list[str]) -> int:
    """Return an int from 0 to `highest`, or the value of one of MPI's `constants`; otherwise raise ValueError."""
    if isinstance(value, (int, integer)) and (
        0 <= value <= highest or value in [getattr(MPI, each) for each in constants]
    ):
        return int(value)
    alternatives = "".join(f", or MPI.{each}" for each in constants)
    raise ValueError(f"{name} must be an integer from 0 to {highest}{alternatives}; got {value!r}")


class MessageWork(Work):
    """A send or a receive. Like MPI's request it needs no thread: whoever waits for it or tests it completes it."""

    _received_bytes = 0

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
        self._status = MPI.Status() if status is None and buffer and target is not None else status  # for the length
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
        self.result()

    def result(self) -> Any:
        """Wait, and return a receive's array, or None for a send."""
        if not self._done:
            with self._lock:
                if not self._poll(POLLS):
                    self._wait_watched()
        if self._error is not None:
            raise self._error
        return self._value

    def _wait_watched(self) -> None:
        comm, peer, tag = self._envelope
        polled = Polled(lambda: self._poll(POLLS[:1] if in_flight else POLLS))
        if not comm:  # MPI lets a program free it early
            wait(Message(polled, lambda: None))
            return
        ranks = [*range(comm.rank), *range(comm.rank + 1, comm.size)] if peer == ANY_SOURCE else [peer]
        call = "a send" if self._value is None else "a receive"
        with waiting_for(comm, ranks, f"in {call} with {'any tag' if tag == ANY_TAG else f'tag {tag}'}") as watched:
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
                if self._buffer is not None and status is not None:
                    self._received_bytes = status.Get_elements(MPI.BYTE)  # Open MPI's Get_count has 32 bits
        except MPI.Exception as error:
            self._error = error
        if self._buffer is not None:
            try:
                if not self._buffer.complete(self._received_bytes):
                    return False
            except Exception as error:  # the GPU's
                self._error = error
            self._buffer = None
        self._done = True
        return True


SENT = MessageWork(MPI.Request(), (COMM_WORLD, MPI.PROC_NULL, 0))
"""The work of every send that has completed at once."""
SENT.wait()
