"""Receives that hpcdl matches itself, in MPI's order, because MPICH would never complete them.

Over UCX, MPICH posts a receive from any source twice: for its node, and for the network. If a short message from the
network is there already, UCX completes that half before MPICH has linked it to the other, for which the program waits
(`MPIDI_NM_mpi_irecv` in ucx_recv.h). A probe before the receive does not help, since one that finds nothing ends by
fetching new messages. So such a receive is never posted. It probes until its message has come.
"""

from __future__ import annotations

import os
import threading
from functools import cache

from mpi4py import MPI
from mpi4py.MPI import ANY_SOURCE, ANY_TAG, PROC_NULL

from hpcdl.comm.channel import attach_channel, set_up_process
from hpcdl.comm.libfabric import NETMOD
from hpcdl.comm.overrun import CAN_OVERRUN
from hpcdl.comm.progress import engine, in_flight
from hpcdl.comm.receive import ONCE, Receive
from hpcdl.diagnostics.addresses import is_one_node
from hpcdl.diagnostics.job_abort import ends_job

unposted: dict[Receive, Unposted] = {}
"""The non-blocking receives that wait for their messages here, the oldest first."""
PROBED_BYTES = 1 << 15
FIRST_PROBES = range(2)
"""Where a posted receive must be `bounded`, it is slower. So one of more than PROBED_BYTES first probes for a message
that has arrived. The first probe may only fetch it."""
_lock = threading.RLock()


@cache
def is_ucx_between_nodes() -> bool:
    """Return whether this is MPICH over UCX, in a job that may have several nodes."""
    if MPI.get_vendor()[0] == "Open MPI" or "ucx" not in MPI.Get_library_version():
        return False
    world = MPI.COMM_WORLD
    if os.environ.get(NETMOD, "").lower() == "ofi" or world.size == 1 or is_one_node(world.size):
        return False
    return ends_job() or len(attach_channel(world, blocking=False).nodes) > 1  # without a launcher it is open already


class OrderedReceive(Receive):
    """A receive that looks for its message at each test until it has one, and lets earlier unposted ones go first."""

    __slots__ = ()

    def find(self, probes: range) -> bool:
        """Look for a message that no earlier receive takes, and return whether this one has begun."""
        return _match_in_order(self, probes)

    def cancel(self) -> None:
        """Give the receive up, so that it takes no later message."""
        with _lock:
            _withdraw(self)
            super().cancel()


def start(receive: Receive) -> None:
    """Begin a non-blocking receive. It is posted unless MPI may lose it, or it could take an unposted one's message.

    Posting is better, since MPI then keeps the receive's place before the program's later calls of mpi4py too.
    """
    if unposted or (receive.source == ANY_SOURCE and is_ucx_between_nodes()):
        with _lock:
            if receive.source == ANY_SOURCE or _first_rival(receive, receive.source, receive.tag):
                if not _match_in_order(receive):
                    Unposted(receive)
                return
    probes_first = CAN_OVERRUN and receive.capacity_bytes > PROBED_BYTES
    if not (probes_first and receive.match(receive.source, receive.tag, FIRST_PROBES)):
        receive.post()


def _match_in_order(receive: Receive, probes: range = ONCE) -> bool:
    """Match a receive with a message that no earlier unposted one takes, and return whether it has one."""
    if not unposted:
        return receive.request is not None or receive.match(receive.source, receive.tag, probes)
    envelope = MPI.Status()
    with _lock:
        while receive.request is None and receive.comm.Iprobe(receive.source, receive.tag, envelope):
            # A rival probes for itself: with another tag it may be due an earlier message than this one.
            taker = receive
            while rival := _first_rival(taker, envelope.source, envelope.tag):
                taker = rival
                if not taker.comm.Iprobe(taker.source, taker.tag, envelope):
                    return False  # another thread has taken the message
            if taker.match(envelope.source, envelope.tag):
                _withdraw(taker)
        return receive.request is not None


def _first_rival(receive: Receive, source: int, tag: int) -> Receive | None:
    """Return the oldest unposted receive before this one that accepts a message from that source with that tag."""
    for earlier in unposted:
        if earlier is receive or source == PROC_NULL:
            break
        if earlier.request is not None:  # an interrupt has kept it from leaving the queue
            continue
        accepts_tag = earlier.tag == tag or ANY_TAG in (earlier.tag, tag)
        if accepts_tag and earlier.source in (source, ANY_SOURCE) and earlier.comm == receive.comm:
            return earlier
    return None


def _withdraw(receive: Receive) -> None:
    """Take a receive out of the queue, if it is there."""
    with _lock:
        if entry := unposted.pop(receive, None):
            in_flight.pop(entry, None)
            entry.release_communicator()


class Unposted:
    """A receive's place in the queue. It is in flight, since a sender may wait for it while this rank does not."""

    def __init__(self, receive: Receive) -> None:
        set_up_process()  # which stops the progress thread before MPI ends
        engine.unfinished[__name__] = _release_communicators
        self._receive = receive
        self._comm = receive.comm
        # The program may free its communicator meanwhile. MPICH keeps the handle valid while a request refers to it.
        receive.comm = MPI.Intracomm(receive.comm)
        self._reference = receive.comm.Recv_init(bytearray(), receive.source, receive.tag)
        unposted[receive] = self
        in_flight[self] = None
        engine.wake()

    def drive(self) -> bool:
        """Look for the message once, and return whether it has come."""
        try:
            has_come = _match_in_order(self._receive)
        except MPI.Exception:  # whoever waits for the receive tries again, and gets the error
            return False
        if has_come:
            _withdraw(self._receive)
            in_flight.pop(self, None)
        return has_come

    def is_neglected(self, before_ns: int) -> bool:
        """Return True: the progress thread looks for the message unless another thread drives all calls."""
        return True

    def release_communicator(self) -> None:
        """Go back to the program's own handle."""
        self._receive.comm = self._comm
        if self._reference:
            self._reference.Free()


def _release_communicators() -> None:
    """Free the requests of the receives that the program has left, of which MPI_Finalize would complain."""
    with _lock:
        for entry in unposted.values():
            entry.release_communicator()
