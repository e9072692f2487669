"""hpcdl bench --peer gloo: time torch.distributed's all-reduce as a baseline, in the same processes."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from hpcdl.arrays.host import Array
from hpcdl.cli.bench.measure import MOST_ROUNDING_RANKS
from hpcdl.cli.collective_errors import in_a_line, refuse_if
from hpcdl.comm.waits import watched

if TYPE_CHECKING:
    from mpi4py import MPI

type Peer = Callable[[Array], Callable[[], object]]
"""Takes an array, and returns a function that all-reduces it in place."""

TORCH_OPS = {"sum": "SUM", "prod": "PRODUCT", "min": "MIN", "max": "MAX"}


def why_inexact(library: str, size: int, op: str, dtype: str) -> str | None:
    """Return why the result of a library that rounds every partial sum cannot be checked on `size` ranks, or None."""
    most_ranks = MOST_ROUNDING_RANKS.get(dtype, size)
    if op == "sum" and size > most_ranks:
        return f"{library} rounds each partial sum to {dtype}, which can be checked on up to {most_ranks} ranks"
    return None


@contextmanager
def process_group(comm: MPI.Intracomm, backend: str, **options: Any) -> Iterator[None]:
    """Create torch.distributed's default process group on the ranks of `comm`, and destroy it on exit.

    The ranks connect through a TCPStore on rank 0, whose port is broadcast over MPI.
    """
    from torch import distributed

    from hpcdl.launch.environment import reachable
    from hpcdl.launch.store import listening_descriptor

    os.environ.pop("HPCDL_REPLACE_GLOO", None)  # time the real gloo, not hpcdl's replacement
    host = reachable(comm)
    store = None
    make_store = distributed.TCPStore  # type: ignore[attr-defined]
    if comm.rank == 0:
        descriptor, port = listening_descriptor(host)
        store = make_store(host, port, comm.size, True, wait_for_workers=False, master_listen_fd=descriptor)
    port = watched(comm).bcast(store and store.port)
    watched(comm).Barrier()  # rank 0 must finish sending the broadcast before it blocks in torch
    store = store or make_store(host, port, comm.size, False)
    distributed.init_process_group(backend, store=store, rank=comm.rank, world_size=comm.size, **options)
    try:
        yield
    finally:
        distributed.destroy_process_group()


@contextmanager
def gloo(comm: MPI.Intracomm, op: str = "sum", dtype: str = "float32") -> Iterator[Peer]:
    """Create a gloo process group, and yield a function that binds its in-place all-reduce to a host array.

    Raise Refused on all ranks if torch is missing, or if gloo cannot reduce this type.
    """
    problem = why_inexact("--peer gloo", comm.size, op, dtype)
    try:
        import torch
        from torch import distributed
    except ImportError as error:
        problem = f"--peer gloo needs PyTorch: pip install 'hpcdl[torch]' ({error})"
    refuse_if(comm, problem)
    reduce_op = getattr(distributed.ReduceOp, TORCH_OPS[op])

    def peer(x: Array) -> Callable[[], object]:
        """Return a function that all-reduces `x` in place with gloo."""
        return partial(distributed.all_reduce, torch.as_tensor(x), reduce_op)

    with process_group(comm, "gloo"):
        try:
            peer(torch.ones(1, dtype=getattr(torch, dtype)))()
        except (RuntimeError, TypeError) as error:
            problem = f"--peer gloo: {in_a_line(error)}"
        refuse_if(comm, problem)
        yield peer
