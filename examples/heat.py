"""Solve the heat equation on GPUs, with a halo exchange of CuPy arrays: mpiexec -n 2 python heat.py

Each rank holds some columns of a plate whose upper edge is hot. It needs no CUDA-aware MPI.
"""

import cupy
import numpy as np
from mpi4py import MPI

import hpcdl

ROWS, COLUMNS, STEPS = 24, 32, 40


def solve(comm):
    """Return the plate's temperatures on rank 0, column by column."""
    columns = hpcdl.share(COLUMNS, comm)
    u = cupy.zeros((ROWS + 2, columns.stop - columns.start + 2))  # with the plate's edge or a halo on each side
    u[0] = 100
    left = comm.rank - 1 if comm.rank > 0 else MPI.PROC_NULL
    right = comm.rank + 1 if comm.rank < comm.size - 1 else MPI.PROC_NULL
    for _ in range(STEPS):
        hpcdl.sendrecv(u[:, 1], left, right, comm, out=u[:, -1])
        hpcdl.sendrecv(u[:, -2], right, left, comm, out=u[:, 0])
        inner = u[1:-1, 1:-1]
        inner += 0.2 * (u[:-2, 1:-1] + u[2:, 1:-1] + u[1:-1, :-2] + u[1:-1, 2:] - 4 * inner)
    return hpcdl.gatherv(u.get()[1:-1, 1:-1].T, comm)


cupy.cuda.Device(hpcdl.local_rank() % cupy.cuda.runtime.getDeviceCount()).use()
plate = solve(MPI.COMM_WORLD)
if hpcdl.rank() == 0:
    np.testing.assert_array_equal(plate, solve(MPI.COMM_SELF))
    print(f"mean temperature {plate.mean():.6f} on {hpcdl.size()} ranks, and every value equals that of one process")
