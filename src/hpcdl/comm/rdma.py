"""Whether MPI reaches other nodes by RDMA. The answer changes the lengths of messages, and no bit of a result."""

from __future__ import annotations

import ctypes
import os
import re
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

from hpcdl import settings
from hpcdl.comm.libfabric import NETMOD, removed_variables

RDMA_DEVICES = ("/dev/infiniband/uverbs*", "/dev/hfi1*", "/dev/cxi[0-9]*")
"""Those of InfiniBand, RoCE and EFA; of Omni-Path; and of Slingshot."""

PROCESS = Path("/proc/self")
PML_NAME = slice(84, 148)
"""Where the name lies in a component of Open MPI 4 and 5."""
VARIABLES = {"ucx": "UCX_TLS", "ofi": "FI_PROVIDER", "cm": "FI_PROVIDER", "ob1": "OMPI_MCA_btl"}
"""The variable that lists each layer's transports. A site may set those of unused layers too."""
NON_RDMA_TRANSPORT = re.compile(
    r"tcp|sockets|net|udp|self|sh?m|mm|posix|sysv|cma|knem|xpmem|vader|(sm)?cuda.*|gdr_copy|rocm.*"
)
"""The transports of UCX, libfabric and Open MPI that need no RDMA adapter."""


class Transport(NamedTuple):
    """How this process's MPI reaches other nodes, and what shows it."""

    is_rdma: bool
    reason: str


def transport() -> Transport:
    """Infer what MPI, which must have started, uses between nodes. MPI has no query for that."""
    if settings.RDMA is not None:
        return Transport(settings.RDMA, f"HPCDL_RDMA={settings.RDMA:d} is set")
    if (device := _find_open_device()) is None:
        return Transport(False, "MPI has opened no RDMA device")
    # NCCL opens the device too, and so may a part of MPI that carries no messages.
    layer = message_layer()
    variable = VARIABLES.get(layer, "")
    transports = os.environ.get(variable, "").lower()
    if all(NON_RDMA_TRANSPORT.fullmatch(name.partition(";")[0]) for name in transports.split(",")):
        return Transport(False, f"{variable}={transports} is set")
    if layer == "ob1" and transports[:1] in ("", "^") and b"btl_openib" not in (PROCESS / "maps").read_bytes():
        return Transport(False, "Open MPI has chosen ob1, not UCX")
    return Transport(True, f"MPI has opened {device}")


def _find_open_device() -> str | None:
    for descriptor in PROCESS.glob("fd/*"):
        with suppress(OSError):  # it has just been closed
            file = os.readlink(descriptor)
            if any(fnmatch(file, pattern) for pattern in RDMA_DEVICES):
                return file
    return None


def message_layer() -> str:
    """Return the layer that carries MPI's messages, such as "ucx", or "" if it is unknown."""
    from mpi4py import MPI

    with suppress(ValueError):  # it is not Open MPI
        component = (ctypes.c_char * PML_NAME.stop).in_dll(ctypes.CDLL(MPI.__file__), "mca_pml_base_selected_component")
        return component.raw[PML_NAME].partition(b"\0")[0].decode(errors="replace")
    match = re.search(r"Device:\s*ch4:(\w+)", MPI.Get_library_version())
    default = match[1] if match else "ofi" if MPI.get_vendor()[0] == "Intel MPI" else ""
    return (os.environ | removed_variables).get(NETMOD, "").lower() or default
