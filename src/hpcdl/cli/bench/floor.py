"""hpcdl bench --floor: the time that memory allows for any all-reduce inside a node."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpcdl.cli.bench.measure import UFUNCS, NumPyArray, Timed

if TYPE_CHECKING:
    from mpi4py import MPI

TILE_BYTES = 256 << 10


def two_barriers(comm: MPI.Intracomm) -> None:
    """What tells the ranks that all have come, and that all have done their share."""
    comm.Barrier()
    comm.Barrier()


def add_and_copy(op: str, x: NumPyArray, out: NumPyArray, size: int) -> None:
    """What any all-reduce in shared memory must do for a rank: combine its slice of all buffers, hand it to all.

    Here on this rank's own memory, which stands for the slices of `size` buffers, tile by tile; x and out may be one.
    """
    ufunc = UFUNCS[op]
    length = x.size // size
    tile = TILE_BYTES // x.itemsize
    sources = [x[rank * length : (rank + 1) * length] for rank in range(size)]
    targets = [out[rank * length : (rank + 1) * length] for rank in range(size)]
    for lo in range(0, length, tile):
        part = slice(lo, lo + tile)
        total = sources[0][part]
        for source in sources[1:]:
            total = ufunc(total, source[part], out=targets[0][part])
        for target in targets[1:]:
            target[part] = total


def floor(work: Timed, barriers: Timed, size: int, cores: int) -> Timed:
    """The least time of an all-reduce in memory: each rank's work, on so many cores for all, and two barriers."""
    ranks_per_core = size / min(size, cores)
    return Timed(
        [
            ranks_per_core * work_s + barriers_s
            for work_s, barriers_s in zip(work.seconds, barriers.seconds, strict=True)
        ]
    )
