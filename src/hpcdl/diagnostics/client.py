"""Asking other ranks' watchdogs: many at once, from the calling thread, and within one deadline.

A host that is down costs one time-out, however many ranks and addresses it has.
"""

from __future__ import annotations

import errno
import selectors
import socket
import time
from collections import deque
from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from hpcdl.diagnostics.addresses import LOOPBACK
from hpcdl.diagnostics.server import Answer, Peer, decode, encode

CONNECT_S = ASK_S = 2.0
"""The time-outs of a connection and of an answer."""
DEADLINE_S = 5.0
"""For all questions of one call."""
KEPT_S = 60.0
"""For the answers on connections that stay open. Those are made only once, while all ranks of a node start."""
MOST_AT_ONCE = 128
"""Open sockets; the usual limit of a process is 1,024 descriptors."""
MOST_ANSWERED = 1 << 20

GONE, SILENT, UNKNOWN, NOT_ASKED = "gone", "silent", "unknown", "not asked"
"""Why there is no answer: a port that has answered before refuses; nothing comes; nobody was ever reached there; the
deadline came first. Only the first shows that a process has ended."""

type Host = tuple[str, ...]
type Task = Generator[tuple[socket.socket, int, float], None, Any]
"""A coroutine that yields a socket, the event that it waits for, and when it is to get a TimeoutError instead."""


def host_of(peer: Peer) -> Host:
    """Return what the ranks of one host have in common. Containers may share a name and differ in their addresses."""
    return peer.host, *peer.addresses


class Client:
    """Asks for one process, and remembers at which address each host has answered."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self._address: dict[Host, str] = {}
        self._reached: set[str] = set()

    def query(self, peer: Peer, question: str, /, *, wait_s: float | None = None, **fields: Any) -> Answer | str:
        """Return a rank's answer, or why there is none. `wait_s` is for a question that takes time to answer."""
        return self.query_all([peer], question, wait_s=wait_s, deadline_s=DEADLINE_S + (wait_s or 0), **fields)[0]

    def query_all(
        self,
        peers: Sequence[Peer],
        question: str,
        /,
        *,
        wait_s: float | None = None,
        deadline_s: float | None = None,
        **fields: Any,
    ) -> list[Answer | str]:
        """Return each rank's answer to the same question, or why there is none."""
        start_time = time.monotonic()
        deadline_s = deadline_s or DEADLINE_S
        message = encode({"ask": question, "host": self.host, **fields})
        usable = self._usable_addresses(peers, start_time + deadline_s / 2)
        answers: list[Answer | str] = [NOT_ASKED] * len(peers)

        def query_peer(index: int, peer: Peer) -> Task:
            answers[index] = SILENT if peer.token in self._reached else UNKNOWN
            with suppress(TimeoutError):
                answers[index] = yield from self._exchange(peer, usable[host_of(peer)], message, wait_s or ASK_S)

        _run((query_peer(index, peer) for index, peer in enumerate(peers)), start_time + deadline_s)
        return answers

    def connect_all(self, peers: Sequence[Peer], question: str) -> list[tuple[Peer, socket.socket]]:
        """Ask each rank a question whose connection stays open. Return the ranks that answer, with the connections."""
        message = encode({"ask": question, "host": self.host})
        usable = self._usable_addresses(peers, time.monotonic() + DEADLINE_S / 2)
        kept: list[tuple[Peer, socket.socket]] = []
        exchanges = (self._exchange(peer, usable[host_of(peer)], message, KEPT_S, kept) for peer in peers)
        _run(exchanges, time.monotonic() + KEPT_S)
        return kept

    def addresses_of(self, peer: Peer) -> list[str]:
        """Return the address at which a rank's host has answered, or else those to try."""
        host = host_of(peer)
        return [self._address[host]] if host in self._address else self._routes(host)

    def _usable_addresses(self, peers: Sequence[Peer], deadline: float) -> dict[Host, list[str]]:
        """Return each host's addresses, without those that time out. These probes send nothing."""
        by_host: dict[Host, list[Peer]] = {}
        for peer in peers:
            by_host.setdefault(host_of(peer), []).append(peer)
        usable = {host: self.addresses_of(ranks[0]) for host, ranks in by_host.items()}

        def probe(host: Host, address: str) -> Task:
            try:
                with _socket_for(address) as connection:
                    yield from _connect(connection, address, by_host[host][0].port)
            except TimeoutError:
                usable[host].remove(address)
            except OSError:  # costs no time, and may concern that one process alone
                pass

        doubtful = [host for host, ranks in by_host.items() if len(ranks) * len(usable[host]) > 1]
        _run([probe(host, address) for host in doubtful for address in usable[host]], deadline)
        return usable

    def _routes(self, host: Host) -> list[str]:
        """Return the addresses to try: loopback for this host, if its ranks listen there, and the others elsewhere."""
        preferred = [address for address in host[1:] if (address in LOOPBACK) == (host == self.host)]
        return preferred or [*host[1:]]

    def _exchange(
        self,
        peer: Peer,
        addresses: Iterable[str],
        message: bytes,
        wait_s: float,
        open_connections: list[tuple[Peer, socket.socket]] | None = None,
    ) -> Task:
        was_reached = peer.token in self._reached
        for address in addresses:
            try:
                with _socket_for(address) as connection:
                    yield from _connect(connection, address, peer.port)
                    try:
                        answer = yield from _send_and_receive(connection, peer.token.encode() + message, wait_s)
                    except TimeoutError:
                        return SILENT
                    if answer["from"] == peer.rank:
                        self._address[host_of(peer)] = address
                        self._reached.add(peer.token)
                        if open_connections is not None:
                            open_connections.append((peer, connection.dup()))
                        return answer
            except ConnectionRefusedError:  # not a reset: a busy server closes slow connections too
                if was_reached:
                    return GONE
            except OSError, ValueError, KeyError:
                continue
        return SILENT if was_reached else UNKNOWN


