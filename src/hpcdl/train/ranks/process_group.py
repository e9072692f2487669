"""torch's default process group, for the strategies that are built on torch.distributed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch.distributed as dist

from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.launch import master
from hpcdl.torch import backend

if TYPE_CHECKING:
    from mpi4py import MPI


def start_process_group(comm: MPI.Intracomm | None, algorithm: Any, user: str = "a pipeline") -> None:
    """Make the ranks torch's default process group, unless there is one. It lasts until the program ends."""
    from mpi4py import MPI

    comm = comm or MPI.COMM_WORLD
    rank = dist.get_rank() if dist.is_initialized() else MPI.COMM_WORLD.rank
    size = dist.get_world_size() if dist.is_initialized() else MPI.COMM_WORLD.size
    with raise_on_all_ranks(comm):
        if (rank, size) != (comm.rank, comm.size):
            raise ValueError(
                f"{user} runs on torch's default process group, where this is rank {rank} of {size}, but it was "
                f"given a communicator where it is rank {comm.rank} of {comm.size}"
            )
    if not dist.is_initialized():
        address, port = master(comm)
        init_method = f"tcp://{address}:{port}"
        options = backend.options(algorithm=algorithm)
        dist.init_process_group(
            "hpcdl", init_method=init_method, rank=comm.rank, world_size=comm.size, pg_options=options
        )
