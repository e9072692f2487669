"""Time hpcdl's messages beside mpi4py's, on two ranks: mpiexec -n 2 python benchmarks/speed/messages/ranks.py [SECONDS]

Each case runs for about SECONDS, in blocks that alternate between the two libraries. It prints one line of JSON.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from statistics import median

import numpy as np
from mpi4py import MPI

import hpcdl

SIZES = 8, 4 << 10, 256 << 10, 16 << 20
BLOCKS = 21


def cases(comm: MPI.Intracomm, nbytes: int) -> dict[str, tuple[Callable[[], object], Callable[[], object]]]:
    """Return each case's step by mpi4py and by hpcdl. In a step, each rank sends one message and receives one."""
    x = np.ones(nbytes // 8)
    y = np.ones(nbytes // 8)
    peer = 1 - comm.rank
    if comm.rank == 0:
        round_trip = (
            lambda: (comm.Send(x, peer), comm.Recv(y, peer)),
            lambda: (hpcdl.send(x, peer, comm), hpcdl.recv(y, peer, comm)),
        )
    else:
        round_trip = (
            lambda: (comm.Recv(y, peer), comm.Send(x, peer)),
            lambda: (hpcdl.recv(y, peer, comm), hpcdl.send(x, peer, comm)),
        )
    return {
        "`send`, `recv`": round_trip,
        "`sendrecv`": (lambda: comm.Sendrecv(x, peer, 0, y, peer), lambda: hpcdl.sendrecv(x, peer, peer, comm, out=y)),
        "`irecv`, `isend`, `waitall`": (
            lambda: MPI.Request.Waitall([comm.Irecv(y, peer), comm.Isend(x, peer)]),
            lambda: hpcdl.waitall([hpcdl.irecv(y, peer, comm), hpcdl.isend(x, peer, comm)]),
        ),
    }


def step_s(comm: MPI.Intracomm, step: Callable[[], object], repeats: int) -> float:
    """Return the mean time of a step on the slower rank."""
    comm.Barrier()
    start = time.perf_counter()
    for _ in range(repeats):
        step()
    return comm.allreduce(time.perf_counter() - start, MPI.MAX) / repeats


def main() -> None:
    """Time every case, and print the medians on rank 0."""
    seconds = float(sys.argv[1]) if sys.argv[1:] else 0.7
    comm = MPI.COMM_WORLD
    rows = []
    for nbytes in SIZES:
        for name, steps in cases(comm, nbytes).items():
            for step in steps:  # warm-up
                step_s(comm, step, 2)
            repeats = max(1, int(seconds / BLOCKS / sum(step_s(comm, step, 2) for step in steps)))
            blocks = [[step_s(comm, step, repeats) for step in steps] for _ in range(BLOCKS)]
            mpi4py_s, hpcdl_s = map(median, zip(*blocks, strict=True))
            rows.append({"calls": name, "nbytes": nbytes, "mpi4py_s": mpi4py_s, "hpcdl_s": hpcdl_s})
    if comm.rank == 0:
        vendor, version = MPI.get_vendor()
        print(json.dumps({"mpi": f"{vendor} {'.'.join(map(str, version))}", "rows": rows}))


if __name__ == "__main__":
    main()
