"""Each of the three all-reduces gives what MPI's own gives."""

import numpy as np
import pytest

import hpcdl


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("algorithm", ["ring", "halving_doubling", "binary_blocks"])
@pytest.mark.parametrize("length", [0, 1, 1001])
def test_allreduce_equals_mpi_allreduce(comm, algorithm, length):
    x = np.random.default_rng(comm.rank).integers(0, 1000, length)
    expected = np.empty_like(x)
    comm.Allreduce(x, expected)

    hpcdl.allreduce(x, comm, algorithm=algorithm)

    np.testing.assert_array_equal(x, expected)
