"""Tensors in memory that all ranks of a node map."""

from __future__ import annotations

import ctypes
import math
import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

import torch

if TYPE_CHECKING:
    from mpi4py import MPI


def empty(shape: int | Sequence[int], dtype: torch.dtype | None = None, comm: MPI.Comm | None = None) -> torch.Tensor:
    """Return a CPU tensor in node-shared memory, like `hpcdl.empty`. The default type is torch's."""
    # Importing it starts MPI, which a data loader's worker must not.
    from hpcdl.comm.alone import self_if_unconnected
    from hpcdl.runtime.host.shared_arrays import room_for

    kind = torch.get_default_dtype() if dtype is None else dtype
    lengths, memory, place = room_for(shape, lambda: str(kind).removeprefix("torch."), self_if_unconnected(comm))
    size = math.prod(lengths)
    # frombuffer refuses to make a tensor of nothing.
    return torch.frombuffer(memory, dtype=kind, count=max(size, 1), offset=place)[:size].view(lengths)


def zeros(shape: int | Sequence[int], dtype: torch.dtype | None = None, comm: MPI.Comm | None = None) -> torch.Tensor:
    """Return a zero-filled CPU tensor in node-shared memory; the same as `empty`."""
    return empty(shape, dtype, comm)


def of_all_ranks(vector: torch.Tensor, comm: MPI.Comm) -> list[torch.Tensor]:
    """Every rank's vector of one call of `empty`; none unless all ranks share their memory."""
    from hpcdl.comm.channel import channel

    place = channel(comm).find(vector.data_ptr(), vector.nbytes)
    if place is None or len(place.memory.ranks) < comm.size:
        return []
    memory, offset = place
    starts = [memory.places[rank] + offset for rank in memory.ranks]
    return [torch.frombuffer(memory, dtype=vector.dtype, count=len(vector), offset=start) for start in starts]


def keep_freed_memory() -> None:
    """Have glibc's malloc keep up to 1 GiB that this process has freed, unless the user has set its variables.

    Else, by the chance of the heap's layout, it gives gradients' pages back in every step and faults them in again.
    """
    _tune_malloc(trim_bytes=1 << 30, map_bytes=32 << 20)  # the most that it would map by itself


def return_freed_memory() -> None:
    """Have glibc's malloc give each large tensor pages of its own, unless the user has set its variables.

    Blocks that are gathered and freed in turn otherwise leave holes in the heap, which add up to the whole model.
    """
    _tune_malloc(trim_bytes=16 << 20, map_bytes=128 << 10)


def _tune_malloc(*, trim_bytes: int, map_bytes: int) -> None:
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt and not {"MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_"} & os.environ.keys():
        mallopt(-1, trim_bytes)  # M_TRIM_THRESHOLD
        mallopt(-3, map_bytes)  # M_MMAP_THRESHOLD
