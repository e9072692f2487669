"""The launchers of a job's nodes meet at the rendezvous endpoint, as torchrun's agents do. The first one listens there.

The others run the first one's commands, so both sides prove that they know a secret: from HPCDL_LAUNCH_SECRET, or
else from a file in the user's home directory, which the nodes of a cluster share.
"""

from __future__ import annotations

import errno
import hmac
import json
import os
import secrets
import select
import socket
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

from hpcdl.diagnostics.addresses import addresses
from hpcdl.diagnostics.listeners import bind, listen
from hpcdl.diagnostics.server import decode, encode
from hpcdl.launch.options import Options, UsageError

SECRET, SECRET_FILE = "HPCDL_LAUNCH_SECRET", "~/.hpcdl-launch-secret"
GREETING_S, RETRY_S = 5.0, 0.2
STALE_SECRET_S = 70.0
"""How long a wrong secret is retried, since NFS clients cache a directory for up to a minute."""
MAX_GREETING_BYTES = 1 << 16
KEEPALIVE = {"TCP_KEEPIDLE": 30, "TCP_KEEPINTVL": 10, "TCP_KEEPCNT": 9}
"""A host that has not answered for two minutes is lost."""


class Node(NamedTuple):
    """A launcher's description of its node."""

    host: str
    ranks: int
    order: int | None
    """Its --node-rank, or else its place among the tasks of srun or mpiexec."""
    node_range: list[int]
    """The minimum and the maximum of its --nnodes."""
    problem: str | None


