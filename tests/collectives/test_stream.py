"""The streamed all-reduce on paper: right for any shares, with a sum that does not depend on them."""

import random

import pytest

from hpcdl.collectives import counts, play, schedule, verify
from hpcdl.collectives.draw import drawn


def some_shares(chance: random.Random, owners: int) -> list[int]:
    shares = [chance.choice([0, 0, 1, 1, 2, 7]) for _ in range(owners)]
    shares[chance.randrange(owners)] += 1
    return shares


def bracketed(low: str, high: str) -> str:
    return f"({low}+{high})"


@pytest.mark.parametrize("seed", range(3))
def test_any_shares_are_proved_and_add_in_the_order_of_the_ranks(seed: int) -> None:
    chance = random.Random(seed)
    for size in range(1, 9):
        group, n = chance.sample(range(20), size), chance.choice([1, size, 23])
        made = schedule("stream", size, n, group=group, shares=some_shares(chance, size))
        verify(made)
        expected = "(" * (size - 1) + str(min(group)) + "".join(f"+{rank})" for rank in sorted(group)[1:])
        after = play(made, {rank: [str(rank)] * n for rank in group}, bracketed)
        assert {value for vector in after.values() for value in vector} == {expected}


@pytest.mark.parametrize("name", ["by_node:stream", "by_master:stream"])
def test_the_nodes_shares_change_no_sum(name: str) -> None:
    chance = random.Random(0)
    for nodes in ((2, 2, 2), (3, 1, 2), (3, 3, 2, 4)):
        size = sum(nodes)
        start = {rank: [str(rank)] * 17 for rank in range(size)}
        made = schedule(name, size, 17, nodes=nodes, shares=some_shares(chance, len(nodes)))
        verify(made)
        assert play(made, start, bracketed) == play(schedule(name, size, 17, nodes=nodes), start, bracketed)


def test_a_rank_without_a_share_moves_the_vector_once_and_the_cost_is_the_busiest_ranks() -> None:
    made = schedule("stream", 5, 600, shares=[2, 1, 0, 1, 2])
    assert counts(made, 2) == (4, 600, 0)
    assert made.algorithm.cost(5, 600) == counts(made, 0) == (7, 1200, 800)


def test_the_picture_shows_the_order_of_the_sum() -> None:
    last = drawn(schedule("stream", 4, 3, shares=[1, 0, 1, 1])).held[-1]
    assert {held.sum for row in last.values() for held in row} == {"0+1+2+3"}


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("ring", {"shares": [1, 1, 1]}, "only an allreduce by stream takes shares, not allreduce by ring"),
        ("stream", {"shares": [1, 1, 1], "collective": "reduce"}, "not reduce by stream"),
        ("stream", {"shares": [1, 1]}, r"must be 3 non-negative integers, not all 0, got \[1, 1\]"),
        ("stream", {"shares": [0, 0, 0]}, "not all 0"),
        ("stream", {"shares": [2, -1, 0.5]}, "non-negative integers"),
        ("by_node:stream", {"shares": [1, 1, 1], "nodes": [2, 1]}, "must be 2 non-negative"),
    ],
)
def test_wrong_shares_are_refused(name: str, options: dict, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        schedule(name, 3, **options)
