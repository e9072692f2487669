"""Bringing each rank's trace to rank 0, which writes the file."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from hpcdl.diagnostics.client import GONE, UNKNOWN, Client
from hpcdl.diagnostics.server import Peer
from hpcdl.diagnostics.trace import Tracer

SENDS_PER_S = 256
"""What rank 0 is to receive at most: in a larger job each rank sends less often than once a second."""


class Relay:
    """One process's tracer, if there is a trace, and its connection to rank 0."""

    def __init__(self, client: Client, peers: Callable[[], Iterable[Peer]], tracer: Tracer | None, ranks: int) -> None:
        self.tracer, self._client, self._peers = tracer, client, peers
        self._interval_s = ranks // SENDS_PER_S
        self._next_send_time = 0.0
        self._lock = threading.Lock()

    def tick(self) -> None:
        """Send what has ended, if it is this rank's turn."""
        if self.tracer and (now := time.monotonic()) >= self._next_send_time:
            # The first interval depends on the rank, which spreads the connections.
            self._next_send_time = now + (
                self._interval_s if self._next_send_time else self.tracer.rank % (self._interval_s or 1)
            )
            self.flush()

    def flush(self, *, last: bool = False) -> None:
        """Bring the operations that have ended to the file; with `last` the others too."""
        with self._lock:
            if (tracer := self.tracer) is None:
                return
            if tracer.rank == 0:
                tracer.send(tracer.write, last=last)
            elif writer := next((peer for peer in self._peers() if peer.rank == 0), None):  # else not met yet
                tracer.align(partial(self._client.query, writer, "time"))
                tracer.send(partial(self._send, writer), last=last)

    def _send(self, writer: Peer, lines: Sequence[str], rank: int, last: bool, first: int) -> object:
        if not (lines or last):
            return None
        return self._client.query(writer, "trace", lines=lines, rank=rank, last=last, first=first)

    def finish(self) -> None:
        """Send the rest. Rank 0 waits for that of all ranks that it can reach."""
        self.flush(last=True)
        if (tracer := self.tracer) is None or tracer.rank != 0:
            return
        peers = {peer.rank: peer for peer in self._peers()}
        ask_at = time.monotonic() + 1
        while waiting := [peer for rank, peer in peers.items() if rank not in tracer.ended]:
            time.sleep(0.01)
            if time.monotonic() > ask_at:
                answers = zip(waiting, self._client.query_all(waiting, "time"), strict=True)
                tracer.ended.update(peer.rank for peer, answer in answers if answer in (GONE, UNKNOWN))
                ask_at = time.monotonic() + max(1, self._interval_s)
