"""TCP servers for those who know a token: the watchdog's, which speaks JSON, and the one for a job's lines of words."""

from __future__ import annotations

import json
import os
import secrets
import selectors
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from hpcdl.diagnostics.listeners import bind_all, listen, port_of

type Answer = dict[str, Any]

READ_S = 2.0
"""A connection that is silent for this long is closed."""
MOST_BYTES = 64 << 20
"""The longest question, such as 5,000 lines of a trace."""
MOST_STRANGERS = 16
"""Open connections that have not sent the token yet. One more closes the oldest."""
PAUSE_S = 0.005
"""After every MOST_STRANGERS rejected connections, so that a flood does not take the GIL from the program."""


class Peer(NamedTuple):
    """How to reach a process."""

    rank: int
    """In COMM_WORLD."""
    host: str
    serial: int
    """The number of the communicator, as this process counts them."""
    port: int
    token: str
    addresses: Sequence[str]


def encode(message: Answer) -> bytes:
    """Return a message as one line of JSON."""
    return json.dumps(message, separators=(",", ":")).encode() + b"\n"


def decode(line: bytes | bytearray) -> Answer:
    """Return the message in a line; raise ValueError if it holds none."""
    message = json.loads(line)
    if not isinstance(message, dict):
        raise ValueError("expected a JSON object")
    return message


class _TokenServer:
    """Handles each connection that begins with its token, on a thread. Without a free port, `port` is 0."""

    def __init__(self, token: str, addresses: Sequence[str], reserved: Sequence[str] = ()) -> None:
        """Listen on these addresses, with one port.

        On the `reserved` addresses that port refuses connections until `open_reserved`, and no other socket gets it.
        """
        self.token, self._pid = token, os.getpid()
        bound = bind_all([*addresses, *reserved])
        self.port = port_of(bound)
        self._reserved = [bound.pop(address) for address in [*bound] if address not in addresses]
        self.addresses = [*bound]
        self._sockets: list[socket.socket] = []
        self._starting = threading.Lock()
        self._start([*bound.values()])

    def open_reserved(self) -> None:
        """Listen on the reserved addresses too."""
        reserved, self._reserved = self._reserved, []
        self._start(reserved)

    def _start(self, listeners: Sequence[socket.socket]) -> None:
        for listener in listeners:
            listener.setblocking(False)
            listen(listener, READ_S)
        self._sockets += listeners
        if listeners:
            threading.Thread(target=self._serve, args=(listeners,), name="hpcdl watch", daemon=True).start()

    def close(self) -> None:
        """Refuse connections from now on. In a forked child this leaves the parent's port open."""
        sockets, self._sockets, self._reserved = self._sockets + self._reserved, [], []
        if os.getpid() == self._pid:
            with self._starting:  # wait for a thread that is being started
                pass
        for each in sockets:
            with suppress(OSError):
                if os.getpid() == self._pid:
                    each.shutdown(socket.SHUT_RDWR)  # poll() does not return for a close alone
            each.close()

    def try_thread(self, function: Callable[..., object], *arguments: object) -> bool:
        """Call a function on a new thread, and return whether one was started.

        None is after `close`.
        """
        with self._starting, suppress(RuntimeError):  # Python starts no thread while it is finalised
            if self._sockets:
                threading.Thread(target=function, args=arguments, daemon=True).start()
                return True
        return False

    def _serve(self, listeners: Sequence[socket.socket]) -> None:
        with selectors.PollSelector() as selector:
            unauthenticated = _UnauthenticatedConnections(selector, self.token.encode(), self._start_handler)
            with suppress(ValueError):  # closed already
                for listener in listeners:
                    selector.register(listener, selectors.EVENT_READ, listener)
            while self._sockets:
                ready = [key.data for key, _ in selector.select(unauthenticated.seconds_left())]
                for each in ready:
                    if each not in listeners:
                        unauthenticated.read(each)
                unauthenticated.close_expired()
                for each in ready:
                    if each in listeners:
                        unauthenticated.accept(each)
            unauthenticated.close_all()

    def _start_handler(self, connection: socket.socket) -> None:
        if not self.try_thread(self._handle, connection):  # a thread each, since some questions take seconds
            self._handle(connection)

    def _handle(self, connection: socket.socket) -> None:
        raise NotImplementedError


