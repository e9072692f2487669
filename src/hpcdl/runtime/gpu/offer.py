"""What one rank knows for the choice of a call's route, and how the ranks come to the same choice."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from mpi4py import MPI

from hpcdl import settings
from hpcdl.arrays.device import Device
from hpcdl.collectives.algorithm_spec import Writer
from hpcdl.comm.agreement import max_over_ranks
from hpcdl.comm.channel import Channel
from hpcdl.comm.channel import channel as channel_of
from hpcdl.comm.cuda import mpi_reads_devices
from hpcdl.comm.start_and_wait import BY_IPC, BY_MPI, BY_NCCL, UNDECIDED
from hpcdl.errors import in_step
from hpcdl.runtime.compile.signature import writer_named
from hpcdl.runtime.gpu.ipc.setup import GpuSlots
from hpcdl.runtime.gpu.nccl.setup import Connection, remedy
from hpcdl.runtime.gpu.route import IPC, NCCL, GpuRoute, Machine, Request, Settings, choose, why_not_nccl
from hpcdl.runtime.plan import Steps

NOT_ALL_FOR_NCCL = "not all ranks have their array on the GPU that uses NCCL"
NOT_ALL_FOR_IPC = "CUDA IPC needs equal settings, and each rank's array on the GPU of its first call: choose that first"


def settings_of(channel: Channel | None) -> Settings:
    """Return what the user asks of a communicator's routes."""
    if channel is None:
        return Settings(settings.NCCL, settings.CUDA_IPC)
    tuned = channel.table.ipc.get(channel.shape.sizes) if channel.table else None
    return Settings(settings.NCCL, settings.CUDA_IPC, channel.nccl_switch, channel.ipc_switch, tuned and tuned.verdict)


@contextmanager
def switched(comm: MPI.Comm | None, *, nccl: bool, ipc: bool) -> Iterator[None]:
    """Turn NCCL and CUDA IPC on or off for the calls and plans made in the block, to measure one route."""
    channel = channel_of(comm)
    previous = channel.nccl_switch, channel.ipc_switch
    channel.nccl_switch, channel.ipc_switch = nccl, ipc
    try:
        yield
    finally:
        channel.nccl_switch, channel.ipc_switch = previous


class Offer:
    """The route that this rank would take in a call. The check compares its `code` with those of the other ranks.

    A communicator's first call on a GPU fixes its GPU for CUDA IPC, and the first that may take NCCL that for NCCL.
    """

    route: GpuRoute
    _against_nccl = _against_ipc = ""
    """What speaks against these in this call alone."""

    def __init__(self, channel: Channel, device: Device, request: Request) -> None:
        """Choose a route. Raise ValueError if the call requires NCCL, and this rank cannot take it."""
        self._channel = channel
        self._device = device
        self._request = request
        self._settings = settings_of(channel)
        self._by_name = writer_named(request.algorithm) is Writer.NCCL
        ruled_out = why_not_nccl(request.algorithm, self._settings)
        self._requires_nccl = channel.size > 1 and (self._by_name or (settings.NCCL_REQUIRED and not ruled_out))
        if channel.ipc is None or not (channel.nccl or ruled_out):
            with channel.lock:
                channel.ipc = channel.ipc or GpuSlots(channel, device)
                channel.nccl = channel.nccl or (None if ruled_out else Connection(channel, device))
        if not ruled_out and channel.nccl.device.index != device.index:
            ruled_out = f"this communicator uses NCCL on {channel.nccl.device}, and the array lies on {device}"
        if ruled_out and self._requires_nccl:
            raise self._refusal(ruled_out)
        self._against_nccl = ruled_out
        self._choose()

    def _choose(self) -> None:
        """Choose the route by what is known now."""
        channel = self._channel
        device = self._device
        nccl_problem: str | None = self._against_nccl
        if not nccl_problem:
            is_forced = self._by_name or bool(channel.nccl_switch)
            nccl_problem = channel.nccl.problem(is_forced=is_forced)
        ipc_problem = self._against_ipc or channel.ipc.problem_on(device)
        is_aware = mpi_reads_devices(device.is_rocm)
        machine = Machine(channel.size, len(channel.nodes), is_aware, nccl_problem, ipc_problem)
        self.route = choose(self._request, self._settings, machine)
        self._nccl_problem = nccl_problem

    @property
    def code(self) -> int:
        """The route for the check; UNDECIDED if the ranks must `agree` in any case."""
        if not self.route.is_tested or (self._requires_nccl and self.route.name != NCCL):
            return UNDECIDED
        return BY_NCCL if self.route.name == NCCL else BY_IPC if self.route.name == IPC else BY_MPI

    def agree(self, tag: int) -> Steps:
        """Choose the route that all ranks can take, and connect it. All raise ValueError if it must be NCCL in vain."""
        channel = self._channel
        request = self._request
        lacks_ipc = channel.ipc.device.index != self._device.index or not self._would_take_ipc()
        mine = [
            bool(self._against_nccl),
            self._requires_nccl,
            lacks_ipc,
            not request.is_short,
            request.is_stream_ordered,
        ]
        no_nccl, is_required, no_ipc, is_long, is_stream_ordered = yield from max_over_ranks(channel, tag, mine)
        self._against_nccl = self._against_nccl or NOT_ALL_FOR_NCCL * no_nccl
        self._against_ipc = NOT_ALL_FOR_IPC * no_ipc
        self._request = Request(request.algorithm, not is_long, bool(is_stream_ordered))
        self._choose()
        if self.route.name == NCCL:
            yield from channel.nccl.connected()
            self._choose()
        if is_required and self.route.name != NCCL:
            raise in_step(self._refusal(self._nccl_problem or ""))
        if self.route.name == IPC:
            yield from channel.ipc.connected()
            self._choose()

    def _would_take_ipc(self) -> bool:
        """Return whether this rank's settings allow CUDA IPC for a long call that NCCL does not carry."""
        machine = Machine(self._channel.size, len(self._channel.nodes), nccl_problem="none")
        return choose(Request(self._request.algorithm), self._settings, machine).name == IPC

    def beside_host_arrays(self) -> None:
        """Choose among MPI's routes, as other ranks have arrays on the host. Raise ValueError if NCCL is required."""
        if self._requires_nccl:
            raise self._refusal(NOT_ALL_FOR_NCCL)
        self._against_nccl = self._against_nccl or NOT_ALL_FOR_NCCL
        self._against_ipc = NOT_ALL_FOR_IPC
        self._choose()

    def _refusal(self, problem: str) -> ValueError:
        """Return the error of a call that requires NCCL in vain."""
        if problem == NOT_ALL_FOR_NCCL and not self._by_name:
            return ValueError(f"HPCDL_NCCL=require, but {problem}")
        demand = "the algorithm nccl" if self._by_name else "HPCDL_NCCL=require, but NCCL"
        return ValueError(f"{demand} cannot be used: {remedy(problem)}")
