"""Fork during and after transfers, and print how many children could not read the arrays: `forks.py mpi|hpcdl`."""

import os
import signal
import sys
from functools import partial

import numpy as np
from mpi4py import MPI

comm, crashed = MPI.COMM_WORLD, 0


def start(x, out):
    if sys.argv[1] == "mpi":
        return partial(MPI.Request.Waitall, [comm.Irecv(out, 1 - comm.rank), comm.Isend(x, 1 - comm.rank)])
    import hpcdl

    return hpcdl.iallreduce(x, out=out, op="max").wait


signal.signal(signal.SIGSEGV, signal.SIG_DFL)  # MPI's handler can hang in a child
for n in (300_000, 300_000, 30_000):  # malloc maps the first arrays, and takes the later ones from its heap
    x, out = np.empty((2, n), np.float32)
    for value in range(2):
        x[:] = value
        wait = start(x, out)
        if not (child := os.fork()):
            os._exit(int((x != value).any()))
        wait()
        crashed += bool(os.waitpid(child, 0)[1])
        assert (out == value).all()
    del x, out, wait
if (crashed := comm.reduce(crashed)) is not None:
    print(f"crashed children: {crashed}")
