"""torch's rendezvous store on the job's master address only. By itself it listens on all interfaces."""

from __future__ import annotations

import sys
from typing import Any

from hpcdl.comm.after_import import after_import
from hpcdl.diagnostics.addresses import LOOPBACK
from hpcdl.diagnostics.listeners import bind, listen
from hpcdl.launch.private import uses_agent_store, wrap_store_creation

SILENT_S = 3600
"""How long the kernel withholds a silent connection from torch's server, which would never close it."""

_addresses: dict[str, str] = {}
"""For each master host name that a program may pass to torch, the address that the ranks connect to."""


def listening_descriptor(address: str, port: int = 0) -> tuple[int, int]:
    """Return the `master_listen_fd` for a TCPStore, which will own it, and its port. Raise OSError if it is taken."""
    with bind(address, port, reuse=True) as bound:
        listen(bound, SILENT_S)
        port = bound.getsockname()[1]
        return bound.detach(), port


def confine(host: str, address: str | None, *, one_node: bool) -> None:
    """Have the stores that env:// and tcp:// start on this master host listen only at its address, if that is known."""
    patched = bool(_addresses)
    if one_node:  # programs often set MASTER_ADDR themselves
        _addresses.update({"localhost": LOOPBACK[0]} | {loopback: loopback for loopback in LOOPBACK})
    if address:
        _addresses.setdefault(host, address)
    if _addresses and not patched:
        after_import("torch", lambda: wrap_store_creation(_create_store))


def _create_store(original: Any, arguments: dict[str, Any]) -> Any:
    """Wrap torch's `_create_c10d_store`: on rank 0, listen only at the master host's address, if that is known."""
    rendezvous = sys.modules["torch.distributed.rendezvous"]
    host = arguments["hostname"]
    if arguments["rank"] != 0 or host not in _addresses or uses_agent_store():
        return original(**arguments)
    try:
        descriptor, port = listening_descriptor(_addresses[host], arguments["port"])
    except OSError, OverflowError:  # torch reuses this process's server on the port, or reports the error
        return original(**arguments)
    return rendezvous.TCPStore(
        host,
        port,
        arguments["world_size"],
        is_master=True,
        timeout=arguments["timeout"],
        multi_tenant=True,
        master_listen_fd=descriptor,
        use_libuv=arguments.get("use_libuv", True),
    )
