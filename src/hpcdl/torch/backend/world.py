"""MPI's world for a process group that names the backend hpcdl. Importing this starts no MPI."""

from __future__ import annotations

from typing import Any

from torch import distributed as dist

from hpcdl.errors import HpcdlError
from hpcdl.launch import bootstrap
from hpcdl.launch.gloo import is_default_ours, start_mpi
from hpcdl.launch.private import set_group_count


def prepare(backend_options: Any) -> None:
    """Start MPI for a group that names hpcdl, unless a launcher does. Raise HpcdlError on all ranks if it cannot be."""
    rank, size, members = (
        backend_options.group_rank,
        backend_options.group_size,
        [*backend_options.global_ranks_in_group],
    )
    is_first = not members or (not is_default_ours() and members == [*range(dist.get_world_size())])
    if is_first and 0 <= rank < size and not bootstrap.has_launcher():
        try:
            start_mpi(backend_options.store, rank, size, backend_options.timeout.total_seconds())
        except bootstrap.RefusedError as error:
            if not members:  # torch counts failed attempts too, and only ranks with equal counts meet in the next group
                set_group_count(0)
            raise error.__cause__ or HpcdlError(str(error)) from None  # mpi4py's own, if it cannot load MPI
