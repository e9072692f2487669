"""On GPU tensors, the reference hooks train as one process does, and give the wrapper's weights bit for bit."""

import pytest

pytest.importorskip("torch", reason="torch is not installed")

import reference_hooks

pytestmark = pytest.mark.thorough


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("algorithm", ["ring", "auto"])
@pytest.mark.exhaustive(but="ring-np2")
def test_the_weights_are_the_wrappers(comm, gpu, algorithm):
    reference_hooks.check(comm, gpu, algorithm, bucket_cap_mb=0)
