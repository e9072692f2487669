"""A node holds 4 p + 12 bytes a parameter under a ShardedOptimizer."""

import sys

import pytest
from pages import ROOT

torch = pytest.importorskip("torch", reason="torch is not installed")

sys.path.append(str(ROOT / "benchmarks"))

from sharded import bytes_per_parameter  # noqa: E402


@pytest.mark.thorough
@pytest.mark.ranks(2)
@pytest.mark.timeout(120)
def test_memory_while_training_saving_and_resuming(comm, folder):
    expected = 4 * comm.size + 12
    found = bytes_per_parameter(comm, folder)
    assert 12 <= found.pop("loading") <= 1.15 * expected  # there are no gradients yet
    assert found == pytest.approx(
        dict.fromkeys(["training", "between steps", "saving", "next step"], expected), rel=0.15
    )
