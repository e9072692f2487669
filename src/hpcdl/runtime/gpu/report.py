"""Tell the user which route GPU arrays take, and why."""

from __future__ import annotations

from typing import Any

from mpi4py import MPI

from hpcdl import settings
from hpcdl.arrays.device import Device
from hpcdl.collectives.algorithm_spec import Writer
from hpcdl.comm.channel import Channel, channel_if_open
from hpcdl.comm.cuda import mpi_reads_devices
from hpcdl.runtime.compile.signature import writer_named
from hpcdl.runtime.gpu.nccl import library as nccl
from hpcdl.runtime.gpu.nccl import setup as nccl_setup
from hpcdl.runtime.gpu.nccl.setup import remedy
from hpcdl.runtime.gpu.offer import settings_of
from hpcdl.runtime.gpu.route import IPC, NCCL, STAGED, GpuRoute, Machine, Request, choose
from hpcdl.utils.logs import warn

LONG_BYTES = 4 << 20
"""Staging an array of at least this size gives a warning: its copies take longer than the rest of the call."""
UNKNOWN = 0
"""As the number of nodes of a communicator that hpcdl has not set up yet."""


def expected_route(channel: Channel | None, device: Device | None = None, algorithm: Any = "auto") -> GpuRoute:
    """Return the route of long arrays in calls by this algorithm, as far as this rank knows. It connects nothing."""
    is_rocm = bool(device and device.is_rocm)
    slots = channel and channel.ipc
    ipc_problem = slots.problem_on(device or slots.device) if slots else None
    ranks, nodes = (channel.size, len(channel.nodes)) if channel else (2, UNKNOWN)
    problems = _nccl_problem(channel, device, algorithm), ipc_problem
    machine = Machine(ranks, nodes, mpi_reads_devices(is_rocm), *problems)
    return choose(Request(algorithm), settings_of(channel), machine)


def _nccl_problem(channel: Channel | None, device: Device | None, algorithm: Any) -> str | None:
    """Return why NCCL does not work for these ranks: "" if it does, None if it loads but is still untested."""
    for (members, index), outcome in nccl_setup.outcomes.copy().items():
        if (channel is None or members == channel.members) and (device is None or index == device.index):
            forced = bool(settings.NCCL or settings_of(channel).nccl_switch) or writer_named(algorithm) is Writer.NCCL
            return outcome.why_unused(forced=forced)
    try:
        nccl_setup.load(device)
    except nccl.NcclUnavailable as error:
        return str(error)
    return None


def describe(comm: MPI.Comm | None, device: Device | None = None, algorithm: Any = "auto") -> str:
    """Return `expected_route` in words. It is never collective."""
    channel = channel_if_open(MPI.COMM_WORLD if comm is None else comm)
    route = expected_route(channel, device, algorithm)
    caveat = "" if route.is_tested else " if its check at first use passes"
    if route.name == NCCL:
        return f"by NCCL {nccl.version()}{caveat}"
    is_aware = mpi_reads_devices(bool(device and device.is_rocm))
    words = "by MPI on device pointers" if is_aware else "staged through host memory"
    if route.name == IPC:
        words = f"by CUDA IPC{caveat}" + f" inside a node, else {words}" * (not channel or len(channel.nodes) > 1)
    return f"{words} ({remedy(route.reason)})" if route.reason else words


def stay_quiet() -> None:
    """Suppress this process's warning that GPU arrays pass through host memory."""
    nccl_setup.reported.add(STAGED)


def warn_if_staged(channel: Channel, device: Device, route: GpuRoute) -> None:
    """Warn once, on a communicator's rank 0, if a long call's data passes through host memory."""
    if channel.rank or STAGED in nccl_setup.reported:
        return
    between_nodes = route.name == IPC and len(channel.nodes) > 1 and not mpi_reads_devices(device.is_rocm)
    if route.name == STAGED or between_nodes:
        if not any(problem in route.reason for problem in nccl_setup.reported):  # else NCCL's set-up has warned
            where = " between nodes" * between_nodes
            warn(f"long GPU arrays are staged through host memory{where}, which is slow ({remedy(route.reason)})")
        stay_quiet()