@contextmanager
def _socket_for(address: str) -> Generator[socket.socket]:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    socket.inet_pton(family, address)  # a name would be looked up, which blocks
    with socket.socket(family) as connection:
        connection.setblocking(False)
        yield connection


def _connect(connection: socket.socket, address: str, port: int) -> Task:
    status = connection.connect_ex((address, port))
    if status == errno.EINPROGRESS:
        yield connection, selectors.EVENT_WRITE, time.monotonic() + CONNECT_S
        status = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    if status == errno.EHOSTUNREACH:  # what Linux says when a neighbour has not answered for seconds
        raise TimeoutError
    if status:
        raise OSError(status, address)


def _send_and_receive(connection: socket.socket, message: bytes, wait_s: float) -> Task:
    unsent = memoryview(message)
    line = bytearray()
    while unsent:
        try:
            unsent = unsent[connection.send(unsent) :]
        except BlockingIOError:
            yield connection, selectors.EVENT_WRITE, time.monotonic() + ASK_S
    deadline = time.monotonic() + wait_s
    while not line.endswith(b"\n") and len(line) < MOST_ANSWERED:
        yield connection, selectors.EVENT_READ, deadline
        if not (chunk := connection.recv(1 << 16)):
            break
        line += chunk
    return decode(line)


def _run(tasks: Iterable[Task], deadline: float) -> None:
    """Run the tasks, MOST_AT_ONCE at a time. Those that have not ended by the deadline are dropped."""
    queue = deque(tasks)
    with selectors.PollSelector() as selector:

        def advance(task: Task, error: Exception | None = None) -> None:
            with suppress(StopIteration):
                connection, event, until = task.throw(error) if error else next(task)
                selector.register(connection, event, (task, until))

        waiting = selector.get_map()
        while (queue or waiting) and time.monotonic() < deadline:
            while queue and len(waiting) < MOST_AT_ONCE:
                advance(queue.popleft())
            if not waiting:
                break
            # The clock is read before the sockets: on a busy node, an answer that has arrived is never late.
            now = time.monotonic()
            first = min(deadline, *(key.data[1] for key in waiting.values()))
            ready = {key.fd for key, _ in selector.select(first - now)}
            for key in [key for key in waiting.values() if key.fd in ready or key.data[1] <= now]:
                selector.unregister(key.fd)
                advance(key.data[0], None if key.fd in ready else TimeoutError())
        for key in waiting.values():
            key.data[0].close()
