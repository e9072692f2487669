"""Idle connections between watchdogs, by whose closing a rank learns at once that another process has ended.

They are for ranks that no MPI launcher has started, where the survivors go on. A survivor must not send to a dead rank:
over libfabric's TCP, that MPI call never returns.
"""

from __future__ import annotations

import selectors
import socket
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress

from hpcdl.diagnostics.client import GONE, Client
from hpcdl.diagnostics.server import Peer

KEEPALIVE_S = 60
"""Firewalls and address translators forget a connection that is idle for a few minutes."""


class Lifelines:
    """The connections of one process: those that it watches, and those that it keeps open for other ranks."""

    def __init__(self, client: Client, on_end: Callable[[list[Peer]], object]) -> None:
        """`on_end` is called on another thread, with the peers whose processes have ended."""
        self._client, self._on_end = client, on_end
        self._connections: list[socket.socket] = []

    def connect(self, peers: Sequence[Peer]) -> None:
        """Watch these peers from now on, except those that cannot be reached."""
        selector = selectors.PollSelector()
        self._register(selector, peers)
        threading.Thread(target=self._watch, args=(selector,), name="hpcdl lifelines", daemon=True).start()

    def keep(self, connection: socket.socket) -> None:
        """Keep a connection open until this process ends."""
        self._connections.append(connection)

    def close_in_child(self) -> None:
        """Close a forked child's copies, which would hide the parent's death."""
        while self._connections:
            self._connections.pop().close()

    def _register(self, selector: selectors.BaseSelector, peers: Sequence[Peer]) -> list[Peer]:
        """Connect to these peers, and return those that have not answered."""
        unreachable = list(peers)
        for peer, connection in self._client.connect_all(peers, "lifeline"):
            unreachable.remove(peer)
            with suppress(AttributeError, OSError):
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
            self.keep(connection)
            selector.register(connection, selectors.EVENT_READ, peer)
        return unreachable

    def _watch(self, selector: selectors.BaseSelector) -> None:
        while selector.get_map():
            peers = []
            for key, _ in selector.select():  # nothing is ever sent, so a readable connection is closed
                selector.unregister(key.fileobj)
                peers.append(key.data)
            # The network can break a connection too, so only a port that refuses a new one is proof.
            unreachable = self._register(selector, peers)
            answers = self._client.query_all(unreachable, "time")
            if ended := [peer for peer, answer in zip(unreachable, answers, strict=True) if answer == GONE]:
                self._on_end(ended)
