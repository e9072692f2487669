"""The schedules that send the most to the nearest ranks, the topologies, and ranks in the order of their switches."""

from __future__ import annotations

import math
import random
from collections import Counter
from dataclasses import replace

import pytest

from hpcdl import collectives
from hpcdl.collectives import Link, Schedule, Send, counts, find, predicted, schedule, topology, verify
from hpcdl.collectives.algorithms.bisection import bisection
from hpcdl.collectives.algorithms.ring import ring
from hpcdl.collectives.catalogue import FLAT
from hpcdl.collectives.order import reordered
from hpcdl.collectives.timing.racks import counted_stages
from hpcdl.collectives.timing.topology import SWITCH, Dragonfly, FatTree, Torus
from hpcdl.comm.nodes import group_by

LINK = Link(2e-6, 1e-10, 0)


def sends(whole: Schedule) -> list[tuple[int, Send]]:
    every = [(rank, step) for rank in whole.group for steps in whole.rounds(rank) for step in steps]
    return [(rank, step) for rank, step in every if isinstance(step, Send)]


@pytest.mark.parametrize("name", ["bisection", "rings", "bine"])
def test_any_number_of_ranks_and_elements_is_proved(name: str) -> None:
    chance = random.Random(name)
    for _ in range(8):
        size, collective = chance.randrange(8, 50), chance.choice(collectives.COLLECTIVES)
        verify(schedule(name, size, chance.randrange(3 * size), collective=collective, root=chance.randrange(size)))


@pytest.mark.parametrize("size", [9, 33, 64, 67, 96])
def test_bisection_sends_little_far_in_few_rounds(size: int) -> None:
    n = 1 << 20
    whole = schedule("bisection", size, n)
    assert max(len(whole.rounds(rank)) for rank in range(size)) < 2 * math.log2(size)
    assert max(counts(whole, rank).sent for rank in range(size)) <= 1.07 * 2 * n * (size - 1) / size
    assert all(step.span.size * abs(step.peer - rank) <= n for rank, step in sends(whole))
    # Across the middle the vector passes once in each direction, which is the least possible.
    half = (size + 1) // 2
    assert sum(step.span.size for rank, step in sends(whole) if rank < half <= step.peer) == n


def test_no_message_closes_a_ring_of_rings_from_afar() -> None:
    whole = schedule("rings", 37, 1 << 12)  # rings of 9 and 10
    assert {abs(step.peer - rank) for rank, step in sends(whole) if (rank < 10) and step.peer < 10} == {1, 2}


def test_bisection_is_within_7_percent_of_the_least_data_on_any_number_of_ranks() -> None:
    assert all(find("bisection").cost(size, 1).sent <= 1.07 * 2 * (size - 1) / size for size in range(1, 2049))


@pytest.mark.parametrize("name", [name for name, algorithm in FLAT.items() if algorithm.stages])
def test_the_stages_are_those_counted_from_the_messages(name: str) -> None:
    algorithm = FLAT[name]
    assert algorithm.stages is not None
    for size in (1, 2, 16, 32) if name in ("halving", "binary_blocks") else (1, 2, 16, 24, 37):
        ours, counted = algorithm.stages(size), counted_stages(algorithm, size)
        for field in ("rounds", "sent"):
            assert sum(getattr(stage, field) for stage in ours) == pytest.approx(
                sum(getattr(stage, field) for stage in counted), rel=0.15
            ), (size, field)
        crossing = [sum(stage.sent * stage.leaving(8, size) for stage in each) for each in (ours, counted)]
        # A fold's core may happen to fit the racks, and a tree's ranks are in different rounds at one time.
        factor = 2 if name in ("folded", "tree") else 1.6
        assert crossing[1] / factor <= crossing[0] <= crossing[1] * factor, size


