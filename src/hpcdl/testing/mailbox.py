"""Messages between rank 0 and the other ranks over MPI, for nodes that cannot reach each other by TCP."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from threading import get_ident
from typing import Any

from mpi4py import MPI


class Mailbox:
    """Sends and receives in order, and never waits. Its caller keeps threads from using it at the same time."""

    def __init__(self, comm: MPI.Intracomm) -> None:
        """Nothing else may use the communicator."""
        self.comm, self.peers = comm, [0] if comm.rank else range(1, comm.size)
        self.only_thread = None if MPI.Query_thread() == MPI.THREAD_MULTIPLE else get_ident()
        self.unsent: deque[object] = deque()
        self.sends: list[MPI.Request] = []
        self.receives: deque[tuple[int, MPI.Request]] = deque()

    def send(self, message: object) -> None:
        """Send to rank 0, or from there to all others. A thread that may not call MPI leaves that to the next call."""
        self.unsent.append(message)
        if self.only_thread in (None, get_ident()):
            self._advance_sends()

    def receive(self) -> Iterator[tuple[int, Any]]:
        """Yield the sender and the content of each message that has arrived."""
        if self.only_thread not in (None, get_ident()):
            return
        self._advance_sends()
        status = MPI.Status()
        while (message := self.comm.improbe(status=status)) is not None:
            self.receives.append((status.source, message.irecv()))
        while self.receives and (result := self.receives[0][1].test())[0]:
            yield self.receives.popleft()[0], result[1]

    def _advance_sends(self) -> None:
        while self.unsent:
            message = self.unsent.popleft()
            self.sends += [self.comm.isend(message, peer) for peer in self.peers]
        self.sends = [request for request in self.sends if not request.Test()]
