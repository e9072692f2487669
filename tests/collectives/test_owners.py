"""What an algorithm says of who owns what is what its rounds do; and auto takes nothing that is slow to compile."""

import random
from dataclasses import replace

import pytest

from hpcdl import collectives
from hpcdl.collectives import Span, cut
from hpcdl.collectives.schedule import block
from hpcdl.comm.nodes import group_by
from hpcdl.tuning.choice import choose_for
from hpcdl.tuning.model import BUILT_IN, Shape, predict


@pytest.mark.parametrize("collective", ["reduce_scatter", "allgather", "reduce", "broadcast"])
@pytest.mark.thorough
def test_programs_are_those_found_by_playing_every_rank(collective):
    chance = random.Random(collective)
    for _ in range(15):
        size = chance.choice([1, 2, 3, 4, 5, 7, 8, 11, 16, 21])
        nodes = group_by(chance.choices(range(chance.randint(1, 6)), k=size))
        group, root, lo = chance.sample(range(size), size), chance.randrange(size), chance.randrange(9)
        span = Span(lo, lo + chance.choice([0, 1, size - 1, size, chance.randrange(200)]))
        for name in collectives.names(size, collective, nodes):
            algorithm = collectives.find(name, size, collective, nodes)
            assert algorithm.owners is not None
            for me in [*chance.sample(range(size), min(size, 3)), root]:
                quick, played = (
                    collectives.program(collective, each, group, me, span, root)
                    for each in (algorithm, replace(algorithm, owners=None, in_order=False))
                )
                assert repr(quick) == repr(played), (name, nodes, group, me, span, root)


def test_a_block_is_that_of_the_cut():
    for span in (Span(0, 0), Span(3, 5), Span(2, 31)):
        for parts in range(1, 9):
            assert [block(span, parts, number) for number in range(parts)] == cut(span, parts)


@pytest.mark.parametrize("sizes", [(1,) * 4096, (4,) * 1023 + (1,), (128,) * 31 + (1,)], ids=len)
@pytest.mark.parametrize("kind", ["private", "device"])
def test_auto_takes_no_ring_of_thousands_and_loses_little_by_that(sizes, kind):
    shape = Shape(sizes, True)
    for nbytes in (32 << 20, 1 << 30):
        name = choose_for("allreduce", nbytes, shape, kind=kind)
        assert not name.endswith("ring") or (name != "ring" and len(sizes) == 32)
        ours, ring = (predict(each, "allreduce", nbytes, shape, kind, BUILT_IN) for each in (name, "ring"))
        assert ours < 1.25 * ring