class Link:
    """A connection that carries one JSON object a line. Several threads may send."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection, self._lock, self._buffer = connection, threading.Lock(), b""

    def send(self, **message: Any) -> None:
        """Send a message; one to a launcher that has gone is dropped."""
        with self._lock, suppress(OSError):
            self.connection.sendall(encode(message))

    def receive(self, timeout_s: float | None = None) -> dict[str, Any]:
        """Return the next message; an empty one if the connection has ended, or none has come in time."""
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        with suppress(OSError, ValueError, RecursionError):
            while b"\n" not in self._buffer:
                self.connection.settimeout(deadline and max(1e-3, deadline - time.monotonic()))
                gives_up = deadline is not None and (
                    time.monotonic() > deadline or len(self._buffer) > MAX_GREETING_BYTES
                )
                if gives_up or not (data := self.connection.recv(1 << 16)):
                    return {}
                self._buffer += data
            self.connection.settimeout(None)
            line, _, self._buffer = self._buffer.partition(b"\n")
            return decode(line)
        return {}

    def keep_alive(self) -> None:
        """Have the kernel find out if the other host is lost."""
        self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name in filter(lambda name: hasattr(socket, name), KEEPALIVE):
            self.connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), KEEPALIVE[name])


class Member(NamedTuple):
    """Another node, as the first launcher knows it."""

    node: Node
    address: str
    link: Link


class Rendezvous:
    """Connects one launcher to the others. Each method raises UsageError if the job cannot start."""

    def __init__(self, options: Options, node: Node) -> None:
        self._options, self._node = options, node
        self._host = options.master_addr or os.environ.get("MASTER_ADDR", "")
        port = options.master_port
        if port is None:
            port = os.environ.get("MASTER_PORT", options.default_port)
        if not self._host or not port.isdecimal() or not 0 < int(port) < 65536:
            raise UsageError(
                "launchers on several nodes need the first node's address and a port other than 0: pass "
                "--rdzv-endpoint HOST:PORT, or --master-addr and --master-port"
            )
        self._port, self._endpoint = int(port), f"{self._host}:{port}"
        self._deadline = time.monotonic() + options.join_s

    def listeners(self) -> list[socket.socket]:
        """Return listening sockets if this is the first launcher (node 0, or else the endpoint's host), or none."""
        node_rank = self._options.node_rank
        bound = list[socket.socket]()
        port_in_use = False
        if node_rank:
            return []

        def listen_at(candidates: list[str]) -> None:
            nonlocal port_in_use
            for address in candidates:
                try:
                    bound.append(bind(address, self._port, reuse=True))
                    listen(bound[-1], GREETING_S)
                except OSError as error:
                    port_in_use |= error.errno == errno.EADDRINUSE

        resolved: list[str] = []
        with suppress(OSError, UnicodeError):
            resolved = [*{str(info[4][0]) for info in socket.getaddrinfo(self._host, None, type=socket.SOCK_STREAM)}]
        listen_at(resolved)
        # Many hosts resolve their own name to a loopback address, and a container may know itself by no such name.
        is_loopback = all(listener.getsockname()[0].startswith(("127.", "::1")) for listener in bound)
        if is_loopback and (bound or node_rank == 0) and not port_in_use:
            listen_at([address for address in addresses() if address not in resolved])
        if port_in_use or (node_rank == 0 and not bound):
            reason = "no such address"
            if port_in_use:
                reason = "the port is in use: choose another, and start one launcher a node"
            raise UsageError(f"{self._node.host} cannot listen at {self._endpoint}: {reason}")
        return bound

    def gather(self, listeners: list[socket.socket], node_range: range) -> list[Member]:
        """Wait until enough nodes have joined, and return the others in order. Close the listeners."""
        members: list[Member] = []
        deadline = self._deadline
        key = self._key()
        with ExitStack() as stack:
            for sock in listeners:
                stack.enter_context(sock)
            while len(members) + 1 < node_range[-1] and (remaining_s := deadline - time.monotonic()) > 0:
                for listener in select.select(listeners, [], [], min(remaining_s, 3600))[0][:1]:
                    if member := self._admit(listener, key):
                        members.append(member)
                        if len(members) + 1 == node_range[0]:
                            deadline = time.monotonic() + self._options.last_call_s
        members.sort(key=lambda peer: (peer.node.order is None, peer.node.order))
        if problem := self._job_problem(members, node_range):
            for member in members:
                member.link.send(refused=problem)
            raise UsageError(problem)
        return members

    def _admit(self, listener: socket.socket, key: bytes) -> Member | None:
        """Accept a connection and authenticate both sides by challenge and response. Return None if that fails."""
        with ExitStack() as stack, suppress(OSError, TypeError):
            connection, (address, *_) = listener.accept()
            link = Link(stack.enter_context(connection))
            challenge = secrets.token_hex(16)
            if peer_challenge := link.receive(GREETING_S).get("challenge"):
                link.send(challenge=challenge, proof=_proof(key, "first", peer_challenge))
                answer = link.receive(GREETING_S)
                if hmac.compare_digest(answer.get("proof", ""), _proof(key, "other", challenge)):
                    link.keep_alive()
                    member = Member(Node(*answer["node"]), address, link)
                    stack.pop_all()
                    return member
        return None

    def _job_problem(self, members: list[Member], node_range: range) -> str | None:
        """Return why these nodes cannot form the job, or None."""
        nodes = [self._node, *(member.node for member in members)]
        for node in nodes:
            if node.problem:
                return node.problem
            if node.node_range != self._node.node_range:
                first_range, other_range = (
                    ":".join(map(str, dict.fromkeys(bounds))) for bounds in (self._node.node_range, node.node_range)
                )
                return (
                    f"--nnodes is {first_range} on {self._node.host} and {other_range} on {node.host}: "
                    "pass the same on all"
                )
        if len(nodes) < node_range[0]:
            return (
                f"only {len(nodes)} of {node_range[0]} nodes have come to {self._endpoint} within "
                f"{self._options.join_s:g} s ({', '.join(node.host for node in nodes[:20])}): "
                "start the same command on each"
            )
        local_addresses = {member.link.connection.getsockname()[0] for member in members}
        if len(local_addresses | {member.address for member in members}) < len(local_addresses) + len(members):
            return "two launchers run on one host: start one a node, and give it all ranks by --nproc-per-node"
        orders = [node.order for node in nodes]
        if self._options.node_rank is not None and orders != [*range(len(nodes))]:
            return f"--node-rank must be 0 to {len(nodes) - 1}, once each, got {', '.join(map(str, orders))}"
        return None

    def join(self) -> Link:
        """Connect to the first launcher and authenticate, retrying until it listens or the time runs out."""
        reason, deadline = "nothing answers there", self._deadline
        while time.monotonic() < deadline:
            with ExitStack() as stack, suppress(OSError, TypeError, UnicodeError):
                link = Link(stack.enter_context(socket.create_connection((self._host, self._port), GREETING_S)))
                link.send(challenge=(challenge := secrets.token_hex(16)))
                # The first launcher greets one at a time.
                if answer := link.receive(max(GREETING_S, deadline - time.monotonic())):
                    key = self._key()
                    if hmac.compare_digest(answer.get("proof", ""), _proof(key, "first", challenge)):
                        link.send(proof=_proof(key, "other", answer.get("challenge")), node=self._node)
                        link.keep_alive()
                        stack.pop_all()
                        return link
                    deadline = min(deadline, time.monotonic() + (0 if os.environ.get(SECRET) else STALE_SECRET_S))
                    reason = (
                        f"the launcher there has another --rdzv-id or another secret. Unless the nodes share "
                        f"{SECRET_FILE}, set {SECRET} to the same random text on all"
                    )
            time.sleep(RETRY_S)
        raise UsageError(f"{self._node.host} cannot join the job at {self._endpoint}: {reason}")

    def _key(self) -> bytes:
        """Return the HMAC key: the user's secret and the job's --rdzv-id."""
        return os.fsencode(f"{os.environ.get(SECRET) or _stored_secret()} {self._options.run_id}")


def _proof(key: bytes, side: str, challenge: object) -> str:
    return hmac.new(key, json.dumps([side, challenge]).encode(), "sha256").hexdigest()


def _stored_secret() -> str:
    """Return the secret in the user's home directory. The first use creates that private file atomically."""
    path = Path(os.path.expanduser(SECRET_FILE))
    try:
        if not path.exists():
            temporary = path.with_name(f"{path.name}.{secrets.token_hex(8)}")
            with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
                file.write(secrets.token_hex(32))
            with suppress(FileExistsError):  # another job was first
                os.link(temporary, path)
            temporary.unlink()
        if path.stat().st_mode & 0o077 or not (secret := path.read_text(errors="replace").strip()):
            raise UsageError(f"{path} is empty or open to other users: remove it, or set {SECRET}")
    except OSError as error:
        raise UsageError(
            f"{path} cannot be used: {error.strerror}; set {SECRET} to the same random text on all nodes"
        ) from None
    return secret
