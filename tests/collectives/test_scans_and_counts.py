"""The schedules of the scans, and those with uneven blocks, are proved like all others."""

from dataclasses import replace
from itertools import product

import pytest

from hpcdl import collectives
from hpcdl.collectives import Reduce, ScheduleError, Send, play, radix_schedule, schedule, verify
from hpcdl.collectives.algorithms import prefix

COUNTS = [
    (0,),
    (4,),
    (0, 0),
    (3, 0),
    (0, 5, 1),
    (7, 0, 0, 2),
    (1, 0, 9, 0, 0),
    (0, 0, 0, 0, 0, 3),
    (2, 1, 0, 5, 3, 0, 1, 4),
]


@pytest.mark.parametrize("algorithm", ["doubling", "chain"])
def test_a_scan_gives_each_rank_the_ranks_before_it_in_order(algorithm):
    for size, n, collective in product((1, 2, 3, 4, 5, 8, 13), (0, 1, 7), ("scan", "exscan")):
        made = schedule(algorithm, size, n, collective=collective)
        verify(made)
        letters = "abcdefghijklm"
        ends = play(made, {rank: letters[rank] * n for rank in range(size)})
        for rank in range(collective == "exscan", size):
            assert ends[rank] == [letters[: rank + (collective == "scan")]] * n


def test_a_chain_forwards_long_vectors_in_segments(monkeypatch):
    monkeypatch.setattr(prefix, "SEGMENT", 4)
    made = schedule("chain", 3, 41, collective="scan")
    verify(made)
    assert max(step.span.size for steps in made.rounds(1) for step in steps) == 4


def test_the_proof_finds_a_wrong_scan():
    def neighbour_only(group, me, span):
        yield (*[Send(peer, span) for peer in group[me + 1 : me + 2]], *[Reduce(group[me - 1], span)][:me])
        return span

    for collective in ("scan", "exscan"):
        right = schedule("doubling", 4, collective=collective)
        with pytest.raises(ScheduleError, match=r"lacks the ranks \[0\]"):
            verify(replace(right, algorithm=replace(right.algorithm, gather=neighbour_only)))
    with pytest.raises(ValueError, match="ring does not support scan; its schedules are doubling, chain"):
        schedule("ring", 4, collective="scan")


@pytest.mark.parametrize("counts", COUNTS, ids=str)
def test_every_algorithm_serves_uneven_blocks(counts):
    size = len(counts)
    nodes = collectives.packed([size - size // 2, size // 2][:size], range(size))
    for collective in ("reduce_scatter", "allgather"):
        for name in collectives.names(size, collective, nodes):
            verify(schedule(name, size, nodes=nodes, collective=collective, counts=counts))
    for collective, where in product(("reduce_scatter", "allgather", "gather", "scatter"), (None, nodes)):
        verify(radix_schedule(size, nodes=where, collective=collective, root=size - 1, counts=counts))


def test_a_rank_ends_with_the_block_that_the_counts_give_it():
    ends = play(schedule("ring", 3, collective="reduce_scatter", counts=[0, 5, 1]), dict.fromkeys(range(3), [1] * 6))
    assert ends[1][:5] == [3] * 5 and ends[2][5:] == [3]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"size": 10**9}, "size must be a whole number of ranks, at most"),
        ({"size": 2.5}, "size must be a whole number of ranks"),
        ({"n": 2.5}, "n must be a non-negative number of elements, got 2.5"),
        ({"counts": [1, 2]}, "allreduce takes no counts"),
        ({"collective": "allgather", "counts": [1, -2]}, "counts must be 2 non-negative integers"),
        ({"collective": "allgather", "counts": [1, 2], "n": 4}, "counts must add up to n = 4"),
    ],
)
def test_an_absurd_schedule_is_refused(options, message):
    with pytest.raises(ValueError, match=message):
        schedule("ring", **{"size": 2} | options)
