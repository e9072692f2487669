"""A node holds 4 p + 12 bytes a parameter under a ShardedOptimizer, and reuses the pages of activations."""

import platform
import sys

import pytest
from limits import HANG_S
from pages import ROOT

from hpcdl.testing import run_ranks

torch = pytest.importorskip("torch", reason="torch is not installed")

sys.path.append(str(ROOT))

from benchmarks.training.sharded.run import memory_of  # noqa: E402
from hpcdl.torch.sharded.drop_in import heap  # noqa: E402

pytestmark = pytest.mark.real_start


@pytest.mark.exhaustive
def test_memory_while_training_saving_and_resuming():
    """In bytes a parameter, of which 4 * 2 + 12 are needed. A further copy of the parameters adds 4."""
    found = memory_of(2, "transformer")  # new ranks, whose baseline has nothing of earlier tests
    assert 17 < found["in use"] < 23, found  # it is 20.6
    assert found["saving"] - found["between steps"] < 2, found  # it is 0
    assert 10 < found["loading"] < 20, found  # it is 13: there are no gradients yet
    # The heap's free pages add at most 2. A heap that kept 15 freed gradients a rank would add 6.
    assert max(found.values()) < 25, found


PAGE_FAULTS = """
import resource, torch
from hpcdl.torch import ShardedOptimizer
ShardedOptimizer(torch.optim.SGD(torch.nn.Linear(2, 2).parameters())).step()
for _ in range(3):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    activations = [b"x" * (24 << 20) for _ in range(6)]
    del activations
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="it is about glibc's malloc")
@pytest.mark.exhaustive
def test_activations_are_not_mapped_anew_in_each_step_unless_the_user_says_so():
    ours, users = (
        run_ranks(1, "-c", PAGE_FAULTS, env=env, timeout_s=HANG_S) for env in ({}, {"MALLOC_TRIM_THRESHOLD_": "0"})
    )
    assert int(ours.stdout) < int(users.stdout) / 10, ours.stderr + users.stderr


def test_the_heap_is_not_trimmed_again_for_pages_that_the_program_keeps_using(monkeypatch):
    trims, own = [], heap.Heap()
    monkeypatch.setattr(heap, "release_freed_memory", lambda: trims.append(step))
    for step, nbytes in enumerate([100, 120, 100, 120, 100, 120, 130]):  # noqa: B007
        monkeypatch.setattr(heap, "_private_bytes", lambda nbytes=nbytes: nbytes)
        own.after_step()
    assert trims == [1, 6]
