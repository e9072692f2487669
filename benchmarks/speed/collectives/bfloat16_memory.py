"""Extra peak memory of a large bfloat16 sum.

    mpiexec -n 2 python benchmarks/speed/collectives/bfloat16_memory.py --algorithm ring

One algorithm per launch, because a second one would reuse the scratch memory of the first.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

import torch
from mpi4py import MPI

import hpcdl

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.speed.collectives.data import fill, matches, pattern, summed
from benchmarks.speed.collectives.output import save
from benchmarks.speed.collectives.peak_memory import growth
from benchmarks.speed.collectives.timing import require
from hpcdl.cli.arguments import parse_bytes
from hpcdl.tuning.units import show_bytes

CALLS = 3


def main(argv: Sequence[str] | None = None) -> None:
    """Measure the first sums of a process, so that hpcdl's set-up and the shared memory it touches count too."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", type=parse_bytes, default="64MiB")
    parser.add_argument("--algorithm", default="auto")
    parser.add_argument("--output", metavar="FILE", help="also write JSON")
    options = parser.parse_args(argv)
    comm = MPI.COMM_WORLD
    torch.set_num_threads(1)
    x = torch.empty(options.size // 2, dtype=torch.bfloat16)
    fill(x, pattern(comm.rank, x.dtype))
    mine = growth(lambda: [hpcdl.allreduce(x, algorithm=options.algorithm) for _ in range(CALLS)])
    require(comm, matches(x, summed(comm.size, x.dtype, CALLS)), f"bfloat16, {options.algorithm}")
    grown = comm.allreduce(mine, op=MPI.MAX)
    if comm.rank == 0:
        print(f"{show_bytes(options.size)}, {options.algorithm}: a rank's peak memory grew by {grown / 2**20:.1f} MiB")
    save(comm, [{"size": options.size, "algorithm": options.algorithm, "growth_bytes": grown}], options.output)


if __name__ == "__main__":
    main()
