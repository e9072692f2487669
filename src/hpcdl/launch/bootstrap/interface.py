"""GLOO_SOCKET_IFNAME chooses the network interface of an MPI that is started from torch's store."""

from __future__ import annotations

import os
import socket
from pathlib import Path

GLOO = "GLOO_SOCKET_IFNAME"
LISTS = "UCX_NET_DEVICES", "OMPI_MCA_btl_tcp_if_include"
SINGLES = "FI_TCP_IFACE", "FI_SOCKETS_IFACE", "MPIR_CVAR_NEMESIS_TCP_NETWORK_IFACE"
"""MPI's own variables, which take several interfaces or one."""
SYSFS = Path("/sys/class")


def mpi_variables() -> dict[str, str]:
    """Return the variables that restrict MPI to gloo's interfaces; none if the user has set one of MPI's own."""
    names = os.environ.get(GLOO)
    if not names or any(map(os.environ.get, (*LISTS, *SINGLES, "OMPI_MCA_btl_tcp_if_exclude"))):
        return {}
    variables = dict.fromkeys(LISTS, names) | dict.fromkeys(SINGLES, names.partition(",")[0])
    # To UCX an interface's name means TCP. RDMA on the same link goes by the adapter's name.
    ports = [port for name in names.split(",") for port in rdma_ports(name)]
    variables["UCX_NET_DEVICES"] = ",".join(dict.fromkeys([*names.split(","), *ports]))
    return variables


def rdma_ports(name: str) -> list[str]:
    """Return the RDMA ports behind a network interface as UCX names them, such as mlx5_0:1."""
    folder = SYSFS / "net" / name
    # The kernel counts an interface's port from 0, and an adapter's from 1.
    number = int(_read_or_empty(folder / "dev_port") or 0) + 1
    ports = []
    for adapter in sorted(folder.glob("device/infiniband/*")):
        numbers = [port.name for port in adapter.glob("ports/*")]
        ports.append(f"{adapter.name}:{numbers[0] if len(numbers) == 1 else number}")
    for file in sorted(SYSFS.glob("infiniband/*/ports/*/gid_attrs/ndevs/0")):  # RoCE, also on a bond or in software
        if _read_or_empty(file) == name:
            ports.append(f"{file.parents[4].name}:{file.parents[2].name}")
    for link in sorted(folder.glob("lower_*")):  # what a bond or a VLAN is made of
        ports += rdma_ports(link.name.removeprefix("lower_"))
    return ports


def is_hidden_from_ucx() -> bool:
    """Return whether UCX would not find an interface that MPI is to use. It lists those of sysfs, except bridges."""
    folders = [SYSFS / "net" / name for name in os.environ[GLOO].split(",")] if mpi_variables() else []
    return any(not folder.exists() or (folder / "bridge").exists() for folder in folders)


def adopt() -> str:
    """Make gloo's interfaces the default for hpcdl's sockets. Return an error if one is unknown, else ""."""
    from hpcdl import settings

    if names := os.environ.get(GLOO):
        interfaces = [name for _, name in socket.if_nameindex()]
        if not {*names.split(",")} <= {*interfaces}:
            return f"{GLOO}={names} must name network interfaces of {socket.gethostname()}: {', '.join(interfaces)}"
        settings.INTERFACE = settings.INTERFACE or names
    return ""


def _read_or_empty(file: Path) -> str:
    try:
        return file.read_text().strip()
    except OSError:  # also for an entry of sysfs that is not in use
        return ""
