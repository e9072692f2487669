"""As many tests as the variable TESTS says, for `mpiexec -n 2 pytest`."""

import os

import numpy  # noqa: F401  # as a real test would
import pytest
from mpi4py import MPI


@pytest.mark.parametrize("n", range(int(os.environ["TESTS"])))
def test_sum(n):
    """Both ranks count."""
    assert MPI.COMM_WORLD.allreduce(n) == 2 * n
