"""Where reproducibility.md promises it, an element's sum has the bits of a loop over the ranks, in any array."""

import random

import numpy as np
import pytest
from cases import call
from pretended import on_nodes

import hpcdl


@pytest.mark.ranks(3)
@pytest.mark.parametrize(
    ("algorithm", "nodes"), [("auto", "3"), ("shared", "3"), ("stream", "3"), ("stream", "2+1"), ("stream", "1+1+1")]
)
@pytest.mark.thorough(but=["auto-3", "shared-3"])
def test_a_sum_depends_on_neither_length_nor_place(comm, algorithm, nodes):
    generator = random.Random(algorithm + nodes)
    with on_nodes(comm, nodes) as placed:
        for dtype, op in (("float32", "sum"), ("float64", "mean"), ("float16", "mean")):
            terms = [np.random.default_rng(rank).standard_normal(200_000).astype(dtype) for rank in range(3)]
            total = (terms[0].astype("float32" if dtype == "float16" else dtype) + terms[1]) + terms[2]
            total = (total / 3 if op == "mean" else total).astype(dtype)
            for n in (1, generator.randrange(2, 200), generator.randrange(5000, 50_000), 190_000):
                start, form = generator.randrange(1000), generator.choice(("plain", "i", "plan"))
                mine, right = terms[comm.rank][start : start + n], total[start : start + n]
                for name in ("allreduce", "reduce_scatter", "reduce"):
                    result = call(name, form, mine.copy(), placed, op=op, algorithm=algorithm)
                    part = right[hpcdl.share(n, placed)] if name == "reduce_scatter" else right
                    assert result is None or result.tobytes() == part.tobytes(), (name, dtype, n)
