"""Create a process group: validate its options and ranks, and give it a communicator."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Sequence
from functools import cache, partial
from typing import Any
from zlib import crc32

import torch
from mpi4py import MPI
from torch import distributed as dist

from hpcdl.comm.alone import allow_alone
from hpcdl.comm.channel import attach_channel
from hpcdl.comm.launch import launcher_advice, under_launcher
from hpcdl.comm.progress import wait, without_blocking
from hpcdl.comm.start_and_wait import Message
from hpcdl.comm.waits import waiting_for, watched
from hpcdl.diagnostics.job_abort import install_abort_hook
from hpcdl.errors import HpcdlError
from hpcdl.launch.bootstrap import interface, world_name
from hpcdl.runtime.plan import finish
from hpcdl.torch.backend import Options, options
from hpcdl.torch.backend.ending import finish_at_exit
from hpcdl.torch.backend.group import ProcessGroupHpcdl
from hpcdl.torch.backend.rendezvous import check_alive, keep_serving, wait_for_members
from hpcdl.torch.private import check_backend_names, other_backends, without_dispatch_modes
from hpcdl.utils.logs import warn
from hpcdl.utils.uncompiled import frame_skipper

LEAST_OPENING_S = 5.0
"""MPI may take this long to connect a group whose timeout is shorter, as that is meant for its collectives."""


@cache
def check_torch() -> None:
    """Try the backend on this rank alone, so that a torch that it does not fit fails now, not during training."""
    check_backend_names()
    frame_skipper()
    allow_alone(MPI.COMM_SELF)
    group: Any = ProcessGroupHpcdl(watched(MPI.COMM_SELF).Dup(), "auto", math.inf, None)
    with without_dispatch_modes():
        x, out = (torch.ones(1, dtype=torch.float32, device="cpu") for _ in range(2))
        dist.all_reduce(x, group=group)
        work = group.all_gather_single(out, x)
        work.wait()
        work.get_future()
    group.shutdown()


def create(backend_options: Any, pg_options: Any) -> ProcessGroupHpcdl:
    """Create a group; torch calls this on its members. `backend_options` has its ranks and store."""
    _refuse_mixed()
    if getattr(backend_options, "enable_reconfigure", False):
        raise ValueError("the backend hpcdl does not support enable_reconfigure=True: omit it, or use gloo")
    if os.environ.get("TORCH_DIST_NAN_CHECK") == "1" and hasattr(dist.distributed_c10d, "NanCheckHook"):
        raise ValueError("the backend hpcdl does not support TORCH_DIST_NAN_CHECK=1: unset it, or use gloo")
    algorithm = _checked(options() if pg_options is None else pg_options).algorithm
    if MPI.Query_thread() != MPI.THREAD_MULTIPLE:
        raise HpcdlError(
            "asynchronous operations run in a thread, so MPI must be started with MPI.THREAD_MULTIPLE, which mpi4py "
            "asks for by default: leave mpi4py.rc.thread_level and mpi4py.rc.threads alone, or use an MPI that has it"
        )
    members = list(backend_options.global_ranks_in_group)
    timeout_s = backend_options.timeout.total_seconds()
    is_default_group = not members  # the default group
    members = members or list(range(backend_options.group_size))
    check_numbers(backend_options.group_rank, members, is_default_group)
    wait_for_members(backend_options.store, backend_options.group_id, backend_options.group_rank, members, timeout_s)
    if is_default_group and backend_options.group_rank == 0:
        keep_serving(backend_options.store)
    comm = _open_communicator(backend_options.group_id, members, max(timeout_s, LEAST_OPENING_S))
    if is_default_group:
        install_abort_hook()
    finish_at_exit()
    group = ProcessGroupHpcdl(comm, algorithm, timeout_s, backend_options.store)
    spans_nodes = len(group.channel.nodes) > 1
    may_warn = is_default_group and comm.rank == 0 and spans_nodes
    if may_warn and not world_name() and interface.mpi_variables():
        warn(f"{interface.GLOO} does not apply under an MPI launcher: set {' or '.join(interface.LISTS)} instead")
    return group


def split(parent: Any, ranks: Sequence[int], name: str, timeout_s: float, pg_options: Any) -> ProcessGroupHpcdl:
    """Create a group of these ranks of `parent`, in their order. Only its members call this."""
    algorithm = _checked(options() if pg_options is None else pg_options).algorithm
    members = [dist.get_global_rank(parent, rank) for rank in ranks]
    store = dist.PrefixStore(f"{name}/", parent.get_group_store())  # type: ignore[attr-defined]
    wait_for_members(store, name, ranks.index(parent.rank()), members, timeout_s)
    comm = _open_communicator(name, members, max(timeout_s, LEAST_OPENING_S))
    return ProcessGroupHpcdl(comm, algorithm, timeout_s, store)


def _checked(pg_options: Any) -> Options:
    if not isinstance(pg_options, Options):
        raise TypeError(
            f"pg_options must be created by hpcdl.torch.backend.options(...) for the backend hpcdl, got {pg_options!r}"
        )
    return pg_options


def _open_communicator(name: str, members: list[int], limit_s: float) -> MPI.Intracomm:
    """Return a new communicator of these ranks, with its channel open.

    Raise DistBackendError if a member ends meanwhile, or after `limit_s`.
    """
    deadline = time.monotonic() + limit_s

    def check_errors() -> None:
        check_alive(members)
        if time.monotonic() > deadline:
            raise dist.DistBackendError(
                f"rank {MPI.COMM_WORLD.rank} ({os.uname().nodename}) has waited {limit_s:g} s for MPI to connect the "
                f"ranks {', '.join(map(str, members))}, which had all arrived: one has stopped, or cannot be reached"
            )

    group = MPI.COMM_WORLD.group.Incl(members)
    tag = crc32(name.encode()) % 32768  # separates groups that are being created at the same time
    with waiting_for(MPI.COMM_WORLD, members, "to make a process group"):
        # Create_group involves only the members, and has no non-blocking form. After an error, its thread stays in it.
        comm = finish(without_blocking(partial(MPI.COMM_WORLD.Create_group, group, tag), check_errors))
        group.Free()
        allow_alone(comm)  # a group of one was asked for as such
        channel = attach_channel(comm, blocking=True)
        if (opening := channel.opening) is not None:
            try:
                wait(Message(opening, check_errors, is_transfer=False))
            except BaseException as error:
                channel.interrupt(error, opening)
                raise
    return comm


def _refuse_mixed() -> None:
    """Raise ValueError if a second backend is requested for the group, which torch would silently drop."""
    if backends := other_backends("hpcdl"):
        text = ", ".join(f"{device}:{name}" for device, name in backends.items())
        raise ValueError(
            f"the backend hpcdl cannot be mixed with another ({text}): torch would ignore the other. It supports CPU "
            'and CUDA tensors: pass "hpcdl" alone, or make a second group by new_group(backend=...)'
        )


def check_numbers(rank: int, members: Sequence[int], is_default_group: bool) -> None:
    """Raise HpcdlError if torch's rank or world size differs from MPI's."""
    world = MPI.COMM_WORLD
    if not 0 <= rank < len(members):
        raise HpcdlError(f"torch was told that there are {len(members)} ranks, and this is rank {rank}")
    if (
        members[rank] == world.rank
        and max(members) < world.size
        and (not is_default_group or len(members) == world.size)
    ):
        return
    n = len(members)
    text = f"torch was told that this is rank {members[rank]}" + (f" of {n}" if is_default_group else "")
    text += f", and MPI knows it as rank {world.rank} of {world.size}"
    if world.size == 1 and not under_launcher():
        raise HpcdlError(
            f'{text}: without an MPI launcher, only a group of all ranks can start MPI. Pass "hpcdl" to '
            "init_process_group with the rank, the world size and the store's address, or start the processes by "
            f"mpiexec -n {n if is_default_group else max(members) + 1} python -m hpcdl.run SCRIPT, or by srun"
        )
    if world.size == 1:
        raise HpcdlError(f"{text}: {launcher_advice(MPI.get_vendor()[0])}")
    raise HpcdlError(
        f"{text}: give init_process_group MPI's numbers; mpiexec ... python -m hpcdl.run SCRIPT puts them into RANK "
        "and WORLD_SIZE"
    )
