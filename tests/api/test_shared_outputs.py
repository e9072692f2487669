"""alltoallw refuses outputs that share memory, and takes all that do not."""

from contextlib import nullcontext
from itertools import combinations
from random import Random

import numpy as np
import pytest

import hpcdl

pytestmark = pytest.mark.ranks(3)


def alltoallw(form, x, out, comm):
    if form == "plan":
        with hpcdl.plan_alltoallw(x, out, comm) as plan:
            return plan()
    return hpcdl.ialltoallw(x, out, comm).result() if form == "i" else hpcdl.alltoallw(x, out, comm)


def random_block(random):
    """The index of 2 x 2 elements of a 6 x 6 matrix."""
    corners = (random.randrange(4), random.choice([1, 2])), (random.randrange(4), random.choice([1, 2]))
    return tuple(slice(start, start + step + 1, step) for start, step in corners)


@pytest.mark.parametrize("library", ["numpy", "torch"])
def test_random_views_on_one_rank_are_refused_by_all_exactly_if_they_share_an_element(comm, library):
    zeros = pytest.importorskip(library).zeros
    random, refusals = Random(0), 0
    for number in range(90):
        blocks = [random_block(random) for _ in range(comm.size)]
        elements = [{*np.arange(36).reshape(6, 6)[block].flat} for block in blocks]
        is_shared = any(first & second for first, second in combinations(elements, 2))
        refusals += is_shared
        matrix = zeros((6, 6))
        out = [matrix[block] if comm.rank == 1 else zeros((2, 2)) for block in blocks]
        with pytest.raises(ValueError, match="share memory") if is_shared else nullcontext():
            alltoallw(("plain", "i", "plan")[number % 3], [zeros((2, 2)) + comm.rank + 1] * comm.size, out, comm)
        assert all((piece == (0 if is_shared else rank + 1)).all() for rank, piece in enumerate(out))
    assert 10 < refusals < 80


def test_one_array_for_all_ranks_is_refused_unless_it_is_empty(comm):
    with pytest.raises(ValueError, match=r"out\[0\] and out\[1\] share memory"):
        hpcdl.alltoallw([np.ones(2)] * comm.size, [np.zeros(2)] * comm.size, comm)
    hpcdl.alltoallw([np.ones(0)] * comm.size, [np.zeros(0)] * comm.size, comm)


def test_blocks_of_columns_stay_in_the_kernel(comm, monkeypatch):
    from hpcdl.comm.channel import channel
    from hpcdl.runtime.counts import call, shortcut

    if shortcut.route_of(channel(comm)) is None:
        pytest.skip("no C kernel")
    monkeypatch.delitem(call.KINDS, "alltoallw")
    for axis in 1, 2:
        out = np.split(np.zeros((2, 6, 6)), comm.size, axis)
        hpcdl.alltoallw([np.full(24, comm.rank + 1.0)] * comm.size, out, comm)
        assert all((piece == rank + 1).all() for rank, piece in enumerate(out))
