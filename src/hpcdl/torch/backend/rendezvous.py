"""The members of a new process group meet in torch's store, also when groups were made and destroyed before."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Sequence
from typing import Any
from zlib import crc32

from mpi4py import MPI
from torch.distributed import DistBackendError, DistNetworkError, PrefixStore, TCPStore  # type: ignore[attr-defined]

from hpcdl.comm.waits import counts_of
from hpcdl.diagnostics.job_abort import ends_job
from hpcdl.diagnostics.watch import watch
from hpcdl.launch.bootstrap import world_name
from hpcdl.launch.bootstrap.exchange import poll

HPCDL_PREFIX, TORCH_PREFIX = "hpcdl-meeting", "default_pg"
"""What our keys begin with, and all keys of a store that init_process_group has made itself."""

_meetings = Counter[tuple[str, tuple[int, ...]]]()
"""How often a group of this name and these members has met."""

_served: list[TCPStore] = []


def check_alive(members: Sequence[int]) -> None:
    """Raise DistBackendError if a member of a new group is known to have ended, and no launcher ends the job."""
    if ends_job() or len(members) == 1:
        return
    if absent := watch().exits.absent(counts_of(MPI.COMM_WORLD), members):
        raise DistBackendError(f"{absent}, so no process group of the ranks {', '.join(map(str, members))} can be made")


def wait_for_members(store: Any, name: str, rank: int, members: Sequence[int], timeout_s: float) -> None:
    """Wait until all members have arrived. Raise DistBackendError at the timeout, or when one of them has ended."""
    # torch gives the names anew after destroy_process_group, and the store may still be the same.
    # torchrun also keeps it over restarts.
    group = name, tuple(members)
    prefix = f"{HPCDL_PREFIX}/{world_name()}/{crc32(repr(members).encode())}/{_meetings[group]}"
    try:
        missing = _missing(store, prefix, rank, members, timeout_s)
    except DistNetworkError as error:
        raise DistBackendError(
            f"rank {MPI.COMM_WORLD.rank} ({os.uname().nodename}) cannot make a process group of the ranks "
            f"{', '.join(map(str, members))}: the rendezvous store is gone: the rank that hosts it, usually rank 0, "
            "has ended its program"
        ) from error
    if missing:
        raise DistBackendError(
            f"rank {MPI.COMM_WORLD.rank} ({os.uname().nodename}) has waited {timeout_s:g} s for all to make a "
            f"process group of the ranks {', '.join(map(str, members))}: missing are {', '.join(map(str, missing))}"
        )
    _meetings[group] += 1


def _missing(store: Any, prefix: str, rank: int, members: Sequence[int], timeout_s: float) -> list[int]:
    """Arrive and wait; return the members that have not come in time."""
    # A rank that tries again after a timeout counts once.
    if store.add(f"{prefix}/{rank}", 1) == 1 and store.add(f"{prefix}/count", 1) == len(members):
        store.set(f"{prefix}/all", "come")

    def have_all_arrived() -> bool:
        has_key = store.check([f"{prefix}/all"])
        check_alive(members)  # a dead rank's key stays
        return bool(has_key)

    if poll(have_all_arrived, len(members), timeout_s):
        return []
    return [member for number, member in enumerate(members) if not store.check([f"{prefix}/{number}"])]


def keep_serving(store: Any) -> None:
    """Keep the server of the default group's store running after the group is destroyed, as torchrun's agent does.

    A rank that initialises again before rank 0 has destroyed its group connects to the old server. If that then ended,
    rank 0 would wait for it at a new one. torch's stores on one port share a server while one of them lives.
    Rank 0 calls this when all have met, and before any of them can go on.
    """
    outer = None
    while isinstance(store, PrefixStore):
        outer, store = store, store.underlying_store
    previous_ports, _served[:] = [each.port for each in _served], []
    if outer is None or not isinstance(store, TCPStore):
        return
    outer.set(HPCDL_PREFIX, "")
    if not store.check([f"{TORCH_PREFIX}/{HPCDL_PREFIX}"]):
        return  # the program's own, whose port it may want to bind again
    _served.append(store)
    # gloo would find the addresses of its earlier groups. torch 2.9 cannot list keys.
    for key in store.list_keys() if store.port in previous_ports and hasattr(store, "list_keys") else ():
        if key.startswith(f"{TORCH_PREFIX}/") and HPCDL_PREFIX not in key:
            store.delete_key(key)
