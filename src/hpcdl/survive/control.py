"""The transport of the membership consensus: it connects a `raft.Node` to MPI.

Raft messages use the control communicator, a duplicate that is never revoked. Nothing here blocks, so a rank can call
`Control.poll` while it waits for something else.
"""

from __future__ import annotations

import pickle
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdl.comm.pending import keep_alive
from hpcdl.survive.raft import Node
from hpcdl.survive.raft_messages import Outgoing

TICK_S = 1e-3
"""The duration of a Raft tick: about 20 times the latency between hosts. A message is resent after three ticks."""
MAX_UNANSWERED, BACKOFF_S = 16, 0.05
"""After MAX_UNANSWERED messages without a reply, a peer is sent at most one message per BACKOFF_S. It may be busy
computing, and will have to read them all. The other messages are dropped, which Raft tolerates."""
TAG = 1
MOST_ASKED = 8
"""The peers that a leaving rank asks whether they are at work."""


class PendingSend:
    """A nonblocking send of bytes, with the `Test` method of an MPI request.

    The send is persistent and synchronous, and is freed only after delivery. Open MPI may report other kinds of send as
    complete or failed, and free them, while the message still waits for a connection. If that connection is then
    refused, it aborts the process with "Send error after request freed".
    """

    def __init__(self, comm: MPI.Intracomm, data: bytes, comm_rank: int, tag: int) -> None:
        """Start sending `data` to the process `comm_rank` of `comm`."""
        self._data = data
        request: Any = keep_alive(comm.Ssend_init([data, MPI.BYTE], comm_rank, tag))
        request.Start()
        self._request = request

    def Test(self) -> bool:
        """Return whether the message has been delivered. If so, free the request; do not test it again."""
        if not self._request.Test():
            return False
        self._request.Free()
        return True


class PendingReceive:
    """A nonblocking receive of a pickled object of unknown size, with the `Test` method of an MPI request."""

    def __init__(self, comm: MPI.Intracomm, comm_rank: int, tag: int) -> None:
        """Prepare to receive from the process `comm_rank` of `comm`. Nothing is posted until `Test` finds a message."""
        self._envelope = comm, comm_rank, tag
        self._request: MPI.Request | None = None
        self._data = np.empty(0, np.uint8)

    def Test(self) -> bool:
        """Return whether the whole message has arrived.

        Probe until a message is available, then allocate a buffer of its size and post the receive.
        """
        if self._request is None:
            comm, comm_rank, tag = self._envelope
            status = MPI.Status()
            message = comm.Improbe(comm_rank, tag, status)
            if message is None:
                return False
            self._data = np.empty(status.Get_count(MPI.BYTE), np.uint8)
            self._request = keep_alive(message.Irecv([self._data, MPI.BYTE]))
        return self._request.Test()

    def payload(self) -> Any:
        """Return the unpickled object. Call this only after `Test` has returned True."""
        return pickle.loads(self._data.tobytes())


