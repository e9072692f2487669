"""Horovod's initialisation and shutdown, ranks, process sets, and build flags."""

from __future__ import annotations

import atexit
from functools import partial
from typing import Any

import torch

import hpcdl
from hpcdl.comm.errors import require_equal
from hpcdl.comm.waits import waiting
from hpcdl.horovod import ops
from hpcdl.horovod.sets import WORLD, ProcessSet

Average, Sum, Min, Max, Product, Adasum = "mean", "sum", "min", "max", "prod", "adasum"
global_process_set, is_initialized = WORLD, WORLD.included
mpi_built = mpi_enabled = mpi_threads_supported = lambda: True
gloo_built = gloo_enabled = nccl_built = ddl_built = ccl_built = rocm_built = lambda: False
cuda_built = torch.backends.cuda.is_built

_sets: list[ProcessSet] = []
_values_by_name: dict[str, Any] = {}


def _value_of(name: str) -> Any:
    if not _values_by_name:
        raise ValueError("call hvd.init() first")
    return _values_by_name[name]


_NAMES = ("rank", "size", "local_rank", "local_size", "cross_rank", "cross_size", "is_homogeneous", "comm")
rank, size, local_rank, local_size, cross_rank, cross_size, is_homogeneous, communicator = (
    partial(_value_of, n) for n in _NAMES
)


def init(comm: Any = None, process_sets: Any = None) -> None:
    """Initialise on all ranks of an mpi4py communicator, COMM_WORLD by default."""
    from hpcdl.comm.channel import channel

    if _values_by_name:
        return
    world_channel = channel(comm)
    local = hpcdl.local_rank(comm)
    cross = [node[local] for node in world_channel.nodes if local < len(node)]
    even = len({*map(len, world_channel.nodes)}) == 1
    numbers = (
        world_channel.rank,
        world_channel.size,
        local,
        len(world_channel.node),
        cross.index(world_channel.rank),
        len(cross),
    )
    _values_by_name.update(zip(_NAMES, (*numbers, even, world_channel.other("horovod")), strict=True))
    WORLD.ranks, WORLD.stand_ins = [*range(world_channel.size)], {Sum: ops.with_zeros, Average: ops.with_zeros}
    for each in (WORLD, *(() if process_sets in (None, "dynamic") else process_sets)):
        add_process_set(each)
    atexit.register(shutdown)


def shutdown() -> None:
    """Complete all outstanding collectives; `init` may then be called again."""
    while _sets:
        _sets.pop().close()
    _values_by_name.clear()


def add_process_set(process_set: Any) -> ProcessSet:
    """Register a process set, or a list of ranks, and return it. Collective."""
    made = process_set if isinstance(process_set, ProcessSet) else ProcessSet(process_set)
    require_equal(communicator(), "process set", made.ranks)
    if made.ranks != sorted({*made.ranks} & {*range(size())}):
        raise ValueError(f"a process set must hold distinct ranks from 0 to {size() - 1}, got {made.ranks}")
    with waiting(communicator(), "Create"):
        comm = communicator().Create(communicator().group.Incl(made.ranks))
    made.open(comm)
    made.process_set_id = max((each.process_set_id or 0 for each in _sets), default=-1) + 1
    _sets.append(made)
    return made


def process_set_of(ranks: list[int] | None) -> ProcessSet:
    """Return the registered process set with these ranks, or for None the global one."""
    communicator()  # raises before `init`
    if found := [each for each in _sets if ranks in (None, each.ranks)]:
        return found[0]
    raise ValueError(f"there is no process set of the ranks {ranks}: call hvd.add_process_set({ranks}) first")


def remove_process_set(process_set: ProcessSet) -> bool:
    """Remove a process set, and return whether it was registered. Collective."""
    if there := process_set in _sets[1:]:
        comm = process_set.comm
        _sets.pop(_sets.index(process_set)).close()
        comm.free()
    return there


def barrier(process_set: ProcessSet = WORLD) -> None:
    """Wait for all ranks."""
    process_set.submit("barrier", None, len)()


def start_timeline(file_path: str, mark_cycles: bool = False) -> None:
    """Start writing a trace to `file_path`, as HPCDL_TRACE does. Call it on all ranks."""
    from hpcdl.diagnostics.watch import watch

    watch().trace_to(str(file_path), barrier)


stop_timeline = partial(start_timeline, "")
