"""A process group without its operations: its ranks, its algorithms, and what torch asks of it."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any, cast

import torch
from mpi4py import MPI
from torch import distributed as dist

from hpcdl import collectives
from hpcdl.arrays.vector import TORCH
from hpcdl.collectives.catalogue import AUTO, UNSCHEDULED
from hpcdl.comm.channel import Channel, channel
from hpcdl.diagnostics import watch
from hpcdl.torch.backend.progress import Health, Lane
from hpcdl.utils.uncompiled import never_compiled

if TYPE_CHECKING:

    class Base:
        """torch's stubs give most methods two signatures each, which no method of ours could have."""

        def __init__(self, rank: int, size: int) -> None: ...
else:
    Base = dist.ProcessGroup


@never_compiled
class GroupBase(Base):
    """A process group of this backend that has no operations yet."""

    def __init__(self, comm: MPI.Intracomm, algorithm: Any, timeout_s: float, store: Any) -> None:
        super().__init__(comm.rank, comm.size)
        self.comm = comm
        self.channel: Channel = channel(comm)
        self.channel.compares_shapes = False
        self.health = Health(self.channel)
        self.lane = Lane(self.health)
        """The queue of its collectives."""
        self._exits = watch.watch().exits if comm.size > 1 else None
        self.set_algorithm(algorithm)
        self.timeout_s, self._store = timeout_s, store
        self._name, self._desc = "", "undefined"
        self.routes: dict[str, Any] = {}
        """By the name of a call, the channel's route for the kernel's exchanges, and its copy for that call."""
        TORCH.layout_of(torch.empty(0, device="cpu"))  # the kernel knows torch's tensors from the first one on
        self.unposted_sends, self.unposted_receives = dict[object, int](), dict[object, int]()
        """The messages that MPI has yet to get, in the order of their calls, with their tags."""

    def absent(self, rank: int | None = None) -> str:
        """Say that this rank has ended, or without one a member that a collective needs. Else return an empty string.

        Test it before sending: MPI may accept a message for such a rank, or crash, or hang.
        """
        exits = self._exits
        if exits is None or not exits.any_absent:
            return ""
        return exits.absent_member(self.channel) if rank is None else exits.absent(self.channel, [rank])

    def set_algorithm(self, algorithm: Any) -> None:
        """Run later collectives by this algorithm. Raise ValueError if it cannot serve the group's ranks."""
        served = "allreduce", "reduce", "broadcast", "allgather", "reduce_scatter"
        self._algorithms = {name: self._find(algorithm, name) for name in served}

    def algorithm(self, collective: str) -> Any:
        """Return the algorithm that this group uses for a collective."""
        return self._algorithms[collective]

    def _find(self, algorithm: Any, collective: str) -> Any:
        """The algorithm that was asked for; where that serves all-reduces only, the others are left to "auto"."""
        if algorithm == AUTO or algorithm in UNSCHEDULED:
            return algorithm if collective == "allreduce" else "auto"
        try:
            entry = collectives.find(algorithm, self.channel.size, collective, self.channel.nodes)
            return algorithm if entry.own else entry.name
        except ValueError:
            if collective == "allreduce":
                raise
            return "auto"

    supports_splitting = True
    supports_coalescing = supports_time_estimate = _supports_time_estimate = False
    supports_reconfigure = supports_window = False
    _device_types = property(lambda self: [torch.device("cpu"), torch.device("cuda")])
    # C++ asks by the method; without a name the functional collectives do not find the group.
    group_name = property(lambda self: self._name)
    group_desc = property(lambda self: self._desc)

    def _get_backend(self, device: object) -> GroupBase:
        return self

    get_backend = _get_backend

    def getBackendName(self) -> str:
        """Return the name under which the backend is registered."""
        return "hpcdl"

    name = getBackendName

    def _get_backend_name(self) -> str:
        """Return "gloo" where `get_backend` does: torch chooses the device of a ShardedTensor by this name."""
        with suppress(ValueError):  # torch does not know the group yet
            if "hpcdl" not in dist.get_backend(cast(Any, self)):
                return "gloo"
        return "hpcdl"

    def _get_sequence_number_for_group(self) -> int:
        return self.channel.last_number

    # Libraries read and set `options._timeout` of gloo's backend.
    options = property(lambda self: self)
    _timeout = property(lambda self: timedelta(seconds=self.timeout_s), lambda self, value: self.set_timeout(value))

    def getGroupName(self) -> str:
        """Return torch's name of the group."""
        return self._name

    def setGroupName(self, name: str) -> None:
        """Set torch's name of the group."""
        self._name = name

    _set_group_name = setGroupName

    def getGroupDesc(self) -> str:
        """Return the user's description of the group."""
        return self._desc

    def setGroupDesc(self, desc: str) -> None:
        """Set the user's description of the group."""
        self._desc = desc

    _set_group_desc = setGroupDesc

    def get_group_store(self) -> Any:
        """Return the store with which the group was created."""
        return self._store

    def set_timeout(self, timeout: timedelta) -> None:
        """Set the timeout of later operations."""
        self.timeout_s = timeout.total_seconds()

    setTimeout = _set_default_timeout = set_timeout

    def _has_hooks(self) -> bool:
        return False

    def register_pre_hook(self, hook_id: int, hook: object) -> None:
        """Raise NotImplementedError. torch calls such hooks from C++, which this group's operations bypass."""
        raise NotImplementedError(
            'the backend hpcdl does not call hooks around its operations: use "gloo" or "nccl" for this group, or '
            "record them with torch.profiler or HPCDL_TRACE"
        )

    register_post_hook = register_pre_hook

    def split_group(
        self,
        ranks: list[int],
        *,
        timeout: timedelta,
        opts: Any,
        group_name: str,
        group_desc: str | None,
        device_types: object = None,
    ) -> GroupBase | None:
        """Return a group of these ranks of this one, in their order, or None on another rank: `dist.split_group`."""
        from hpcdl.torch.backend.start import split

        if self.comm.rank not in ranks:
            return None
        group = split(self, ranks, group_name, timeout.total_seconds(), opts)
        group.setGroupName(group_name)
        group.setGroupDesc(group_desc or f"{self._desc}:split")
        return group

    def perform_nocolor_split(self, device: object) -> None:
        """Do nothing: only the members take part in making a group, and it connects them at once."""

    eager_connect_single_device = perform_nocolor_split
