"""A named algorithm whose first round travels in the check gives the same bits, and the same errors, as without."""

import random
from itertools import product

import numpy as np
import pytest
from pretended import on_nodes

import hpcdl
from hpcdl import collectives
from hpcdl.collectives import Reduce, Send

NODES = {2: ["1+1"], 3: ["2+1", "1+2", "0,1,0", "1+1+1"], 4: ["2+2", "3+1"], 5: ["2+3", "0,1,2,1,0"]}
pytestmark = [pytest.mark.ranks(*NODES), pytest.mark.thorough(only=["np4", "np5"])]


def backwards(group, me, span):
    """A user's algorithm: a chain from the last rank to the first."""
    if me < len(group) - 1:
        yield (Reduce(group[me + 1], span),)
    if me:
        yield (Send(group[me - 1], span),)
    return span._replace(hi=span.lo) if me else span


def layouts(comm):
    names = [name for name in ("ring", "halving", "binary_blocks", "direct") if name in collectives.names(comm.size)]
    for nodes in NODES[comm.size]:
        with on_nodes(comm, nodes) as on:
            yield on, [*names, backwards]


@pytest.mark.thorough(but="np2")
@pytest.mark.exhaustive(but=["np2", "np3"])
def test_calls_in_flight_give_the_bits_of_a_plan_which_has_no_check(comm):
    dice = np.random.default_rng(comm.rank)
    for on, algorithms in layouts(comm):
        works, expected = [], []
        for algorithm, n, (dtype, op) in product(algorithms, (1, 1001, 14_000), (("f4", "mean"), ("f2", "sum"))):
            x = dice.normal(0, 99, n).astype(dtype)
            with hpcdl.plan_allreduce(right := x.copy(), on, op=op, algorithm=algorithm) as plan:
                plan()
            out = hpcdl.allreduce(x, on, op=op, algorithm=algorithm, out=np.empty_like(x))
            assert out.tobytes() == right.tobytes(), (algorithm, n, dtype)
            works += [(x, {"op": op, "algorithm": algorithm}), (np.ones(3), {})]
            expected += [right, np.full(3, float(comm.size))]
        started = [hpcdl.iallreduce(x, on, **options) for x, options in works]
        assert [work.result().tobytes() for work in reversed(started)] == [x.tobytes() for x in reversed(expected)]


def test_one_rank_that_differs_gives_all_an_error_and_changes_no_array(comm):
    dice = random.Random(0)
    for on, algorithms in layouts(comm):
        kinds = [*product([*algorithms, "auto"], (2, 1000, 14_000, 100_000), ("f4", "f2"))]
        for odd in [*range(comm.size)] * 4:
            algorithm, n, dtype = dice.sample(kinds, 2)[comm.rank == odd]
            x = np.ones(n, dtype)
            with pytest.raises(hpcdl.MismatchError) as caught:
                hpcdl.allreduce(x, on, algorithm=algorithm)
            assert (x == 1).all() and len(set(comm.allgather(str(caught.value)))) == 1
            assert (hpcdl.allreduce(np.ones(9), on, algorithm="ring") == comm.size).all()
