"""A short all-reduce by a named algorithm takes no round for the check alone, and sends its schedule's data."""

import random
import sys
from collections import Counter

import pytest
from pages import ROOT

from hpcdl import collectives
from hpcdl.collectives import Send
from hpcdl.kernel.instructions import HEADER_BYTES
from hpcdl.kernel.lines import Isend, Post
from hpcdl.runtime.compile.compiler import compile_call
from hpcdl.runtime.compile.first_round import opening_of
from hpcdl.runtime.compile.link import with_check
from hpcdl.runtime.proof.prove import prove

sys.path.append(str(ROOT))

from benchmarks.speed.named.rounds import calls, nodes_of, rounds

LAYOUTS = [*((1,) * size for size in range(2, 9)), (2, 2), (2, 1), (1, 2), (3, 1, 2), (4, 4), (2,) * 8]
NAMES = ("ring", "halving", "binary_blocks", "doubling")
CASES = [(name, sizes) for sizes in LAYOUTS for name in NAMES if name in collectives.names(sum(sizes))]


def rounds_of_the_check(signatures, positions):
    checked, alone = rounds(signatures, positions)
    return checked - alone


@pytest.mark.parametrize(("name", "sizes"), CASES, ids=str)
@pytest.mark.thorough
def test_the_check_adds_no_network_round(name, sizes):
    for n, dtype in ((3, "float32"), (1001, "float32"), (1001, "bfloat16"), (14_000, "float32")):
        call = calls(name, nodes_of(sizes), -(-n // (max(sizes) if name == "doubling" else 1)), dtype)
        assert rounds_of_the_check(*call) == 0, (n, dtype)
        assert "a call" in prove(*call)


@pytest.mark.thorough
@pytest.mark.parametrize(("name", "sizes"), CASES, ids=str)
def test_the_data_between_nodes_and_within_them_is_the_schedules(name, sizes):
    nodes, sent, scheduled = nodes_of(sizes), Counter(), Counter()
    node_of = {rank: node for node in nodes for rank in node}

    def link(rank, peer):
        return (rank, peer) if peer in node_of[rank] else (node_of[rank], node_of[peer])

    for rank, listing in enumerate(map(with_check, map(compile_call, *calls(name, nodes, 1000)))):
        for number, line in enumerate(line for line in listing.lines if isinstance(line, Post)):
            nbytes = line.hi - line.lo - HEADER_BYTES * (number < listing.checks)
            sent[link(rank, line.peer)] += isinstance(line, Isend) * nbytes
        for step in (step for steps in collectives.schedule(name, sum(sizes), 1000).rounds(rank) for step in steps):
            scheduled[link(rank, step.peer)] += isinstance(step, Send) * 4 * step.span.size
    assert +sent == +scheduled


@pytest.mark.parametrize(
    ("name", "sizes", "n", "kept"),
    [("halving", (1,) * 16, 1000, 1), ("ring", (1,) * 9, 1000, 2), ("halving", (1,) * 4, 40_000, 1)],
    ids=["one of the check's two", "not along the check's messages", "too long"],
)
def test_the_check_keeps_the_rounds_that_it_cannot_share(name, sizes, n, kept):
    call = calls(name, nodes_of(sizes), n)
    assert rounds_of_the_check(*call) == kept
    assert "a call" in prove(*call)


def test_the_count_of_rounds_is_that_of_the_textbook():
    for name, sizes, expected in (("ring", (1,) * 5, 8), ("halving", (1,) * 8, 6), ("halving", (4, 4), 2)):
        assert rounds(*calls(name, nodes_of(sizes), 1000)) == (expected, expected)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.thorough
def test_any_opening_gives_the_schedules_bits(seed):
    dice, riding = random.Random(seed), 0
    for _ in range(25):
        size = dice.randint(2, 10)
        owners = [0, 1, *(dice.randrange(dice.randint(2, 5)) for _ in range(size - 2))]
        dice.choice([dice.shuffle, list.sort])(owners)
        nodes = tuple(sorted(tuple(rank for rank in range(size) if owners[rank] == node) for node in set(owners)))
        order = tuple(rank for node in dice.sample(nodes, len(nodes)) for rank in node)
        name = dice.choice([name for name in collectives.names(size) if not name.startswith("by_")])
        n, dtype = dice.choice([1, 5, 100, 5001, 30_000]), dice.choice(["float32", "float16", "float64"])
        memory, queues = dice.choice([(True, True)] * 4 + [(False, True), (False, False)])
        world = {"memory": memory, "queues": queues, "switch_order": dice.choice([None, order])}
        call = calls(name, nodes, n, dtype, dice.choice(["sum", "mean", "max"]), dice.choice([None, (n,)]), **world)
        assert "a call" in prove(*call)
        riding += bool(opening_of(compile_call(call[0][0], call[1][0])))
    assert riding >= 10