def test_traffic_that_leaves_a_rack_shares_its_uplinks() -> None:
    def transfers(name: str, size: int, network: str) -> float:
        return predicted(name, 1, (1,) * size, Link(0, 1, 0), Link(0, 1, 0), topology(network))

    # Only the last halving, of 1/32 each way, leaves racks of 16: 16 messages on 2 cables.
    assert transfers("halving", 32, "fat-tree:nodes=16,uplinks=2") == 2 * (15 / 16 + 8 / 32)
    assert transfers("halving", 16, "fat-tree:nodes=16,uplinks=2") == transfers("halving", 16, "switch") == 2 * 15 / 16
    assert transfers("ring", 32, "fat-tree:nodes=16,uplinks=1") == 2 * 31 / 32
    # On a ring of 8, partners 1, 2 and 4 apart have that many messages on a cable.
    assert transfers("halving", 8, "torus:8") == 2 * (1 / 2 + 2 / 4 + 4 / 8)
    for network in ("fat-tree", "dragonfly", "torus"):
        assert transfers("circulant", 600, network) > 2 * transfers("rings", 600, network)


def test_a_nodes_ranks_share_its_cable_and_by_node_counts_nodes() -> None:
    free, far = Link(0, 0, 0), Link(0, 1, 0)
    for name in ("ring", "halving", "by_node:halving", "by_master:ring"):
        assert predicted(name, 1, (4,) * 8, free, far, SWITCH) == predicted(name, 1, (4,) * 8, free, far)
    thin = FatTree(4, 1)
    assert predicted("by_node:rings", 1, (4,) * 24, free, far, thin) == predicted(
        "rings", 1, (1,) * 24, free, far, thin
    )


def test_a_users_function_is_predicted_like_its_built_in_twin() -> None:
    for name, function in (("ring", ring), ("bisection", bisection)):
        for network in (SWITCH, FatTree(8, 2), Dragonfly(2, 4, 2, 1), Torus()):
            ours, theirs = (predicted(each, 1 << 20, (1,) * 32, LINK, LINK, network) for each in (name, function))
            assert theirs == pytest.approx(ours, rel=0.01), (name, network)


def test_a_topology_is_read_from_its_own_text() -> None:
    for each in (SWITCH, FatTree(32, 8), Dragonfly(2, 16, 1, 3), Torus(), Torus((8, 4, 2, 2))):
        assert topology(str(each)) == each
    assert topology("fat_tree:uplinks=12") == FatTree(24, 12) != topology("fat-tree")
    assert [Torus().sides_for(count) for count in (1, 64, 251, 600)] == [(2, 1, 2), (4, 4, 4), (7, 6, 6), (15, 5, 8)]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("mesh", "must be switch, fat-tree"),
        ("switch:nodes=3", "takes no parameters"),
        ("fat-tree:24", "each of nodes, uplinks at most once"),
        ("fat-tree:nodes=2,nodes=3", "at most once"),
        ("dragonfly:routers=0", "routers of dragonfly must be an integer from 1"),
        ("torus:8x", "a side of a torus"),
        (f"torus:{'9' * 5000}", "a side of a torus"),
    ],
    ids=range(7),
)
def test_a_wrong_topology_is_refused(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        topology(text)


def test_in_another_order_every_collective_keeps_its_promise() -> None:
    chance = random.Random(0)
    for _ in range(60):
        size, collective = chance.randrange(2, 14), chance.choice(collectives.COLLECTIVES)
        nodes = group_by(chance.choices(range(size), k=size))
        order = tuple(rank for node in chance.sample(nodes, len(nodes)) for rank in node)
        name = chance.choice(collectives.names(size, collective, nodes))
        whole = schedule(
            name, size, chance.randrange(40), nodes=nodes, collective=collective, root=chance.randrange(size)
        )
        verify(replace(whole, algorithm=reordered(whole.algorithm, order, collective)))


@pytest.mark.parametrize("name", ["ring", "bisection", "by_node:rings"])
def test_ordered_by_switch_scattered_ranks_load_the_uplinks_like_packed_ones(name: str) -> None:
    size, racks = 32, 4
    whole = schedule(name, size, 1 << 10, nodes=(1,) * size)
    order = tuple(sorted(range(size), key=lambda rank: rank % racks))

    def leaving(each: Schedule, rack_of: list[int]) -> int:
        loads = Counter[int]()
        for rank, step in sends(each):
            loads[rack_of[rank]] += step.span.size * (rack_of[rank] != rack_of[step.peer])
        return max(loads.values())

    scattered = [rank % racks for rank in range(size)]
    ordered = leaving(replace(whole, algorithm=reordered(whole.algorithm, order)), scattered)
    assert ordered == leaving(whole, sorted(scattered)) < leaving(whole, scattered) / 3
