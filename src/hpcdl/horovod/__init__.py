"""Horovod's names for PyTorch: `import hpcdl.horovod as hvd`. examples/from_horovod.md says what differs."""

from __future__ import annotations

import atexit
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch

import hpcdl
from hpcdl.errors import MismatchError as HorovodInternalError  # noqa: F401
from hpcdl.horovod import ops
from hpcdl.horovod.sets import WORLD, Handle, ProcessSet
from hpcdl.ranks.verdict import alike
from hpcdl.torch import SyncBatchNorm, objects  # noqa: F401
from hpcdl.torch.optimizer import reducing

Average, Sum, Min, Max, Product, Adasum = "mean", "sum", "min", "max", "prod", "adasum"
Compression = SimpleNamespace(
    none=SimpleNamespace(compress=lambda x: (x, None), decompress=lambda x, _: x),
    fp16=SimpleNamespace(
        compress=lambda x: (x.half() if x.is_floating_point() else x, x.dtype), decompress=torch.Tensor.to
    ),
)
allreduce, allreduce_async, allreduce_, allreduce_async_ = ops.forms(ops.allreduce)
broadcast, broadcast_async, broadcast_, broadcast_async_ = ops.forms(ops.broadcast)
allgather, allgather_async = ops.forms(ops.allgather)[:2]
alltoall, alltoall_async = ops.forms(ops.alltoall)[:2]
reducescatter, reducescatter_async = ops.forms(ops.reducescatter)[:2]
_grouped = partial(ops.forms, grouped=True)
grouped_allreduce, grouped_allreduce_async, grouped_allreduce_, grouped_allreduce_async_ = _grouped(ops.allreduce)
grouped_allgather, grouped_allgather_async = _grouped(ops.allgather)[:2]
grouped_reducescatter, grouped_reducescatter_async = _grouped(ops.reducescatter)[:2]
synchronize, poll, global_process_set, is_initialized = Handle.__call__, Handle.poll, WORLD, WORLD.included
mpi_built = mpi_enabled = mpi_threads_supported = lambda: True
gloo_built = gloo_enabled = nccl_built = ddl_built = ccl_built = rocm_built = lambda: False
cuda_built = torch.backends.cuda.is_built

_sets: list[ProcessSet] = []
_known: dict[str, Any] = {}


def _told(name: str) -> Any:
    if not _known:
        raise ValueError("call hvd.init() first")
    return _known[name]


_NAMES = ("rank", "size", "local_rank", "local_size", "cross_rank", "cross_size", "is_homogeneous", "comm")
rank, size, local_rank, local_size, cross_rank, cross_size, is_homogeneous, _comm = (partial(_told, n) for n in _NAMES)


def init(comm: Any = None, process_sets: Any = None) -> None:
    """Begin, on all ranks of an mpi4py communicator, COMM_WORLD by default."""
    from hpcdl.ranks.channel import channel

    if _known:
        return
    own, local = channel(comm), hpcdl.local_rank(comm)
    cross, even = [node[local] for node in own.nodes if local < len(node)], len({*map(len, own.nodes)}) == 1
    numbers = own.rank, own.size, local, len(own.node), cross.index(own.rank), len(cross)
    _known.update(zip(_NAMES, (*numbers, even, own.other("horovod")), strict=True))
    WORLD.ranks, WORLD.stand_ins = [*range(own.size)], {Sum: ops.with_zeros, Average: ops.with_zeros}
    for each in (WORLD, *(() if process_sets in (None, "dynamic") else process_sets)):
        add_process_set(each)
    atexit.register(shutdown)


def shutdown() -> None:
    """Finish what is under way; `init` may begin anew."""
    while _sets:
        _sets.pop().close()
    _known.clear()


def add_process_set(process_set: Any) -> ProcessSet:
    """Make a process set, or a list of ranks, ready for use; all ranks call it."""
    made = process_set if isinstance(process_set, ProcessSet) else ProcessSet(process_set)
    alike(_comm(), "process set", made.ranks)
    if made.ranks != sorted({*made.ranks} & {*range(size())}):
        raise ValueError(f"a process set has ranks from 0 to {size() - 1}, each once, not {made.ranks}")
    made.open(_comm().Create(_comm().group.Incl(made.ranks)))
    made.process_set_id = max((each.process_set_id or 0 for each in _sets), default=-1) + 1
    _sets.append(made)
    return made


