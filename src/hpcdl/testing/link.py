"""TCP connections from all ranks to rank 0. Unlike MPI's messages they work after a failure, and after MPI_Finalize.

If a rank cannot connect, as behind a firewall, all ranks use MPI after all.
"""

from __future__ import annotations

import secrets
import select
import socket
import threading
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from multiprocessing.connection import Connection
from typing import Any, TypeVar

from mpi4py import MPI

from hpcdl.diagnostics.addresses import addresses
from hpcdl.diagnostics.listeners import bind_all, listen, port_of
from hpcdl.errors import VariableError
from hpcdl.testing import world
from hpcdl.testing.mailbox import Mailbox

CONNECT_S = 5
ANSWER_S = 20  # for rank 0 to answer a connection, on a busy machine too
PROGRESS_MS = 2  # between a waiting rank's calls of MPI
Answer = TypeVar("Answer")


class Link:
    """Carries the ranks' events to rank 0, and its decisions back."""

    def __init__(self, comm: MPI.Intracomm, *, is_one_node: bool) -> None:
        """Connect the ranks of a communicator that nothing else uses (collective)."""
        self.comm, self.rank, self.size = comm, comm.rank, comm.size
        self.lock = threading.RLock()
        self.events: list[list[str]] = [[] for _ in range(self.size)]
        """On rank 0, what each rank has sent since `take_events`."""
        self.news: set[str] = set()
        """What rank 0 has announced since the last meeting."""
        self.states: dict[int, Any] = {}
        """By rank, what each has published since the last meeting."""
        self.meetings = 0
        self.gone: int | None = None
        """A rank whose connection has closed."""
        self._arrived: dict[int, Any] = {}
        self._peers: dict[int, tuple[int, Connection[Any, Any]]] = {}
        self._mailbox: Mailbox | None = None
        local: list[str] = []
        with suppress(OSError, VariableError):  # this node may lack the interface that HPCDL_INTERFACE names
            local = ["127.0.0.1"] if is_one_node else addresses()
        with ExitStack() as stack:
            servers = bind_all([] if self.rank else local)
            for server in servers.values():
                listen(stack.enter_context(server), CONNECT_S)
            hosts, port, secret = comm.bcast(([*servers], port_of(servers), secrets.token_bytes(32)))
            if self.rank:  # an address that this node has too, such as docker's, leads to rank 0 only if that is here
                self._connect(sorted(hosts, key=local.__contains__), port, secret)
            all_have_tried = comm.Ibarrier()
            while not all_have_tried.Test():
                self._accept({server.fileno(): server for server in servers.values()}, secret)
        if not all(comm.allgather(len(self._peers) == (1 if self.rank else self.size - 1))):
            self.close()
            self._mailbox = Mailbox(comm)
            world.postpone_finalize()

    def _connect(self, hosts: list[str], port: int, secret: bytes) -> None:
        for host in hosts:
            with suppress(OSError), socket.create_connection((host, port), CONNECT_S) as line:
                line.sendall(secret[:16] + self.rank.to_bytes(4, "big"))
                line.settimeout(ANSWER_S)
                if secrets.compare_digest(line.recv(16), secret[16:]):
                    self._add(0, line)
                    return

    def _accept(self, servers: dict[int, socket.socket], secret: bytes) -> None:
        for fd in self._wait(servers):
            with suppress(OSError), servers[fd].accept()[0] as line:
                line.settimeout(CONNECT_S)
                if secrets.compare_digest((greeting := line.recv(20))[:16], secret[:16]):
                    line.sendall(secret[16:])
                    self._add(int.from_bytes(greeting[16:], "big"), line)

    def _add(self, rank: int, line: socket.socket) -> None:
        line.setblocking(True)
        line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        fd = line.detach()
        self._peers[fd] = rank, Connection(fd)

    def _wait(self, fds: Iterable[int]) -> list[int]:
        """Wait briefly for input. Other ranks may depend on this one's MPI to make progress meanwhile."""
        if not (ready := _readable(fds, PROGRESS_MS)) and not MPI.Is_finalized():
            with suppress(MPI.Exception):
                self.comm.Iprobe()
        return ready

    def _send(self, kind: str, value: object) -> None:
        """Send to rank 0, or from there to all others."""
        with self.lock:
            if self._mailbox:
                self._mailbox.send((kind, value))
            for _, connection in self._peers.values():
                with suppress(OSError):  # `receive` notices that it has closed
                    connection.send((kind, value))

    def send(self, event: str) -> None:
        """Add to this rank's list in rank 0's `events`."""
        if self.rank:
            self._send("event", event)
        else:
            self.events[0].append(event)

    def announce(self, word: str) -> None:
        """On rank 0, add a word to the `news` of all ranks."""
        if word not in self.news:
            self.news.add(word)
            self._send("news", word)

    def publish(self, meeting: int, rank: int, state: object) -> None:
        """Set a rank's entry in the `states` of all ranks, unless that meeting is over."""
        with self.lock:
            if meeting == self.meetings and self.states.get(rank) != state:
                self.states[rank] = state
                if rank == self.rank or not self.rank:
                    self._send("state", (meeting, rank, state))

    def receive(self) -> None:
        """Read all that has arrived. Any thread may call it."""
        with self.lock:
            for rank, message in self._mailbox.receive() if self._mailbox else ():
                self._deliver(rank, *message)
            while ready := _readable(self._peers, 0):
                for fd in ready:
                    rank, connection = self._peers[fd]
                    try:
                        kind, value = connection.recv()
                    except EOFError, OSError:
                        self.gone = self._peers.pop(fd)[0]
                        continue
                    self._deliver(rank, kind, value)

    def _deliver(self, rank: int, kind: str, value: Any) -> None:
        if kind == "event":
            self.events[rank].append(value)
        elif kind == "news":
            self.news.add(value)
        elif kind == "state":
            self.publish(*value)
        elif kind == "closed":
            self.gone = rank
        else:
            self._arrived[rank] = value

    def take_events(self) -> list[list[str]]:
        """Return `events`, and begin them anew."""
        with self.lock:
            events, self.events = self.events, [[] for _ in range(self.size)]
        return events

    def decide_on_root(self, value: object, decide: Callable[[list[Any]], Answer]) -> Answer:
        """Return on all ranks what `decide` returns on rank 0 for the values of all ranks (collective)."""
        if self.rank:
            self._send("meeting", value)
        while not self.have_others_arrived():
            pass
        values = [self._arrived.pop(rank) for rank in sorted(self._arrived)]
        answer: Answer = values[0] if self.rank else decide([value, *values])
        self.news.clear()
        with self.lock:
            self.meetings += 1
            self.states.clear()
        if not self.rank:
            self._send("meeting", answer)
        while self._mailbox and self._mailbox.sends:  # a long answer moves only while this rank calls MPI
            self.receive()
        return answer

    def have_others_arrived(self) -> bool:
        """Return whether the other ranks are at the next meeting, or rank 0 has answered. It may wait briefly."""
        count = 1 if self.rank else self.size - 1
        if len(self._arrived) < count and (self._wait([*self._peers]) or self._mailbox):
            self.receive()
        return len(self._arrived) == count

    def close(self) -> None:
        """Close the connections, which the other ranks take for this one's end."""
        with self.lock:
            if self._mailbox:
                self._mailbox.send(("closed", None))
            while self._peers:
                self._peers.popitem()[1][1].close()


def _readable(fds: Iterable[int], timeout_ms: int, poll: Callable[[], Any] = select.poll) -> list[int]:
    poller = poll()
    for fd in fds:
        poller.register(fd, select.POLLIN)
    return [fd for fd, _ in poller.poll(timeout_ms)]
