"""Whether MPI reaches other nodes by RDMA. The answer changes the lengths of messages, and no bit of a result."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

from hpcdl import settings

RDMA_DEVICES = ("/dev/infiniband/uverbs*", "/dev/hfi1*", "/dev/cxi[0-9]*")
"""Those of InfiniBand, RoCE and EFA; of Omni-Path; and of Slingshot."""

PROCESS = Path("/proc/self")
WITHOUT_RDMA = re.compile(r"tcp|sockets|net|udp|self|sh?m|mm|posix|sysv|cma|knem|xpmem|vader|(sm)?cuda.*|gdr_copy|rocm.*")
"""The transports of UCX, libfabric and Open MPI that need no RDMA adapter."""


class Transport(NamedTuple):
    """How this process's MPI reaches other nodes, and what shows it."""

    is_rdma: bool
    reason: str


def transport(environ: Mapping[str, str] = os.environ) -> Transport:
    """Return what MPI, which must have started, uses between nodes. MPI has no call for that, so it is inferred."""
    if settings.RDMA is not None:
        return Transport(settings.RDMA, f"HPCDL_RDMA={settings.RDMA:d} is set")
    if (device := _open_device()) is None:
        return Transport(False, "MPI has opened no RDMA device")
    # NCCL opens the device too, and so may a part of MPI that carries no messages.
    for name in _deciding_variables(environ):
        if all(WITHOUT_RDMA.fullmatch(each.partition(";")[0]) for each in environ.get(name, "").lower().split(",")):
            return Transport(False, f"{name}={environ[name]} is set")
    return Transport(True, f"MPI has opened {device}")


def _open_device() -> str | None:
    """Return an RDMA device that this process holds open."""
    for descriptor in PROCESS.glob("fd/*"):
        with suppress(OSError):  # it has just been closed
            file = os.readlink(descriptor)
            if any(fnmatch(file, pattern) for pattern in RDMA_DEVICES):
                return file
    return None


def _deciding_variables(environ: Mapping[str, str]) -> list[str]:
    """Return the variables that list this MPI's transports. A site may set those of other libraries too."""
    libraries = (PROCESS / "maps").read_text(errors="replace")
    chosen = environ.get("OMPI_MCA_pml" if "/libopen-pal" in libraries else "MPIR_CVAR_CH4_NETMOD")
    if chosen in ("ob1", "^ucx"):
        return ["OMPI_MCA_btl"]
    ucx = ["UCX_TLS"] if "/libucp" in libraries and chosen not in ("ofi", "cm") else []
    return ucx + (["FI_PROVIDER"] if "/libfabric" in libraries and chosen != "ucx" else [])
