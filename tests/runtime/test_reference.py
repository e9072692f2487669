"""The fast path gives the bits of the reference executor, which takes a schedule straight to Isend and Irecv."""

import random

import numpy as np
import pytest
from cases import call
from pretended import on_nodes

import hpcdl
from hpcdl import collectives
from hpcdl.collectives import COLLECTIVES
from hpcdl.collectives.catalogue import FLAT, SCANS
from hpcdl.runtime.reference import execute

pytestmark = [pytest.mark.ranks(2, 3, 4, 7), pytest.mark.thorough(only=["np4", "np7"])]


@pytest.mark.parametrize("name", [*FLAT, "radix", "by_node", "by_master", "by_node:stream", "by_master:stream"])
@pytest.mark.exhaustive(only=["np7", "np4"])
def test_the_fast_path_gives_the_bits_of_the_reference(comm, monkeypatch, name):
    monkeypatch.setattr("hpcdl.settings.SHARED", False)  # in shared memory, by_node adds in rank order instead
    dice, rank, size = random.Random(name), comm.rank, comm.size
    sizes = [size - size // 2, size // 2] if "by_" in name else [1] * size
    name = "folded" if name == "halving" and size & (size - 1) else name
    with on_nodes(comm, "+".join(map(str, sizes))) as on:
        for collective in (*COLLECTIVES, *SCANS):
            if name not in collectives.names(size, collective, collectives.packed(sizes, range(size))) + ["radix"] * (
                collective == "allreduce"
            ):
                continue
            for n in (0, dice.randrange(1, 3 * size), dice.randrange(50_000, 150_000)):
                root, dtype = dice.randrange(size), dice.choice(["float32", "float64"])
                rooted = {"root": root} if collective in ("reduce", "broadcast") else {}
                x = np.random.default_rng([rank, n]).normal(size=n).astype(dtype)
                make = (
                    collectives.radix_schedule
                    if name == "radix"
                    else lambda *a, **k: collectives.schedule(name, *a, **k)
                )
                execute(make(size, n, nodes=sizes, collective=collective, **rooted), expected := x.copy(), on)
                result = call(collective, "plain", x, on, algorithm=name, **rooted)
                if result is not None:
                    expected = expected[hpcdl.share(n, on)] if collective == "reduce_scatter" else expected
                    assert result.tobytes() == expected.tobytes(), (collective, n)


def test_16_bit_floats_are_the_references_float32_sum_rounded_once(comm):
    x = np.random.default_rng(comm.rank).normal(size=1001).astype("float16")
    execute(collectives.schedule("ring", comm.size, x.size), expected := x.astype("float32"), comm)
    assert hpcdl.allreduce(x, comm, algorithm="ring").tobytes() == expected.astype("float16").tobytes()
