"""TCP sockets that listen on given addresses, never on all interfaces."""

from __future__ import annotations

import errno
import socket
from collections.abc import Sequence
from contextlib import suppress

BACKLOG = 4096
MOST_PORTS = 20
"""How many ports are tried to find one that is free on all addresses."""


def bind(address: str, port: int = 0, *, reuse: bool = False) -> socket.socket:
    """Return a socket that is bound to an IP address. Until `listen` it refuses connections."""
    bound = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    try:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuse)
        bound.bind((address, port))
    except BaseException:
        bound.close()
        raise
    return bound


def bind_all(addresses: Sequence[str]) -> dict[str, socket.socket]:
    """Return a socket for each address that can be bound, all with the same port."""
    for _ in range(MOST_PORTS):
        bound: dict[str, socket.socket] = {}
        for address in dict.fromkeys(addresses):
            try:
                bound[address] = bind(address, port_of(bound))
            except OSError as error:
                if error.errno == errno.EADDRINUSE:
                    break
        else:
            return bound
        for each in bound.values():
            each.close()
    return {}


def port_of(bound: dict[str, socket.socket]) -> int:
    """Return the common port of `bind_all`'s sockets; 0 if there are none."""
    return next((int(each.getsockname()[1]) for each in bound.values()), 0)


def listen(bound: socket.socket, silent_s: float) -> None:
    """Listen for clients that speak first. Linux holds a silent connection back for `silent_s`."""
    with suppress(AttributeError, OSError):
        bound.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, int(silent_s))
    bound.listen(BACKLOG)
