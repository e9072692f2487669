"""hpcdl bench --floor: a lower bound on the time of any all-reduce within a node, set by its memory."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpcdl.cli.bench.measure import UFUNCS, NumPyArray, Timed

if TYPE_CHECKING:
    from mpi4py import MPI

TILE_BYTES = 256 << 10


def two_barriers(comm: MPI.Intracomm) -> None:
    """Run the two barriers that any shared-memory all-reduce needs: inputs are ready, and results are complete."""
    comm.Barrier()
    comm.Barrier()


def add_and_copy(op: str, x: NumPyArray, out: NumPyArray, size: int) -> None:
    """Do one rank's memory operations of a shared-memory all-reduce on `size` ranks, without communicating.

    That rank would reduce its slice of all ranks' buffers, and copy the result into each of them. Here `size` slices of
    its `x` and `out` take their place, in tiles that fit the cache. `out` may be `x`.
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
    """Return a lower bound on a shared-memory all-reduce's time, for each repetition of the benchmark.

    `work` times one rank's additions and copies, and `barriers` the two that say "inputs ready" and "results ready".
    If the `size` ranks outnumber the `cores`, the work is multiplied by the number of ranks per core.
    """
    ranks_per_core = size / min(size, cores)
    return Timed(
        [
            ranks_per_core * work_s + barriers_s
            for work_s, barriers_s in zip(work.seconds, barriers.seconds, strict=True)
        ]
    )
