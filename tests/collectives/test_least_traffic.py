"""The long calls of `auto` send between nodes the least that is possible, on any layout."""

import random
from collections import Counter
from itertools import accumulate

import pytest

from hpcdl import collectives
from hpcdl.collectives import Send, Span
from hpcdl.collectives.algorithms.owner_lanes import is_skewed
from hpcdl.collectives.lower_bounds import least_sent
from hpcdl.comm.nodes import group_by
from hpcdl.comm.position import Position
from hpcdl.runtime.compile.selection import choose_algorithm
from hpcdl.runtime.compile.signature import Signature

BLOCK = 1 << 18
"""The float32 elements of an average rank's block: 1 MiB."""
OWNED = ("reduce_scatter", "allgather", "allgatherv")


def placed(sizes, placement, dice):
    """Return nodes of these sizes, whose ranks are consecutive, dealt in turn, or dealt at random."""
    seats = [(node, seat) for node, size in enumerate(sizes) for seat in range(size)]
    if placement == "in turn":
        seats.sort(key=lambda pair: pair[1])
    if placement == "at random":
        dice.shuffle(seats)
    return group_by(node for node, _ in seats)


def drawn_counts(dice, size):
    """Return counts that differ a little or a lot, or of which most are 0."""
    weights = dice.choice([[9, 10, 11], [1, 2, 3], [0, 1, 10], [0, 0, 0, 0, 1]])
    counts = dice.choices(weights, k=size)
    counts[dice.randrange(size)] += 1
    return tuple(count * size * BLOCK // sum(counts) for count in counts)


def excess(collective, nodes, kind, counts=None, root=0):
    """Return what the busiest node sends under `auto`, over the least, and the algorithm's name."""
    size = sum(map(len, nodes))
    scale = 32 if (collective, kind) == ("reduce_scatter", "device") else 1  # blocks that repay their kernels
    counts = counts and tuple(scale * count for count in counts)
    n = sum(counts) if counts else scale * size * BLOCK + 3
    call = Signature(collective, "float32", (n,), None, None, "auto", root, counts, kind)
    algorithm = choose_algorithm(None, call, Position(0, nodes), 4 * n, is_short=False)
    edges = counts and tuple(accumulate(counts, initial=0))
    sent = Counter()
    for node in nodes:
        for rank in node:
            if collective == "allgatherv" and algorithm.name == "direct":
                sent[node] += counts[rank] * (size - len(node))
                continue
            part = collectives.program(
                collective.removesuffix("v"), algorithm, range(size), rank, Span(0, n), root, edges
            )
            steps = (step for steps in (*part.reducing, *part.handing) for step in steps)
            sent[node] += sum(step.span.size for step in steps if isinstance(step, Send) and step.peer not in node)
    blocks = counts or [span.size for span in collectives.cut(Span(0, n), size)]
    least = least_sent(collective, [sum(blocks[rank] for rank in node) for node in nodes])
    assert max(sent.values()) >= least, "a schedule beats the lower bound"
    return max(sent.values()) / least, algorithm.name


def allowed(collective, name, nodes, counts, kind):
    """Return the limit of that ratio. docs/collectives/algorithms.md gives the reason for each exception."""
    sizes, count = [*map(len, nodes)], len(nodes)
    if collective == "broadcast" and kind == "device" and count > 2:
        return 2
    if collective == "allreduce" and name == "ring" and min(sizes) < max(sizes):
        return max(1.05, count / (count - 1))
    if collective == "allgather" and kind == "device" and name.endswith("bisection") and count in (35, 36):
        return 1.06
    if collective == "reduce_scatter" and max(sizes) == 1:
        adds_on_owners = name in ("ring", "circulant", "stream") if counts is None else name == "stream"
        if not adds_on_owners or is_skewed(counts or sizes):
            return max(1.05, 1.01 * count / (count - 1))
    return 1.05


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["private", "device"])
@pytest.mark.parametrize("sizes", [(2, 2), (4, 4), (2, 2, 2), (2, 2, 1), (8, 1, 1, 1), (4,) * 4, (2,) * 12], ids=str)
def test_the_calls_of_sharded_training_send_the_least(sizes, kind):
    for placement in ("consecutive", "in turn", "at random"):
        nodes = placed(sizes, placement, random.Random(0))
        for collective in OWNED:
            counts = (BLOCK,) * sum(sizes) if collective == "allgatherv" else None
            ratio, name = excess(collective, nodes, kind, counts)
            assert ratio <= 1.05, (collective, name, nodes)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("collective", "sizes", "kind"),
    [("allgather", (2,) * 43, "private"), ("reduce_scatter", (2,) * 47, "private"), ("allgather", (2,) * 32, "device")],
)
def test_many_equal_nodes_send_the_least_with_ranks_dealt_in_turn(collective, sizes, kind):
    ratio, name = excess(collective, placed(sizes, "in turn", None), kind)
    assert ratio <= 1.05, name


@pytest.mark.parametrize(
    ("most_nodes", "draws"),
    [
        (8, 60),
        pytest.param(64, 12, marks=pytest.mark.thorough),
        pytest.param(64, 400, marks=pytest.mark.exhaustive),
    ],
)
def test_every_collective_sends_the_least_on_any_nodes(most_nodes, draws):
    dice = random.Random(draws)
    for _ in range(draws):
        count, kind = dice.randint(2, most_nodes), dice.choice(["private", "device"])
        collective = dice.choice([*OWNED, *OWNED, "allreduce", "reduce", "broadcast"])
        sizes = dice.choice([[dice.randint(1, 8)] * count, [dice.randint(1, 8) for _ in range(count)]])
        nodes = placed(sizes, dice.choice(["consecutive", "in turn", "at random"]), dice)
        has_counts = collective == "allgatherv" or (collective == "reduce_scatter" and dice.random() < 0.5)
        counts = drawn_counts(dice, sum(sizes)) if has_counts else None
        root = dice.randrange(sum(sizes)) if collective in ("reduce", "broadcast") else 0
        ratio, name = excess(collective, nodes, kind, counts, root)
        assert ratio <= allowed(collective, name, nodes, counts, kind), (collective, name, kind, nodes, counts)


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["by_node", "by_node:stream", "by_node:direct", "stream"])
def test_schedules_in_the_owners_lanes_are_right(name):
    dice = random.Random(name)
    for _ in range(40):
        sizes = [dice.randint(1, 4) for _ in range(dice.randint(2, 5))]
        size, nodes = sum(sizes), placed(sizes, dice.choice(["consecutive", "in turn", "at random"]), dice)
        counts = dice.choice([None, dice.choices([0, 1, 9], k=size), dice.choices([4, 5], k=size)])
        n = None if counts else dice.choice([0, 1, size, 5 * size + 2])
        options = {"nodes": nodes, "counts": counts, "group": dice.sample(range(size), size)}
        for collective in ("reduce_scatter", "allgather"):
            collectives.verify(collectives.schedule(name, size, n, collective=collective, **options))


def test_helpers_also_bound_what_a_node_receives():
    nodes, counts = placed([2] * 6, "consecutive", None), [600, 600, *[12] * 10]
    made = collectives.schedule("by_node:direct", 12, collective="reduce_scatter", nodes=nodes, counts=counts)
    steps = [step for rank in nodes[0] for steps in made.rounds(rank) for step in steps if step.peer not in nodes[0]]
    assert sum(step.span.size for step in steps if not isinstance(step, Send)) <= 1.01 * 1200


def test_a_collective_without_a_known_bound_is_refused():
    with pytest.raises(ValueError, match="no lower bound is known for 'scan'"):
        least_sent("scan", [1, 1])
