"""Decide whether a call on GPU arrays may use NCCL, and describe its route to the user."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from mpi4py import MPI

from hpcdl import settings
from hpcdl.arrays import nccl
from hpcdl.arrays.device import Device
from hpcdl.collectives.algorithm_spec import Writer
from hpcdl.comm.channel import Channel
from hpcdl.comm.channel import channel as channel_of
from hpcdl.comm.cuda import mpi_reads_devices
from hpcdl.comm.libfabric import plugin_advice
from hpcdl.runtime.compile.signature import AUTO, Preferred, writer_named
from hpcdl.runtime.device import ipc, nccl_setup
from hpcdl.runtime.device.nccl_setup import Connection
from hpcdl.runtime.device.nccl_speed import SLOW
from hpcdl.utils.logs import warn

NCCL, IPC, POINTERS, STAGED = "NCCL", "CUDA IPC", "device pointers", "staged"
"""The routes, as traces name them."""

LONG_BYTES = 4 << 20
"""Staging an array of at least this size gives a warning: its copies take longer than the rest of the call."""


def why_not_nccl(channel: Channel | None, algorithm: Any) -> str:
    """Return why this rank's settings rule out NCCL for a call by this algorithm, or "" if they allow it.

    By default NCCL serves only `auto` and `Preferred` names. HPCDL_NCCL turns it on or off for all, and `switched` does
    so for one communicator, but cannot override HPCDL_NCCL=0.
    """
    switch = settings.NCCL if channel is None or channel.nccl_switch is None else channel.nccl_switch
    if settings.NCCL is False:
        return "HPCDL_NCCL=0"
    if writer_named(algorithm) is Writer.NCCL:
        return ""
    if writer_named(algorithm) is Writer.NATIVE:
        return "native is MPI's own all-reduce"
    if switch is None and algorithm != AUTO and not isinstance(algorithm, Preferred):
        return "a named algorithm takes NCCL only with HPCDL_NCCL=1"
    return "NCCL is turned off for a measurement" if switch is False else ""


def offer(channel: Channel, device: Device, algorithm: Any) -> Connection | None:
    """Return the communicator's NCCL connection, made at first use, if this rank's settings and GPU allow NCCL.

    Otherwise return None, or raise ValueError if the algorithm `nccl` or HPCDL_NCCL=require demands NCCL.
    """
    if channel.size == 1:
        return None
    if not (reason := why_not_nccl(channel, algorithm)):
        with channel.lock:
            if channel.nccl is None:
                channel.nccl = Connection(channel, device)
        connection: Connection = channel.nccl
        if connection.device.index == device.index:
            return connection
        reason = f"this communicator uses NCCL on {connection.device}, and the array lies on {device}"
        if settings.NCCL_REQUIRED:
            raise ValueError(f"HPCDL_NCCL=require, but {reason}")
    if writer_named(algorithm) is Writer.NCCL:
        raise ValueError(f"the algorithm nccl cannot be used: {reason}")
    return None


@contextmanager
def switched(comm: MPI.Comm | None, enabled: bool | None) -> Iterator[None]:
    """Turn NCCL on or off for the calls and plans made in the block. HPCDL_NCCL=0 still forbids it."""
    channel = channel_of(comm)
    previous = channel.nccl_switch
    channel.nccl_switch = enabled
    try:
        yield
    finally:
        channel.nccl_switch = previous


def nccl_problem(channel: Channel | None, device: Device | None, algorithm: Any = "auto") -> str | None:
    """Return why calls by this algorithm do not use NCCL: "" if they do, None if it loads but is still unchecked."""
    if reason := why_not_nccl(channel, algorithm):
        return reason
    for (members, index), outcome in nccl_setup.outcomes.copy().items():
        if (channel is None or members == channel.members) and (device is None or index == device.index):
            is_switched = channel is not None and channel.nccl_switch
            forced = bool(settings.NCCL or is_switched) or writer_named(algorithm) is Writer.NCCL
            return outcome.why_unused(forced=forced)
    try:
        nccl_setup.load(device)
    except nccl.NcclUnavailable as error:
        return str(error)
    return None


def describe(comm: MPI.Comm | None, device: Device | None = None, algorithm: Any = "auto") -> str:
    """Return how GPU arrays travel in calls by this algorithm, and why not by NCCL, as far as this rank knows.

    Without a communicator it describes this process's first one, and is never collective.
    """
    channel = None if comm is None else channel_of(comm)
    problem = nccl_problem(channel, device, algorithm)
    if not problem:
        caveat = " if its check at first use passes" if problem is None else ""
        return f"by NCCL {nccl.version()}{caveat}"
    by_mpi = "by MPI on device pointers" if mpi_reads_devices(bool(device and device.is_rocm)) else ""
    by_mpi = by_mpi or "staged through host memory"
    may_use_ipc = channel and device and writer_named(algorithm) is not Writer.NATIVE and ipc.offer(channel, device)
    if may_use_ipc and ipc.works(comm):
        by_mpi = f"by CUDA IPC inside a node, else {by_mpi}"
    return f"{by_mpi} ({remedy(problem)})"


def remedy(problem: str) -> str:
    """Return a reason for not using NCCL, with the remedy appended if the reason does not contain one."""
    if problem == nccl.NOT_INSTALLED:
        return f"{problem}: pip install 'hpcdl[nccl]'"
    if problem == SLOW:
        return f"{problem}: {plugin_advice()}"
    return f"{problem}: {nccl.how_to_install()}" if "does not load" in problem else problem


def stay_quiet() -> None:
    """Suppress this process's warning that GPU arrays pass through host memory."""
    nccl_setup.reported.add(STAGED)


def warn_of_staging(channel: Channel, device: Device, algorithm: Any) -> None:
    """Warn once, on a communicator's rank 0, that long GPU arrays pass through host memory."""
    if channel.rank or STAGED in nccl_setup.reported:
        return
    problem = nccl_problem(channel, device, algorithm) or "NCCL needs every rank's array on the GPU of its first call"
    if problem not in nccl_setup.reported:  # otherwise the set-up has already warned
        warn(
            "long GPU arrays are staged through host memory, an estimated 25 to 50 times slower inside a node than by "
            f"NCCL ({remedy(problem)})"
        )
    stay_quiet()
