"""Run NCCL's all-reduce as a benchmark baseline, through CuPy or torch.distributed."""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from hpcdl.arrays.host import Array
from hpcdl.cli.bench.gpu import Gpu, sharing
from hpcdl.cli.bench.peer import TORCH_OPS, process_group, why_inexact
from hpcdl.cli.collective_errors import Refused, in_a_line, refuse_if
from hpcdl.comm.waits import watched
from hpcdl.runtime.gpu.nccl.library import SHARED_GPU_REMEDY, how_to_install

if TYPE_CHECKING:
    from mpi4py import MPI


TYPES = ("int8", "uint8", "int32", "uint32", "int64", "uint64", "float16", "bfloat16", "float32", "float64")


class Nccl(NamedTuple):
    """An NCCL communicator of the ranks."""

    description: str
    """NCCL's version and the library through which it is called."""
    bind: Callable[[Array, Array], Callable[[], object]]
    """Returns a call that launches the all-reduce of the first array into the second, on the current stream."""


def why_not_on_these_gpus(comm: MPI.Intracomm, gpu: Gpu) -> str | None:
    """Return a sentence if several ranks share a GPU, and NCCL has not been told to allow that (a collective call)."""
    ranks = max(sharing(comm, gpu).values())
    is_allowed = all(watched(comm).allgather(os.environ.get("NCCL_MULTI_RANK_GPU_ENABLE") == "1"))
    return None if ranks == 1 or is_allowed else f"{ranks} ranks share a GPU: {SHARED_GPU_REMEDY}"


@contextmanager
def nccl(comm: MPI.Intracomm, gpu: Gpu, op: str, dtype: str, in_place: bool) -> Iterator[Nccl]:
    """Create and test an NCCL communicator for all-reduces with `op` on `dtype`, and destroy it on exit.

    Raise Refused on all ranks, with the reason, if NCCL cannot be used.
    """
    if problem := why_not_on_these_gpus(comm, gpu):
        raise Refused(problem)
    if dtype not in TYPES:
        raise Refused(f"NCCL has no {dtype}")
    if problem := why_inexact("NCCL", comm.size, op, dtype):
        raise Refused(problem)
    if gpu.library == "torch" and not in_place:
        raise Refused("torch.distributed has no all-reduce out of place")
    with ExitStack() as stack:
        communicator = (_by_cupy if gpu.library == "cupy" else _by_torch)(comm, gpu, op, dtype, stack)
        # Try a one-element all-reduce. `bind` returns the function that launches it.
        x = gpu.empty(1, dtype)
        _run_or_refuse(comm, communicator.bind(x, x))
        _run_or_refuse(comm, gpu.device.synchronize)
        yield communicator


def _run_or_refuse[Result](comm: MPI.Intracomm, step: Callable[[], Result]) -> Result:
    """Call `step` and return its result. Raise Refused on all ranks if it raises on any (a collective call)."""
    result, problem = None, None
    try:
        result = step()
    except Exception as error:
        problem = f"NCCL does not work: {in_a_line(error)}"
    refuse_if(comm, problem)
    return cast("Result", result)


def _import_cupy_nccl() -> Any:
    """Import CuPy's NCCL module without its warnings."""
    with warnings.catch_warnings(action="ignore"):  # several lines on each rank, if libnccl is missing
        from cupy.cuda import nccl
    return nccl


def _by_cupy(comm: MPI.Intracomm, gpu: Gpu, op: str, dtype: str, stack: ExitStack) -> Nccl:
    """Create an NCCL communicator through CuPy, to be destroyed when `stack` closes (a collective call).

    Raise Refused on all ranks if that fails.
    """
    api = _run_or_refuse(comm, _import_cupy_nccl)
    missing = f"CuPy cannot load NCCL; use --buffers torch, or {how_to_install()}"
    refuse_if(comm, None if api.available else missing)
    unique_id = watched(comm).bcast(_run_or_refuse(comm, lambda: api.get_unique_id() if comm.rank == 0 else None))

    def connect() -> Any:
        """Join the NCCL communicator with rank 0's unique ID, and register its clean-up."""
        group = api.NcclCommunicator(comm.size, unique_id, comm.rank)
        stack.callback(group.destroy)  # also if another rank has failed
        return group

    group = _run_or_refuse(comm, connect)
    datatype, reduce_op = (getattr(api, f"NCCL_{name.upper()}") for name in (dtype, op))

    def bind(x: Array, out: Array) -> Callable[[], object]:
        """Return a function that launches NCCL's all-reduce of `x` into `out` on the current stream."""
        return partial(
            group.allReduce, x.data.ptr, out.data.ptr, x.size, datatype, reduce_op, gpu.device.current_stream().ptr
        )

    code = api.get_version()
    major, remainder = divmod(code, 10000 if code >= 20900 else 1000)  # the minor number has two digits from 2.9 on
    return Nccl(f"{major}.{remainder // 100}.{remainder % 100}, through CuPy", bind)


def _by_torch(comm: MPI.Intracomm, gpu: Gpu, op: str, dtype: str, stack: ExitStack) -> Nccl:
    """Create a torch.distributed group with the NCCL backend, to be destroyed when `stack` closes.

    This is a collective call, which raises Refused on all ranks if it fails. The group's all-reduce is always in place.
    """
    import torch
    from torch import distributed

    has_nccl = distributed.is_available() and distributed.is_nccl_available()
    refuse_if(comm, None if has_nccl else f"torch {torch.__version__} was built without NCCL")
    group = process_group(comm, "nccl", device_id=torch.device(gpu.device.name))
    _run_or_refuse(comm, partial(stack.enter_context, group))
    reduce_op = getattr(distributed.ReduceOp, TORCH_OPS[op])
    version = ".".join(map(str, torch.cuda.nccl.version()))  # type: ignore[no-untyped-call]
    return Nccl(f"{version}, through torch.distributed", lambda x, _: partial(distributed.all_reduce, x, reduce_op))
