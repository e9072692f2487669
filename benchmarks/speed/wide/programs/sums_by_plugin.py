"""As many tests as the variable TESTS says, on ranks that hpcdl's plugin starts."""

import os

import numpy  # noqa: F401  # as a real test would
import pytest


@pytest.mark.ranks(2)
@pytest.mark.parametrize("n", range(int(os.environ["TESTS"])))
def test_sum(comm, n):
    """Both ranks count."""
    assert comm.allreduce(n) == 2 * n