def remove_process_set(process_set: ProcessSet) -> bool:
    """Was it there to be removed? All ranks call it."""
    if there := process_set in _sets[1:]:
        comm = process_set.comm
        _sets.pop(_sets.index(process_set)).close()
        comm.free()
    return there


def barrier(process_set: ProcessSet = WORLD) -> None:
    """Wait for all ranks."""
    process_set.submit("barrier", None, len)()


def join(device: int = -1) -> Any:
    """Add zeros to the others' sums and steps until all have called this; gives the rank that came last."""
    return WORLD.submit("join", None, lambda _: WORLD.last)()


def sparse_allreduce_async(tensor: Any, name: str, op: str, process_set: ProcessSet = WORLD) -> Callable[[], Any]:
    """Start the sum or the mean of sparse tensors; call what it gives for the result."""
    mine = tensor.coalesce() / process_set.size() if op == Average else tensor.coalesce()
    handle, _ = ops.allgather([mine.indices().t(), mine.values()], name, process_set)
    handle.then = lambda every: torch.sparse_coo_tensor(every[0].t(), every[1], tensor.shape, check_invariants=True)
    return handle


def broadcast_object(obj: Any, root_rank: int = 0, name: str | None = None, process_set: ProcessSet = WORLD) -> Any:
    """The root's object."""
    root = process_set.ranks.index(root_rank)
    return process_set.submit("broadcast_object", name, lambda _: process_set.comm.bcast(obj, root), root_rank)()


def allgather_object(obj: Any, name: str | None = None) -> Any:
    """A list of all ranks' objects."""
    return WORLD.submit("allgather_object", name, lambda _: WORLD.comm.allgather(obj))()


def broadcast_parameters(params: Any, root_rank: int) -> None:
    """Give all ranks the root's state_dict() or named_parameters(), in place."""
    WORLD.submit("parameters", None, lambda _: objects.broadcast_parameters(params, WORLD.comm, root=root_rank))()


def broadcast_optimizer_state(optimizer: Any, root_rank: int, model: Any = None) -> None:
    """Give all ranks the root's state and options."""
    WORLD.submit("state", None, lambda _: objects.broadcast_optimizer_state(optimizer, WORLD.comm, root=root_rank))()


def DistributedOptimizer(
    optimizer: Any,
    named_parameters: Any = None,
    compression: Any = Compression.none,
    backward_passes_per_step: int = 1,
    op: str = Average,
    gradient_predivide_factor: float = 1.0,
    num_groups: int = 0,
    groups: Any = None,
    sparse_as_dense: bool = False,
    process_set: ProcessSet = WORLD,
) -> Any:
    """Have `step()` begin with the mean or the sum of all ranks' gradients, of any number of backward passes."""
    if op not in (Average, Sum) or compression not in vars(Compression).values():
        served = f"op is Average or Sum, and compression one of hvd.Compression, not {op} and {compression}"
        raise NotImplementedError(ops.NO_ADASUM if op == Adasum else served)
    named, learnt = [*(named_parameters or ())], {p for group in optimizer.param_groups for p in group["params"]}
    if named and (unnamed := learnt - {*dict(named).values()}):
        raise ValueError(f"named_parameters has no name of its own for {len(unnamed)} of the optimiser's parameters")
    if _comm() and not process_set.included():
        return optimizer
    how = {"average": op == Average, "compare_parameters": False, "keep_sparse": True}
    wire = torch.float16 if compression is Compression.fp16 else None
    process_set.submit(
        "optimizer", None, lambda _: reducing(optimizer, named, process_set.comm, wire_dtype=wire, **how)
    )()
    kind, reduce = f"step-{len(process_set.stand_ins)}", optimizer.synchronize
    process_set.stand_ins[kind] = lambda _: (optimizer.zero_grad(), reduce(), optimizer.zero_grad())
    optimizer.synchronize = lambda: process_set.submit(kind, None, lambda _: reduce())()
    return optimizer


def start_timeline(file_path: str, mark_cycles: bool = False) -> None:
    """Write a trace from now on, as HPCDL_TRACE does; all ranks call it."""
    from hpcdl.watching.watch import watch

    watch().trace_to(str(file_path), barrier)


stop_timeline = partial(start_timeline, "")
