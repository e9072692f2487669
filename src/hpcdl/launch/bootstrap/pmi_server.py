"""The part of the PMI-1 wire protocol that MPICH needs: python pmi_server.py LISTENING_FD..., with the job on stdin.

It is a process because MPI_Init holds the GIL. A rank first sends the token and its number. When all have, the server
stops listening and answers READY. It ends when all have left, or one breaks the protocol or leaves without `finalize`.
"""

from __future__ import annotations

import hmac
import json
import resource
import selectors
import socket
import sys
import time
from collections.abc import Sequence
from contextlib import suppress

STARTED = b"cmd=hpcdl_started\n"
"""A rank sends this once all have passed MPI_Init. From then on it may leave, and the others are still served."""
READY = b"ready\n"
NAME_BYTES, KEY_BYTES, VALUE_BYTES = 256, 64, 1024
"""The limits of MPICH's own launcher, with the final NUL. MPICH splits longer values."""
LINE_BYTES, KEYS_PER_RANK = 2048, 256
MOST_STRANGERS, STRANGER_S = 16, 2.0
"""How many connections may be open without having sent the token, and for how long."""
SEND_S = 10.0


class JobEndedError(Exception):
    """The job cannot go on."""


def admit(
    listeners: Sequence[socket.socket], token: str, size: int, limit_s: float, parent: int
) -> list[socket.socket]:
    """Return the connections of all ranks, in order. Raise JobEndedError if one leaves, or does not come in time.

    `parent` is a descriptor that becomes readable when rank 0 ends, which it may before it has connected.
    """
    ranks: dict[int, socket.socket] = {}
    # Connections that have not sent the token, the oldest first, each with its deadline and its bytes so far.
    unverified: dict[socket.socket, tuple[float, bytes]] = {}
    selector = selectors.DefaultSelector()
    deadline = time.monotonic() + limit_s

    def drop(client: socket.socket) -> None:
        del unverified[client]
        selector.unregister(client)
        client.close()

    def read(client: socket.socket) -> None:
        """Read from an unverified client. Admit it once it has sent the token and a free rank; else drop it."""
        expiry, text = unverified[client]
        data = _receive(client)
        text += data
        if data and b"\n" not in text and len(text) < LINE_BYTES:
            unverified[client] = expiry, text
            return
        sent_token, _, rank_text = text.removesuffix(b"\n").partition(b" ")
        has_token = data and hmac.compare_digest(sent_token, token.encode())
        is_rank = has_token and rank_text.isdigit() and int(rank_text) < size
        if is_rank and int(rank_text) not in ranks:
            del unverified[client]
            ranks[int(rank_text)] = client
            selector.modify(client, selectors.EVENT_READ, int(rank_text))
        else:
            drop(client)

    for listener in listeners:
        listener.setblocking(False)
        selector.register(listener, selectors.EVENT_READ)
    selector.register(parent, selectors.EVENT_READ, 0)
    problem = ""
    while len(ranks) < size and not problem:
        ready = {key.fileobj: key.data for key, _ in selector.select(0.1)}
        if ended := [rank for rank in ready.values() if rank is not None]:  # a rank sends nothing before READY
            problem = f"rank {ended[0]} has ended"
        for client in [client for client in unverified if client in ready]:
            read(client)
        for listener in [listener for listener in listeners if listener in ready]:
            with suppress(OSError):
                client = listener.accept()[0]
                client.settimeout(SEND_S)
                selector.register(client, selectors.EVENT_READ)
                unverified[client] = time.monotonic() + STRANGER_S, b""
        for client, (expiry, _) in [*unverified.items()]:
            if len(unverified) > MOST_STRANGERS or time.monotonic() > expiry:
                drop(client)
        if time.monotonic() <= deadline:
            continue
        if missing := [str(rank) for rank in range(size) if rank not in ranks]:
            problem = f"these ranks have not connected to rank 0 within {limit_s:g} s: {', '.join(missing[:20])}"
    selector.close()
    for sock in (*listeners, *unverified):
        sock.close()
    for connection in ranks.values():
        with suppress(OSError):
            connection.sendall(f"{problem}\n".encode() if problem else READY)
    if problem:
        raise JobEndedError
    return [ranks[rank] for rank in range(size)]


