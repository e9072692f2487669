"""GLOO_SOCKET_IFNAME chooses the network interface of an MPI that is started from torch's store."""

from __future__ import annotations

import os
import socket
from pathlib import Path

GLOO = "GLOO_SOCKET_IFNAME"
LISTS = "UCX_NET_DEVICES", "OMPI_MCA_btl_tcp_if_include"
SINGLES = "FI_TCP_IFACE", "FI_SOCKETS_IFACE", "MPIR_CVAR_NEMESIS_TCP_NETWORK_IFACE"
"""MPI's own variables, which take several interfaces or one."""


def mpi_variables() -> dict[str, str]:
    """Return the variables that keep MPI to gloo's interfaces; none if the user has set one of MPI's own."""
    names = os.environ.get(GLOO)
    if not names or any(map(os.environ.get, (*LISTS, *SINGLES, "OMPI_MCA_btl_tcp_if_exclude"))):
        return {}
    return dict.fromkeys(LISTS, names) | dict.fromkeys(SINGLES, names.partition(",")[0])


def is_hidden_from_ucx() -> bool:
    """Return whether UCX would not find an interface that MPI is to use. It lists those of sysfs, except bridges."""
    folders = [Path("/sys/class/net", name) for name in os.environ[GLOO].split(",")] if mpi_variables() else []
    return any(not each.exists() or (each / "bridge").exists() for each in folders)


def adopt() -> str:
    """Make gloo's interfaces the default of hpcdl's own sockets. Return what is wrong with them, if anything."""
    from hpcdl import settings

    if names := os.environ.get(GLOO):
        known = [name for _, name in socket.if_nameindex()]
        if not {*names.split(",")} <= {*known}:
            return f"{GLOO}={names} must name network interfaces of {socket.gethostname()}: {', '.join(known)}"
        settings.INTERFACE = settings.INTERFACE or names
    return ""
