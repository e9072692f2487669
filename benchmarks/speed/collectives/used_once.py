"""Time a communicator's Split, one sum and Free: mpiexec -n 2 python benchmarks/speed/collectives/used_once.py"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
from mpi4py import MPI

import hpcdl

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.speed.collectives.output import save
from benchmarks.speed.collectives.timing import Contender, race

WORLD = MPI.COMM_WORLD


def used_once(allreduce: Callable[[np.ndarray, MPI.Comm], object]) -> Contender:
    """Describe the life of a communicator with this sum."""
    x = np.empty(8)

    def call() -> None:
        x.fill(WORLD.rank + 1)
        comm = WORLD.Split(0, WORLD.rank)
        allreduce(x, comm)
        comm.Free()

    return Contender(call, lambda: None, lambda _: bool((x == sum(range(WORLD.size + 1))).all()))


def main(argv: Sequence[str] | None = None) -> None:
    """Measure and print both times."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output", metavar="FILE", help="also write JSON")
    options = parser.parse_args(argv)
    theirs = used_once(lambda x, comm: comm.Allreduce(MPI.IN_PLACE, x))
    found = race(WORLD, used_once(hpcdl.allreduce), theirs, 1.0, "a new communicator", True)
    if WORLD.rank == 0:
        print("hpcdl {us:.0f} us, MPI {baseline_us:.0f} us".format(**found))
    save(WORLD, [found], options.output)


if __name__ == "__main__":
    main()
