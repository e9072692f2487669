"""Time and memory of all-reduces whose lengths never repeat.

mpiexec -n 2 python benchmarks/speed/collectives/new_lengths.py
"""

from __future__ import annotations

import argparse
import random
import sys
from collections.abc import Sequence
from pathlib import Path
from time import perf_counter

import numpy as np
from mpi4py import MPI

import hpcdl

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.speed.collectives.output import save
from benchmarks.speed.collectives.peak_memory import status_bytes
from benchmarks.speed.collectives.timing import require

SMALL = 1024  # the longest timed array, in float32
BLOCK = 32  # calls between two readings of the clock


def first_call_us(comm: MPI.Intracomm) -> float:
    """Return the median time of a sum of a small length not seen before, on the slowest rank."""
    lengths = random.Random(0).sample(range(1, SMALL + 1), SMALL)
    times = []
    for start in range(0, SMALL, BLOCK):
        lead_in, *arrays = (np.full(n, comm.rank + 1, "f4") for n in lengths[start : start + BLOCK])
        hpcdl.allreduce(lead_in)
        began = perf_counter()
        for x in arrays:
            hpcdl.allreduce(x)
        times.append(comm.allreduce(perf_counter() - began, op=MPI.MAX) / len(arrays))
        require(comm, all((x == sum(range(comm.size + 1))).all() for x in arrays), "small new lengths")
    return 1e6 * float(np.median(times))


def resident_growth(comm: MPI.Intracomm, count: int) -> list[int]:
    """Return the growth of resident memory in bytes after each tenth of so many lengths, the most of any rank."""
    # Single bytes keep the arrays short; shuffling gives every tenth the same mix of sizes.
    lengths = np.random.default_rng(0).permutation(count) + 1
    buffer, total = np.ones(count, "u1"), sum(range(comm.size + 1)) % 256
    before, grown, correct = status_bytes("VmRSS"), [], True
    for tenth in np.array_split(lengths, 10):
        for n in tenth:
            x = buffer[:n]
            x.fill((comm.rank + 1) % 256)
            hpcdl.allreduce(x)
            correct &= bool((x == total).all())
        grown.append(comm.allreduce(status_bytes("VmRSS") - before, op=MPI.MAX))
    require(comm, correct, "new lengths")
    return grown


def main(argv: Sequence[str] | None = None) -> None:
    """Measure and print both."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lengths", type=int, default=100_000, help="over which memory is watched (%(default)s)")
    parser.add_argument("--output", metavar="FILE", help="also write JSON")
    options = parser.parse_args(argv)
    comm = MPI.COMM_WORLD
    took_us, grown = first_call_us(comm), resident_growth(comm, options.lengths)
    if comm.rank == 0:
        print(f"a new length of up to {SMALL} float32: {took_us:.1f} us")
        print(f"MiB added after each tenth of {options.lengths:,} lengths:", *(f"{each / 2**20:.1f}" for each in grown))
    save(comm, [{"us": round(took_us, 2), "lengths": options.lengths, "growth_bytes": grown}], options.output)


if __name__ == "__main__":
    main()
