"""One all-reduce by mpi4py."""

import numpy
from mpi4py import MPI

MPI.COMM_WORLD.Allreduce(MPI.IN_PLACE, numpy.ones(4))