class Server(_TokenServer):
    """The watchdog's server: one JSON question and one JSON answer on each connection."""

    def __init__(
        self,
        answer: Callable[[Answer], Answer],
        addresses: Sequence[str],
        keep: Callable[[socket.socket], object] = socket.socket.close,
        reserved: Sequence[str] = (),
    ) -> None:
        """Listen with a new token. `keep` takes over each connection that asks to be a lifeline."""
        self._answer, self._keep = answer, keep
        super().__init__(secrets.token_hex(8), addresses, reserved)

    def _handle(self, connection: socket.socket) -> None:
        with connection, suppress(Exception):  # whatever comes over a socket
            connection.settimeout(READ_S)
            with connection.makefile("rb") as file:
                question = decode(file.readline(MOST_BYTES))
            if question["ask"] == "lifeline":
                self._keep(connection.dup())
            connection.sendall(encode(self._answer(question)))


class LineServer(_TokenServer):
    """The server of hpcdl start and of each reporter: one line of words and one answer on each connection."""

    def __init__(self, token: str, addresses: Sequence[str], answer: Callable[[list[str], str], str]) -> None:
        """Listen. `answer` gets the words after the token and the sender's address, and may raise ValueError."""
        self._answer = answer
        super().__init__(token, addresses)

    def _handle(self, connection: socket.socket) -> None:
        with connection, suppress(OSError, ValueError):
            connection.settimeout(READ_S)
            with connection.makefile("rb") as file:
                line = file.readline(512).decode("ascii")
            if line.endswith("\n"):
                connection.sendall(self._answer(line.split(), connection.getpeername()[0]).encode())


class _UnauthenticatedConnections:
    """The connections that have not sent the token. They get no thread, and no more than its length is read."""

    def __init__(self, selector: selectors.BaseSelector, token: bytes, admit: Callable[[socket.socket], None]) -> None:
        self._selector, self._token, self._admit = selector, token, admit
        self._waiting: dict[socket.socket, tuple[float, bytearray]] = {}  # the deadline and the bytes; oldest first
        self._rejected = 0

    def seconds_left(self) -> float | None:
        return next((deadline - time.monotonic() for deadline, _ in self._waiting.values()), None)

    def accept(self, listener: socket.socket) -> None:
        try:
            connection, _ = listener.accept()
        except OSError:  # this process ends, or has no descriptor left for now
            time.sleep(0.01)
            return
        connection.setblocking(False)
        self._selector.register(connection, selectors.EVENT_READ, connection)
        self._waiting[connection] = time.monotonic() + READ_S, bytearray()
        self.read(connection)
        if len(self._waiting) > MOST_STRANGERS:
            self._reject(next(iter(self._waiting)))

    def read(self, connection: socket.socket) -> None:
        received = self._waiting[connection][1]
        try:
            more = connection.recv(len(self._token) - len(received))
        except BlockingIOError:
            return
        except OSError:
            more = b""
        received += more
        if secrets.compare_digest(received, self._token):
            self._admit(self._remove(connection))
        elif not more or len(received) == len(self._token):
            self._reject(connection)

    def close_expired(self) -> None:
        for connection in [each for each, (deadline, _) in self._waiting.items() if deadline <= time.monotonic()]:
            self.read(connection)  # on a busy node, a token that has arrived is never late
            if connection in self._waiting:
                self._reject(connection)

    def close_all(self) -> None:
        for connection in self._waiting:
            connection.close()

    def _remove(self, connection: socket.socket) -> socket.socket:
        self._selector.unregister(connection)
        del self._waiting[connection]
        return connection

    def _reject(self, connection: socket.socket) -> None:
        self._remove(connection).close()
        self._rejected += 1
        if self._rejected % MOST_STRANGERS == 0:
            time.sleep(PAUSE_S)
