"""The consensus over MPI: messages between named peers on a duplicate of the communicator that is never revoked.

Nothing here waits: `poll` does what can be done now, so that it runs beside whatever the rank waits for.
"""

from __future__ import annotations

import pickle
import time
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdl.comm.pending import keep_alive
from hpcdl.survive.raft import Node
from hpcdl.survive.raft_messages import Outgoing

TICK_S = 1e-3
"""Some 20 times what a message takes between hosts: what was not answered by then is sent again after three of them."""
MAX_UNANSWERED, BACKOFF_S = 16, 0.05
"""To a rank that has not answered so many messages the next ones are sent as seldom as this. It may be computing, and
will have to read them all; that some are never sent the consensus does not mind."""
TAG = 1


class PendingSend:
    """A message on its way, which behaves like a request.

    Persistent and synchronous, and freed only if it has arrived. Of other requests Open MPI says that they are over, or
    have failed, and frees them, while the message still waits for a connection; where that is refused later, it ends
    this process: "Send error after request freed".
    """

    def __init__(self, comm: MPI.Intracomm, data: bytes, comm_rank: int, tag: int) -> None:
        self._data = data
        request: Any = keep_alive(comm.Ssend_init([data, MPI.BYTE], comm_rank, tag))
        request.Start()
        self._request = request

    def Test(self) -> bool:
        if not self._request.Test():
            return False
        self._request.Free()
        return True


class PendingReceive:
    """A message that is to come, of whatever length, which behaves like a request."""

    def __init__(self, comm: MPI.Intracomm, comm_rank: int, tag: int) -> None:
        self._envelope = comm, comm_rank, tag
        self._request: MPI.Request | None = None
        self._data = np.empty(0, np.uint8)

    def Test(self) -> bool:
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
        """What it says, once it is there."""
        return pickle.loads(self._data.tobytes())


class Control:
    """One rank's node, and its post. `names` are those of the communicator's ranks, in their order."""

    def __init__(self, comm: MPI.Intracomm, ranks: Sequence[int], node: Node, failed: Iterable[int] = ()) -> None:
        self.comm, self.node = comm, node
        self.failed = set(failed)
        """What MPI has said, or others have found out."""
        self._ranks, self._group = ranks, comm.Get_group()
        self._comm_ranks = {rank: comm_rank for comm_rank, rank in enumerate(ranks)}
        self._peers = [rank for rank in ranks if rank != node.rank]
        self._receives = {rank: self._new_receive(rank) for rank in self._peers}
        self._unanswered = dict.fromkeys(self._peers, (0, 0.0))
        self._sends: list[PendingSend] = []
        self._failed_sends: list[PendingSend] = []
        self._next_tick = 0.0

    def poll(self) -> None:
        """Take what has come, answer it, and let time pass for the node. Never waits."""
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
        """These have failed: MPI has said so on another communicator."""
        if new := set(ranks) - self.failed:
            self.failed |= new
            self._send(self.node.report(new))

    def join(self, rank: int) -> None:
        """This rank, which is on the communicator, is to become a member."""
        self._send(self.node.propose_join(rank))

    def inquire(self) -> None:
        """This rank has been away: is it still a member?"""
        self._send(self.node.inquire())

    def _check_for_failures(self) -> None:
        failed = self.comm.Get_failed()
        if failed.size > len(self.failed & self._comm_ranks.keys()):
            self.comm.Ack_failed()
            self.report(self._ranks[comm_rank] for comm_rank in failed.Translate_ranks(None, self._group))
        failed.Free()

    def _new_receive(self, rank: int) -> PendingReceive:
        return PendingReceive(self.comm, self._comm_ranks[rank], TAG)

    def _receive(self, rank: int) -> None:
        try:
            while self._receives[rank].Test():
                payload = self._receives[rank].payload()
                self._receives[rank] = self._new_receive(rank)
                self._unanswered[rank] = 0, 0.0
                self._send(self.node.receive(rank, payload))
        except MPI.Exception:
            # It is dead, or taken for it: MPI will say so. A message that was half there is of no use.
            self._receives[rank] = self._new_receive(rank)

    def _send(self, outgoing: Outgoing) -> None:
        for rank, message in outgoing:
            if rank in self._comm_ranks and rank not in self.failed and self._may_send(rank):
                try:
                    self._sends.append(PendingSend(self.comm, pickle.dumps(message), self._comm_ranks[rank], TAG))
                except MPI.Exception:
                    continue  # it is dead

    def _may_send(self, rank: int) -> bool:
        count, next_at = self._unanswered[rank]
        now = time.monotonic()
        if count >= MAX_UNANSWERED and now < next_at:
            return False
        self._unanswered[rank] = count + 1, now + BACKOFF_S
        return True

    def _has_ended(self, send: PendingSend) -> bool:
        try:
            return send.Test()
        except MPI.Exception:
            self._failed_sends.append(send)  # MPI may still have it
            return True


Letter, Arrival = PendingSend, PendingReceive
