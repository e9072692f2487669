"""A sampler for evaluation, which gives each sample to exactly one rank."""

from __future__ import annotations

from collections.abc import Iterator, Sized
from typing import TYPE_CHECKING

from torch.utils.data import Sampler

from hpcdl.data import part

if TYPE_CHECKING:
    from mpi4py import MPI


class ExactSampler(Sampler[int]):
    """Gives each sample to exactly one rank, in order: shards differ by at most one sample, and may be empty.

    Pass a dataset or its length, the same on all ranks, and either a communicator (MPI.COMM_WORLD by default) or
    `rank=` and `size=`, which need no MPI. A metric over all samples (`average_metrics`, weighted by samples) then does
    not depend on the number of ranks. This is not a collective call: an invalid argument raises ValueError or TypeError
    on this rank only.

    Training instead needs the same number of batches on all ranks. For that, use torch's sampler, which pads:
    `DistributedSampler(dataset, num_replicas=comm.size, rank=comm.rank)`, with `set_epoch(epoch)` before each epoch.
    """

    def __init__(
        self,
        dataset_or_length: Sized | int,
        comm: MPI.Comm | None = None,
        *,
        rank: int | None = None,
        size: int | None = None,
    ) -> None:
        length = dataset_or_length if isinstance(dataset_or_length, int) else _length(dataset_or_length)
        if length < 0:
            raise ValueError(f"the dataset's length must be non-negative, got {length}")
        if (rank is None) != (size is None) or (rank is not None and comm is not None):
            raise ValueError(f"pass either comm, or both rank and size, got comm={comm}, rank={rank}, size={size}")
        if rank is None or size is None:
            if comm is None:
                # Importing it starts MPI, which a data loader's worker must not.
                from mpi4py import MPI

                from hpcdl.comm.alone import require_peers

                comm = MPI.COMM_WORLD
                require_peers(comm)
            rank, size = comm.rank, comm.size
        if not 0 <= rank < size:
            raise ValueError(f"rank must be from 0 to size - 1, got rank {rank} and size {size}")
        mine = part(length, rank, size)
        # No communicator is kept, so the sampler can be pickled.
        self.indices = range(mine.start, mine.stop)

    def __iter__(self) -> Iterator[int]:
        return iter(self.indices)

    def __len__(self) -> int:
        return len(self.indices)


def _length(dataset: Sized) -> int:
    if not hasattr(dataset, "__len__"):
        raise TypeError(
            f"a {type(dataset).__name__} has no length, so it cannot be sharded: let each rank's dataset skip the "
            "samples of the others"
        )
    return len(dataset)