class Job:
    """The state of the protocol: the key-value space, and the ranks in the barrier."""

    def __init__(self, name: str, size: int, mapping: str) -> None:
        self.size, self.waiting, self.finalized = size, set[int](), set[int]()
        self.started = set[int]()
        # Without the mapping, MPICH compares host names.
        self.values = {"PMI_process_mapping": mapping} if len(mapping) < VALUE_BYTES else {}
        self.constants = {
            "init": "response_to_init rc=0 pmi_version=1 pmi_subversion=1",
            "get_maxes": f"maxes rc=0 kvsname_max={NAME_BYTES} keylen_max={KEY_BYTES} vallen_max={VALUE_BYTES}",
            "get_appnum": "appnum rc=0 appnum=0",
            "get_my_kvsname": f"my_kvsname rc=0 kvsname={name}",
            "get_universe_size": f"universe_size rc=0 size={size}",
            **{f"{verb}_name": f"{verb}_result rc=-1 msg=unsupported" for verb in ("publish", "unpublish", "lookup")},
        }

    def replies(self, rank: int, line: str) -> dict[int, str]:
        """Return the replies to a rank's command, by rank. Raise JobEndedError for `abort` and what is not served."""
        fields = dict(word.partition("=")[::2] for word in line.split(" "))
        command, key, value = (fields.get(name, "") for name in ("cmd", "key", "value"))
        if command in self.constants:
            return {rank: self.constants[command]}
        if command == "get":
            result = f"rc=0 value={self.values[key]}" if key in self.values else "rc=-1 msg=key_not_found"
            return {rank: f"get_result {result}"}
        if command == "put":
            fits = 0 < len(key) < KEY_BYTES and 0 < len(value) < VALUE_BYTES
            if not fits or len(self.values) >= KEYS_PER_RANK * self.size:
                return {rank: "put_result rc=-1 msg=over_the_limit"}
            self.values[key] = value
            return {rank: "put_result rc=0"}
        if command == "barrier_in" and not self.finalized:
            self.waiting.add(rank)
            if len(self.waiting) < self.size:
                return {}
            self.waiting.clear()
            return dict.fromkeys(range(self.size), "barrier_out rc=0")
        if f"{line}\n" == STARTED.decode():
            self.started.add(rank)
            return {}
        if command == "finalize" and not self.waiting:
            self.finalized.add(rank)
            return {rank: "finalize_ack rc=0"}
        raise JobEndedError


def serve(connections: Sequence[socket.socket], job: Job) -> None:
    """Answer the ranks until all have left. Raise JobEndedError if one leaves during MPI's start."""
    unread = [b""] * len(connections)
    with selectors.DefaultSelector() as selector:
        for rank, connection in enumerate(connections):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            selector.register(connection, selectors.EVENT_READ, rank)
        while selector.get_map():
            for key, _ in selector.select():
                rank = key.data
                if not (data := _receive(connections[rank])):
                    if rank not in job.finalized and (rank not in job.started or job.waiting):
                        raise JobEndedError
                    job.finalized.add(rank)  # no barrier can complete now
                    selector.unregister(key.fileobj)
                *lines, unread[rank] = (unread[rank] + data).split(b"\n")
                if max(map(len, (*lines, unread[rank]))) >= LINE_BYTES:
                    raise JobEndedError
                for line in lines:
                    for peer, reply in job.replies(rank, line.decode("latin-1")).items():
                        connections[peer].sendall(f"cmd={reply}\n".encode("latin-1"))


def _receive(connection: socket.socket) -> bytes:
    """Return the bytes that a readable connection has; none if it is closed or broken."""
    with suppress(OSError):
        return connection.recv(LINE_BYTES)
    return b""


def main() -> None:
    """Serve one job."""
    with suppress(OSError, ValueError):  # a descriptor for each rank
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    listeners = [socket.socket(fileno=int(word)) for word in sys.argv[1:]]
    with suppress(JobEndedError, OSError, json.JSONDecodeError):  # the ranks notice, and report it
        job = json.loads(sys.stdin.readline())
        connections = admit(listeners, job["token"], job["size"], job["join_s"], sys.stdin.fileno())
        serve(connections, Job(job["name"], job["size"], job["mapping"]))


if __name__ == "__main__":
    main()
