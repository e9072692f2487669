"""Time short calls as mpi4py programs spell them, over their plainest spelling: mpiexec -n 2 python spellings.py

The plainest spelling has plain arrays that exist already, an operation's name, and no argument that has a default.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import Any

import numpy as np
from mpi4py import MPI

import hpcdl

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.speed.collectives.output import save
from benchmarks.speed.collectives.timing import Contender, race

comm = MPI.COMM_WORLD
SUM = "allreduce(x, out=y)"
SPELLINGS = {
    "allreduce(x, comm, op=MPI.MAX, out=y)": "allreduce(x, op='max', out=y)",
    "allreduce(scalar, comm, out=y)": SUM,
    "allreduce(read_only, comm, out=y)": SUM,
    "allreduce(subclass, comm, out=y)": SUM,
    "allreduce(x, comm, out=y), allreduce(x, other, out=y)": f"{SUM}, {SUM}",
    "allreduce(zero, comm)": "allreduce(zero)",
    "iallreduce(x, comm, op=MPI.MAX, out=y).wait()": "iallreduce(x, op='max', out=y).wait()",
    "reduce(x, comm, root=0, out=y)": "reduce(x, out=y)",
    "broadcast(x, comm, root=0)": "broadcast(x)",
    "allgather(x, comm, out=whole)": "allgather(x, out=whole)",
    "reduce_scatter(whole, comm, out=y)": "reduce_scatter(whole, out=y)",
    "reduce_scatter(whole, comm, counts=counts, out=y)": "reduce_scatter(whole, out=y)",
    "scan(x, comm, out=y)": "scan(x, out=y)",
    "exscan(x, comm, out=y)": "scan(x, out=y)",
    "gather(x, comm, out=whole)": "gather(x, out=whole)",
    "scatter(whole, comm, out=y)": "scatter(whole, out=y)",
    "alltoall(many, comm, out=whole)": "alltoall(many, out=whole)",
    "gatherv(x, comm, out=whole)": "gatherv(x, out=whole)",
    "gatherv(x, comm, counts=counts, displs=displs, out=whole)": "gatherv(x, out=whole)",
    "scatterv(whole, counts, comm, out=y)": "scatterv(whole, counts, out=y)",
    "allgatherv(scalar, comm, out=whole)": "allgatherv(x, out=whole)",
    "alltoallv(many, counts, comm, out=whole)": "alltoallv(many, counts, out=whole)",
    "barrier(comm)": "barrier()",
}
"""Calls on 8 bytes for each rank, each with its baseline."""


class Subclass(np.ndarray[Any, Any]):
    """As libraries with distributed arrays have."""


def contender(call: str) -> Contender:
    """Return a call on arrays of its own. All inputs are ones, so a result is a whole number up to the ranks."""
    size, y, whole, read_only = comm.size, np.zeros(1), np.ones(comm.size), np.ones(1)
    read_only.flags.writeable = False
    names = {name: getattr(hpcdl, name) for name in hpcdl.__all__ if name in call}
    names |= {"MPI": MPI, "comm": comm, "other": comm.Dup() if "other" in call else None, "y": y, "whole": whole}
    names |= {"x": np.ones(1), "zero": np.zeros(1), "many": np.ones(size), "scalar": np.float64(1)}
    names |= {
        "read_only": read_only,
        "subclass": np.ones(1).view(Subclass),
        "counts": [1] * size,
        "displs": [*range(size)],
    }
    result = y if "out=y" in call else whole
    has_result = "out=" in call and not (call.startswith(("reduce(", "gather")) if comm.rank else "exscan" in call)
    return Contender(
        eval(f"lambda: ({call})", names),
        lambda: result.fill(0),
        lambda _: not has_result or bool(np.isin(result, range(1, size + 1)).all()),
    )


def main() -> None:
    """Measure and print each ratio."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=0.3, help="time budget of a row (%(default)s)")
    parser.add_argument("--output", metavar="FILE", help="also write JSON")
    options = parser.parse_args()
    cells = []
    for spelled, plainest in SPELLINGS.items():
        found = race(comm, contender(spelled), contender(plainest), options.seconds, spelled, short=True)
        cells.append({"row": spelled, "size": 8, "baseline": plainest, **found})
        if comm.rank == 0:
            print(f"{found['ratio']:6.2f} {found['us']:7.1f} us  {spelled}", flush=True)
    save(comm, cells, options.output)


if __name__ == "__main__":
    main()
