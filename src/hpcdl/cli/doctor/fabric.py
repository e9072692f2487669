"""The doctor's findings on RDMA: whether MPI uses the adapter, locked memory, forks, and tuning."""

from __future__ import annotations

import platform
import re
import resource
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from hpcdl.cli.doctor.report import NOTE, OK, WARNING, Finding

if TYPE_CHECKING:
    from hpcdl.comm.rdma import Transport

ADAPTERS = Path("/sys/class/infiniband")
GBIT = 1e9 / 8
TCP_SHARE, RDMA_SHARE = 1 / 2, 1 / 20
"""A link is slow below these fractions of the adapter's rate. One core cannot saturate the fastest adapters."""
FAST_GBIT = 5
"""From this speed on, the built-in costs of 1 Gbit/s are far off."""
LOCKED_BYTES = 1 << 30
"""MPI locks its buffers and every long array that it sends. Sites with RDMA usually set no limit."""
COPY_ON_FORK = [5, 13]
"""From this version on, Linux copies locked pages for a child, and reports that to libibverbs."""


class Adapter(NamedTuple):
    """An RDMA adapter with an active port."""

    gbit: float
    """The port's rate in Gbit/s."""
    name: str


def fastest_adapter() -> Adapter | None:
    """Return this node's fastest RDMA adapter that has an active port, or None."""
    found = []
    for port in ADAPTERS.glob("*/ports/*"):
        with suppress(OSError, ValueError):
            if "ACTIVE" in (port / "state").read_text():
                found.append(Adapter(float((port / "rate").read_text().partition(" ")[0]), port.parents[1].name))
    return max(found, default=None)


def about_fabric(nodes: int, speed: float | None) -> Iterator[Finding]:
    """Yield this node's findings on the network: the transport, locked memory, forks, and the need for tuning.

    `nodes` is the number of nodes, and `speed` is the measured bytes per second between them, or None.
    """
    from hpcdl.comm.rdma import PROCESS, transport
    from hpcdl.tuning.table import current_table

    mpi_transport = transport()
    adapter = fastest_adapter()
    yield about_transport(mpi_transport, adapter if nodes > 1 else None, speed)
    if mpi_transport.is_rdma or adapter:
        yield about_locked_memory()
    if mpi_transport.is_rdma:
        yield from about_forks((PROCESS / "smaps").read_text(errors="replace"), platform.release())
    # `known` is the table from hpcdl tune, by which algorithm="auto" chooses; None if there is none.
    if (mpi_transport.is_rdma or (speed or 0) > FAST_GBIT * GBIT) and not current_table():
        observation = "without a table, auto chooses its algorithms as for 1 Gbit/s, and this network is faster"
        yield Finding(
            NOTE, "tuning", observation, "Measure once, on the nodes and ranks of your jobs", "mpiexec hpcdl tune"
        )


def about_transport(transport: Transport, adapter: Adapter | None, speed: float | None) -> Finding:
    """Report whether MPI uses RDMA or TCP between nodes, with a warning if it underuses the RDMA adapter.

    That is judged by `speed` in bytes per second if it was measured, and otherwise by whether RDMA is used.
    """
    observation = f"{'RDMA' if transport.is_rdma else 'TCP'} between nodes ({transport.reason})"
    # The fraction of the adapter's rate below which the link counts as slow.
    share = RDMA_SHARE if transport.is_rdma else TCP_SHARE
    if adapter is None or (transport.is_rdma if speed is None else speed >= share * adapter.gbit * GBIT):
        return Finding(OK, "network", observation)
    observation += (
        f"{f' at {speed / GBIT:.3g} Gbit/s' if speed else ''}, but {adapter.name} offers {adapter.gbit:g} Gbit/s"
    )
    remedy = (
        "Use the cluster's MPI. One from pip needs rdma-core, and in a container /dev/infiniband. Check UCX_TLS, "
        "UCX_NET_DEVICES and FI_PROVIDER. Open MPI takes UCX on other adapters than NVIDIA's only with "
        "OMPI_MCA_opal_common_ucx_devices=any. If MPI does use RDMA, set HPCDL_RDMA=1"
    )
    if transport.is_rdma:
        remedy = (
            "Check the link with ib_write_bw, and which port MPI takes. If MPI uses TCP after all, set HPCDL_RDMA=0"
        )
    return Finding(WARNING, "network", observation, remedy)


def about_locked_memory() -> Finding:
    """Report whether `ulimit -l` is high enough for the memory that MPI registers with an RDMA adapter."""
    soft, hard = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    seen = f"ulimit -l is {'unlimited' if soft < 0 else f'{soft >> 10:,} KiB'}"
    # A negative limit means unlimited.
    if not 0 <= soft < LOCKED_BYTES:
        return Finding(OK, "locked memory", seen)
    seen += ": with RDMA, MPI may fail at its start or at a long message"
    if not 0 <= hard < LOCKED_BYTES:
        return Finding(WARNING, "locked memory", seen, "Raise it before the launch line", "ulimit -S -l hard")
    do = (
        "The hard limit is low too. Ask for LimitMEMLOCK=infinity in slurmd's unit; for Docker, add --ulimit memlock=-1"
    )
    return Finding(WARNING, "locked memory", seen, do)


def about_forks(smaps: str, linux: str) -> Iterator[Finding]:
    """Warn if a forked child would lack memory pages that libibverbs has registered.

    `smaps` is the text of /proc/self/smaps, where such pages have the flag "dc" (do not copy) and are neither shared
    nor I/O. `linux` is the kernel's release, on which the remedy depends.
    """
    flags = [set(line.split()) for line in smaps.splitlines() if line.startswith("VmFlags:")]
    if not any("dc" in each and not each & {"sh", "io"} for each in flags):
        return
    seen = "a forked child, such as a DataLoader's worker, lacks the pages that MPI has registered, and may crash"
    spawn = 'Give the DataLoader multiprocessing_context="spawn"'
    if [*map(int, re.findall(r"\d+", linux)[:2])] < COPY_ON_FORK:
        yield Finding(WARNING, "fork", seen, spawn)
    else:
        command = "export UCX_IB_FORK_INIT=no; unset IBV_FORK_SAFE RDMAV_FORK_SAFE"
        yield Finding(WARNING, "fork", seen, f"{spawn}, or let Linux copy those pages", command)