class Control:
    """Drives this rank's Raft node: feeds it messages, failure reports and clock ticks, and sends its output.

    Members keep their original rank numbers, whatever their position in `comm` (`comm_rank`).
    """

    def __init__(self, comm: MPI.Intracomm, ranks: Sequence[int], node: Node, failed: Iterable[int] = ()) -> None:
        """Connect this rank's Raft `node` to its peers on `comm`, whose process i is the member `ranks[i]`.

        Members keep their original rank numbers after failures; `comm_rank` is a position in `comm`. Each peer gets a
        pending receive. `failed` are the members already known to have failed.
        """
        self.comm, self.node = comm, node
        self.failed = set(failed)
        """The ranks that MPI has reported as failed, on this communicator or on another."""
        self._ranks, self._group = ranks, comm.Get_group()
        self._comm_ranks = {rank: comm_rank for comm_rank, rank in enumerate(ranks)}
        self._peers = [rank for rank in ranks if rank != node.rank]
        self._receives = {rank: self._new_receive(rank) for rank in self._peers}
        self._unanswered = dict.fromkeys(self._peers, (0, 0.0))
        """For each peer: the messages sent since it last replied, and the time until which to back off."""
        self._sends: list[PendingSend] = []
        self._failed_sends: list[PendingSend] = []
        self._questions: list[PendingSend] = []
        self._next_tick = 0.0

    def poll(self) -> None:
        """Advance the consensus without blocking.

        Handle incoming messages and forget completed sends. Once per tick, also check for failed ranks and advance the
        node's timers.
        """
        for rank in self._peers:
            if rank not in self.failed:
                self._receive(rank)
        self._sends = [each for each in self._sends if not self._has_ended(each)]
        now = time.monotonic()
        if now >= self._next_tick:
            self._next_tick = now + TICK_S
            self._check_for_failures()
            if self.node.wants_ticks:
                self._send(self.node.tick())

    def report(self, ranks: Iterable[int]) -> None:
        """Report failed ranks to the Raft node, unless they are already known, and send its resulting messages."""
        if new := set(ranks) - self.failed:
            self.failed |= new
            self._send(self.node.report(new))

    def join(self, rank: int) -> None:
        """Propose `rank` as a new member. It must already be in the control communicator."""
        self._send(self.node.propose_join(rank))

    def inquire(self) -> None:
        """Start an election to find out whether this rank is still a member, after it has been suspended."""
        self._send(self.node.inquire())

    def ask_peers(self) -> None:
        """Send some peers an empty message, which only a rank that is at work in the group receives. Poll no more."""
        peers = [rank for rank in self._peers if rank not in self.failed]
        for rank in peers[:MOST_ASKED]:
            with suppress(MPI.Exception):  # the peer has failed
                self._questions.append(PendingSend(self.comm, pickle.dumps(None), self._comm_ranks[rank], TAG))

    def has_answer(self) -> bool:
        """Return whether a peer has been at work since `ask_peers`."""
        for question in self._questions.copy():
            if self._has_ended(question):
                self._questions.remove(question)
                if question not in self._failed_sends:
                    return True
        return False

    def _check_for_failures(self) -> None:
        """Query MPI for failed processes in the control communicator, and report any new ones to the Raft node."""
        failed = self.comm.Get_failed()
        if failed.size > len(self.failed & self._comm_ranks.keys()):
            self.comm.Ack_failed()
            self.report(self._ranks[comm_rank] for comm_rank in failed.Translate_ranks(None, self._group))
        failed.Free()

    def _new_receive(self, rank: int) -> PendingReceive:
        """Return a pending receive for the next Raft message from the member `rank`."""
        return PendingReceive(self.comm, self._comm_ranks[rank], TAG)

    def _receive(self, rank: int) -> None:
        """Pass every message that has arrived from `rank` to the Raft node, and send the node's replies."""
        try:
            while self._receives[rank].Test():
                payload = self._receives[rank].payload()
                self._receives[rank] = self._new_receive(rank)
                self._unanswered[rank] = 0, 0.0
                if payload is not None:  # that is from `ask_peers`
                    self._send(self.node.receive(rank, payload))
        except MPI.Exception:
            # The peer has failed or is suspected, which _check_for_failures will report. Discard any partial message.
            self._receives[rank] = self._new_receive(rank)

    def _send(self, outgoing: Outgoing) -> None:
        """Start sending each (destination, message) pair. Skip unknown and failed peers, and those in back-off."""
        for rank, message in outgoing:
            if rank in self._comm_ranks and rank not in self.failed and self._may_send(rank):
                try:
                    self._sends.append(PendingSend(self.comm, pickle.dumps(message), self._comm_ranks[rank], TAG))
                except MPI.Exception:
                    continue  # the peer has failed; Raft tolerates lost messages

    def _may_send(self, rank: int) -> bool:
        """Rate-limit the messages to an unresponsive peer: return whether one may be sent now, and if so count it."""
        count, next_at = self._unanswered[rank]
        now = time.monotonic()
        if count >= MAX_UNANSWERED and now < next_at:
            return False
        self._unanswered[rank] = count + 1, now + BACKOFF_S
        return True

    def _has_ended(self, send: PendingSend) -> bool:
        """Return whether a send has completed or failed, so that it need not be tested again."""
        try:
            return send.Test()
        except MPI.Exception:
            self._failed_sends.append(send)  # keep the buffer alive: MPI may still read it
            return True
