"""The algorithms on paper: proved for every rank, and shown to be found out when they are broken."""

from __future__ import annotations

import math
import operator
import pickle
import runpy
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial, reduce
from itertools import combinations, product
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hpcdl import collectives
from hpcdl.collectives import (
    Copy,
    Nodes,
    Program,
    Reduce,
    Round,
    Schedule,
    ScheduleError,
    Send,
    Span,
    counts,
    find,
    schedule,
    verify,
)
from hpcdl.collectives.algorithms.binary_blocks import blocks_of
from hpcdl.collectives.algorithms.by_node import by_node, packed
from hpcdl.collectives.algorithms.ring import ring
from hpcdl.collectives.catalogue import FLAT, HIERARCHICAL
from hpcdl.collectives.timing.cost import Link, seconds
from hpcdl.collectives.timing.predict import parts, predicted
from hpcdl.comm.nodes import group_by

FOLDING = "folded", "doubling", "bine"
IN_PAIRS = "halving", "folded", "doubling"


def lengths(size: int) -> list[int]:
    return sorted({0, 1, size - 1, size, size + 1, 37})


@pytest.mark.parametrize("name", FLAT)
def test_every_rank_counts_once_in_an_allreduce(name: str) -> None:
    for size in range(1, 18):
        for n in lengths(size) if name in collectives.names(size) else ():
            verify(schedule(name, size, n))


@pytest.mark.parametrize("name", FLAT)
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["circulant", "folded", "bisection"])
def test_every_rank_counts_once_among_many(name: str) -> None:
    for size in (24, 31, 33):
        for n in lengths(size) if name in collectives.names(size) else ():
            verify(schedule(name, size, n))
    # One length of uneven pieces is enough, and 64 ranks where all do the same.
    large = {
        "circulant": (600, 601),
        "bisection": (251, 600),
        "folded": (600, 601),
        "binary_blocks": (600, 601),
        "doubling": (600, 37),
        "tree": (600, 37),
    }
    verify(schedule(name, *large.get(name, (64, 65))))


@pytest.mark.parametrize("sizes", [range(1, 20), range(20, 65)], ids=["few", "many"])
@pytest.mark.exhaustive(only="many")
def test_circulant_takes_the_fewest_rounds_and_the_least_data_on_any_number_of_ranks(sizes: range) -> None:
    for size in sizes:
        whole = schedule("circulant", size, size)
        verify(whole)
        assert {len(whole.rounds(rank)) for rank in range(size)} == {2 * math.ceil(math.log2(size))}
        assert {counts(whole, rank)[1:] for rank in range(size)} == {(2 * (size - 1), size - 1)}


@pytest.mark.parametrize("collective", ["reduce_scatter", "allgather", "reduce", "broadcast"])
def test_every_collective_keeps_its_promise(collective: str) -> None:
    for size in (*range(1, 10), 13):
        for name in collectives.names(size, collective):
            for n in lengths(size) if name in FLAT else []:
                verify(schedule(name, size, n, collective=collective, root=size // 2))


@given(st.data())
@settings(max_examples=150, deadline=None)
@pytest.mark.thorough
def test_any_group_of_ranks_on_any_nodes_will_do(data: st.DataObject) -> None:
    group = data.draw(st.lists(st.integers(0, 1000), min_size=1, max_size=24, unique=True))
    labels = data.draw(st.lists(st.integers(0, 5), min_size=len(group), max_size=len(group)))
    nodes = tuple(tuple(group[place] for place in node) for node in group_by(labels))
    collective = data.draw(st.sampled_from(collectives.COLLECTIVES))
    name = data.draw(st.sampled_from(collectives.names(len(group), collective, nodes)))
    n = data.draw(st.integers(0, 80))
    root = data.draw(st.sampled_from(group))
    verify(schedule(name, len(group), n, nodes=nodes, collective=collective, group=group, root=root))


def test_playing_gives_the_numbers_that_a_loop_gives() -> None:
    for add, start in ((operator.add, 1), (operator.mul, 2), (min, 3)):
        for size, n in ((1, 3), (3, 2), (4, 71), (5, 0), (7, 122)):
            vectors = {rank: [start + (5 * rank + 3 * element) % 11 for element in range(n)] for rank in range(size)}
            expected = [reduce(add, numbers) for numbers in zip(*vectors.values(), strict=True)]
            for name in collectives.names(size):
                after = collectives.play(schedule(name, size, n), vectors, add)
                assert all(vector == expected for vector in after.values()), (name, size, n)


def test_doubling_adds_in_one_bracketing() -> None:
    ranks = {rank: [str(rank)] for rank in range(5)}
    after = collectives.play(schedule("doubling", 5, 1), ranks, lambda low, high: f"({low}+{high})")
    assert set(map(tuple, after.values())) == {("(((0+1)+2)+(3+4))",)}
    # By place, ranks 5 and 2 would add as (2, 5), 5 and 7 as (5, 7): two bracketings. Doubling sorts them.
    verify(schedule("doubling", 4, 3, group=[5, 2, 7, 1]))


def test_binary_blocks_moves_and_adds_less_than_the_fold() -> None:
    n = 512 * 16  # every halving is even
    for size, most, fold in ((3, 1.5, (2, 1.5)), (12, 1.875, (2.75, 1.875)), (600, 2, (2.99609375, 1.998046875))):
        both = ("binary_blocks", "folded")
        blocks, folded = ([counts(schedule(name, size, n), rank) for rank in range(size)] for name in both)
        assert max(cost.sent for cost in blocks) <= most * n and max(cost.added for cost in blocks) == n
        assert (max(cost.sent for cost in folded) / n, max(cost.added for cost in folded) / n) == fold
    # The blocks of 600 ranks, and whom the fold leaves idle there.
    assert [len(block) for block in blocks_of(600)] == [512, 64, 16, 8]
    idle = [rank for rank in range(600) if len(schedule("folded", 600, 600).program(rank).reducing) == 1]
    assert len(idle) == 600 - 512 == 88
    # The chain of blocks goes up and down again.
    assert [find("binary_blocks").cost(size, 1).messages for size in (3, 6, 12, 600)] == [6, 8, 10, 36]


@pytest.mark.parametrize("name", FLAT)
def test_the_cost_is_what_the_busiest_rank_does(name: str) -> None:
    n = 64 * 3 * 13 * 11 * 7  # divides evenly among all these sizes
    for size in (1, 2, 3, 4, 6, 7, 8, 12, 13, 16, 24, 33, 64):
        if name not in collectives.names(size):
            continue
        every = [counts(schedule(name, size, n), rank) for rank in range(size)]
        cost = find(name).cost(size, n)
        sent, added = max(own.sent for own in every), max(own.added for own in every)
        if name == "binary_blocks" and size & (size - 1):
            # The bound of the literature, whatever the blocks; the chain is longer, as the blocks wait for each other.
            assert 1.4 * n < sent <= 2 * n <= cost.sent and added == cost.added == n
        elif name in ("bisection", "rings") and size > 8 - 4 * (name == "rings"):
            # Where halves differ, the chain passes through the ranks of the smaller one, which send more.
            assert sent <= cost.sent + 1 <= 1.2 * sent and added <= cost.added + 1 <= 1.2 * added
        elif name == "chain":
            # The cost counts the rounds in which the pipeline fills, and a rank idles.
            assert (sent, added) == (n * min(2, size - 1), n * min(1, size - 1)) and sent <= cost.sent <= 2 * sent
        elif name == "tree":
            # Along the chain from leaf to root and back; no rank is in all of it.
            assert (sent, added) == (cost.sent / 2, cost.added)
        else:
            # A surplus rank's vector comes before, and goes back behind; only the latter is sent by the rank between.
            before = n if name in FOLDING and size & (size - 1) else 0
            assert (sent, added) == (pytest.approx(cost.sent - before, rel=1e-12), pytest.approx(cost.added, rel=1e-12))
        assert max(own.messages for own in every) <= cost.messages or name == "binary_blocks"


SIZES = (4,), (3, 1), (2, 2), (2, 1, 1), (1, 1, 1, 1), (2, 2, 1), (4, 4), (3, 3, 2)
SHAPES: list[Nodes] = [((0, 2), (1, 3)), *(packed(sizes, range(sum(sizes))) for sizes in SIZES)]
FORMS = [f"{outer}:{flat}" for outer in HIERARCHICAL for flat in FLAT]
EVEN = [(each,) * count for each in (1, 2, 3, 4) for count in (1, 2, 3, 4)]


def able(name: str, sizes: tuple[int, ...], collective: str = "allreduce") -> bool:
    nodes = packed(sizes, range(sum(sizes)))
    return name.removesuffix(":ring") in collectives.names(sum(sizes), collective, nodes)


@pytest.mark.parametrize("name", FORMS)
def test_on_nodes_every_collective_keeps_its_promise(name: str) -> None:
    for nodes, collective in product(SHAPES, collectives.COLLECTIVES):
        sizes = tuple(map(len, nodes))
        if not able(name, sizes, collective):
            with pytest.raises(ValueError, match=r"2\*\*k nodes, not 3|supports allreduce only"):
                schedule(name, sum(sizes), nodes=nodes, collective=collective)
            continue
        for n in (0, 3, 17):
            verify(schedule(name, sum(sizes), n, nodes=nodes, collective=collective, root=sum(sizes) // 2))


def test_the_order_in_which_nodes_are_written_changes_nothing() -> None:
    for name in ("by_node", "by_master"):
        one = schedule(name, 6, 40, nodes=((0, 2), (1, 3), (4, 5)))
        other = schedule(name, 6, 40, nodes=((5, 4), (0, 2), (3, 1)))
        assert [one.rounds(rank) for rank in range(6)] == [other.rounds(rank) for rank in range(6)]


def out(whole: Schedule, node: Sequence[int]) -> list[tuple[int, Send]]:
    """What leaves a node, and by which rank."""
    every = [(rank, step) for rank in node for steps in whole.rounds(rank) for step in steps]
    return [(rank, step) for rank, step in every if isinstance(step, Send) and step.peer not in node]


def test_between_nodes_only_owners_of_the_same_lane_talk() -> None:
    whole = schedule("by_node", 8, 24, nodes=(3, 3, 2))
    leaving = [each for node in ((0, 1, 2), (3, 4, 5), (6, 7)) for each in out(whole, node)]
    across = {frozenset((rank, step.peer)) for rank, step in leaving}
    assert across == {frozenset(pair) for lane in ((0, 3, 6), (1, 4, 7)) for pair in combinations(lane, 2)}


def busiest_link(whole: Schedule, nodes: Nodes) -> int:
    """The elements that leave a node, where most do."""
    return max(sum(step.span.size for _, step in out(whole, node)) for node in nodes)


@pytest.mark.parametrize("name", FORMS)
def test_on_even_nodes_the_cost_is_what_the_busiest_rank_does(name: str) -> None:
    outer, flat = name.split(":")
    for sizes in EVEN:
        if not able(name, sizes):
            continue
        n, size = 144, sum(sizes)
        near, far = HIERARCHICAL[outer][1](sizes, n, FLAT[flat].cost)
        cost = find(name, size, nodes=packed(sizes, range(size))).cost(size, n)
        assert cost == tuple(a + b for a, b in zip(near, far, strict=True))
        every = [counts(schedule(name, size, n, nodes=sizes), rank) for rank in range(size)]
        # Along the chain from a tree's leaf to its root and back; no rank is in all of it.
        sent = near.sent / (2 if outer == "by_master" else 1) + far.sent / (2 if flat == "tree" else 1)
        if flat in FOLDING and len(sizes) & (len(sizes) - 1):
            sent -= n / (sizes[0] if outer == "by_node" else 1)  # which a surplus node sends, before
        if flat == "chain":  # its cost counts the rounds in which the pipeline fills
            assert (
                max(own.added for own in every) <= cost.added + 1e-9 and max(own.sent for own in every) <= sent + 1e-9
            )
            continue
        assert max(own.added for own in every) == pytest.approx(cost.added, rel=1e-12)
        if flat == "binary_blocks" and len(sizes) == 3:
            assert max(own.sent for own in every) <= sent  # the bound of the literature
        else:
            assert max(own.sent for own in every) == pytest.approx(sent, rel=1e-12)
            assert max(own.messages for own in every) <= cost.messages


def test_no_link_between_nodes_carries_more_than_is_predicted() -> None:
    n = 5040
    for sizes in (*EVEN, (3, 1), (2, 1, 1), (2, 2, 1), (3, 3, 2), (5, 3), (6, 2), (7, 5, 4)):
        size = sum(sizes)
        near_first = len(set(sizes)) == 1 and not size & (size - 1)
        for name in filter(lambda name, sizes=sizes: able(name, sizes), [*FLAT, *FORMS]):
            _, far = parts(name, sizes)
            carried = busiest_link(schedule(name, size, n, nodes=sizes), packed(sizes, range(size)))
            inner = name.partition(":")[2]
            if sizes in EVEN and name in ("by_node:ring", "by_node:halving", "by_node:direct"):
                assert carried == 2 * n * (len(sizes) - 1) / len(sizes), name  # no all-reduce can do with less
            surplus = (inner or name) in FOLDING and len(sizes) & (len(sizes) - 1)  # one vector comes, and one goes
            halves = "tree" not in name and "blocks" not in name and "chain" not in name and not surplus
            if name in ("ring", "direct", "stream") or (halves and (inner or (near_first and name in IN_PAIRS))):
                assert carried == pytest.approx(far.sent * n), (name, sizes)
            else:
                assert carried <= far.sent * n + 1e-6, (name, sizes)


def test_a_prediction_is_the_two_parts_on_their_links() -> None:
    inside, between = Link(1.0, 10.0, 1000.0), Link(7.0, 70.0, float("nan"))
    for name, sizes, messages, sent, added in (
        ("ring", (2, 2), (0, 6), (0, 1.5), 0.75),
        ("direct", (3, 1), (0, 6), (0, 1.5), 0.75),
        ("halving", (2, 2), (2, 2), (1, 1), 0.75),  # n/2 to the neighbour, n/4 each of two to the other node, twice
        ("halving", (3, 1), (0, 4), (0, 1.5), 0.75),
        ("doubling", (2, 2), (1, 1), (1, 2), 2),
        ("tree", (4, 4), (4, 2), (4, 2), 3),
        ("binary_blocks", (4, 4, 4), (4, 6), (1.5, 3), 1),
        ("by_node", (4,), (6, 0), (1.5, 0), 0.75),
        ("by_node", (2, 2), (2, 2), (1, 1), 0.75),
        ("by_node:doubling", (3, 1), (2, 1), (2, 1), 3),
        ("by_master", (4, 4), (4, 2), (4, 1), 2.5),
        ("by_node:tree", (1, 1), (0, 2), (0, 2), 1),
    ):
        for nbytes in (0, 1024):
            expected = messages[0] * 1 + messages[1] * 7 + nbytes * (sent[0] * 10 + sent[1] * 70 + added * 1000)
            assert predicted(name, nbytes, sizes, inside, between) == pytest.approx(expected), (name, sizes)
    for name in (*FLAT, *HIERARCHICAL):  # on one node it is the plain cost, and knows no network
        cost, far = find(name).cost(8, 1024), between._replace(alpha=1e9, beta=1e9)
        assert predicted(name, 1024, (8,), inside, far) == seconds(cost, inside)
    near, far = parts("by_master", (16,) * 64)  # the masters take 64 ranks of 1024 onto the ring
    assert (near.messages, far.messages) == (2 * 4, 2 * 63)  # a flat ring has 2046


def playing(whole: Schedule, programs: dict[int, Program]) -> Schedule:
    """The schedule, but that these ranks play these programs."""
    other = replace(whole)
    vars(other)["program"] = lambda rank: programs.get(rank) or whole.program(rank)
    return other


def mistakes(rounds: list[Round], at: int, size: int) -> Iterator[tuple[str, list[Round]]]:
    """These rounds with one mistake in one of them, of every kind."""
    before, after = rounds[:at], rounds[at + 1 :]
    for number, step in enumerate(rounds[at]):
        kind, (peer, (lo, hi)) = type(step), step
        wrong = {
            "another peer": kind((peer + 1) % size, step.span),
            "a span shifted by one": kind(peer, Span(lo + 1, hi + 1)),
            "a span shorter by one": kind(peer, Span(lo, hi - 1)),
        }
        if kind is not Send:
            wrong["a sum that replaces or a copy that adds"] = {Reduce: Copy, Copy: Reduce}[kind](*step)
        for name, other in wrong.items():
            yield name, [*before, (*rounds[at][:number], other, *rounds[at][number + 1 :]), *after]
    yield "a round less", [*before, *after]
    yield "a round twice", [*before, rounds[at], *rounds[at:]]


@pytest.mark.parametrize("collective", collectives.COLLECTIVES)
@pytest.mark.thorough
def test_a_broken_schedule_is_found_out(collective: str) -> None:
    for size in (3, 4):
        for name, rank in product(collectives.names(size, collective), range(size)):
            right = schedule(name, size, 4 * size, nodes=(size - size // 2, size // 2), collective=collective)
            for at in range(len(right.rounds(rank))):
                for what, wrong in mistakes(right.rounds(rank), at, size):
                    reducing, finished, _ = right.program(rank)
                    half = len(reducing) + (len(wrong) - len(right.rounds(rank))) * (at < len(reducing))
                    with pytest.raises(ScheduleError) as error:
                        verify(playing(right, {rank: Program(wrong[:half], finished, wrong[half:])}))
                    told = str(error.value)
                    assert all(word in told for word in (name, f"{size} ranks", "round", "rank", "Span")), what


def test_sends_that_need_a_buffer_are_found_out() -> None:
    whole = Span(0, 1)
    waiting = {me: Program([(Send(1 - me, whole),), (Reduce(1 - me, whole),)], whole, []) for me in (0, 1)}
    with pytest.raises(ScheduleError, match=r"round 1, rank 0, Send.*stuck"):
        verify(playing(schedule("ring", 2, 1), waiting))


def star(group: Sequence[int], me: int, span: Span) -> Iterator[Any]:
    """All to the first."""
    if me:
        yield Send(group[0], span)
        return Span(0, 0)
    yield [Reduce(peer, span) for peer in group[1:]]
    return span


def torus(group: Sequence[int], me: int, span: Span) -> Iterator[Any]:
    """A ring along each row, then along each column."""
    columns = next(columns for columns in range(math.isqrt(len(group)), 0, -1) if not len(group) % columns)
    row, column = divmod(me, columns)
    mine = yield from ring(group[row * columns :][:columns], column, span)
    return (yield from ring(group[column::columns], row, mine))


@pytest.mark.parametrize(
    ("function", "sizes"),
    [
        (star, (1, 2, 5, 12)),
        (torus, (1, 2, 5, 12)),
        (partial(by_node, nodes=((0, 2), (1, 3, 4)), between=star), (5,)),
    ],
)
def test_a_function_goes_wherever_a_name_goes(function: Any, sizes: Sequence[int]) -> None:
    for size, collective in product(sizes, collectives.COLLECTIVES):
        own = find(function, size, collective)
        assert own is find(function) and own.own
        assert len(collectives.proved(own, size, collective)) == 16
        for n in lengths(size):
            verify(schedule(function, size, n, collective=collective, root=size // 2))


def test_ones_own_is_known_by_its_name_and_by_what_it_does() -> None:
    def same(group: Sequence[int], me: int, span: Span) -> Iterator[Any]:
        return star(group, me, span)

    assert (find(star).name, find(ring).name) == ("star", "ring (own)")
    one, other, more = (collectives.proved(find(function), 600) for function in (star, same, torus))
    assert one == other != more
    assert collectives.proved(find("ring"), 600) == ""
    assert find(ring).cost(8, 64) == find("ring").cost(8, 64)


def returning(returned: object, *rounds: object) -> Any:
    """An algorithm that yields so on every rank."""

    def one_of_mine(group: Sequence[int], me: int, span: Span) -> Iterator[Any]:
        yield from (steps(group, me, span) if callable(steps) else steps for steps in rounds)
        return returned

    return one_of_mine


ALL = Span(0, 7)


@pytest.mark.parametrize(
    ("function", "told"),
    [
        (returning(None), r"round 1, rank 0: it returns None, not a Span: return the reduced part of Span\(lo=0, hi=7"),
        (returning(Span(0, 8)), r"it returns Span\(lo=0, hi=8\), not"),
        (returning(ALL, 5), "round 1, rank 0: 5: a round must consist of Send and Reduce"),
        (returning(ALL, None), "None: a round must consist of"),
        (returning(ALL, Copy(1, ALL)), "Copy.*: write only the reducing half"),
        (returning(ALL, (), [Send(1, ALL), "x"]), "round 2, rank 0: x: a round must consist of"),
        (returning(ALL, Send(0, ALL)), r"rank 0: Send\(.*: peer must be another rank of range\(0, 3\)"),
        (returning(ALL, Send(3, ALL)), "peer must be another rank"),
        (returning(ALL, Send(1.0, ALL)), "peer must be another rank"),  # type: ignore[arg-type]
        (returning(ALL, Send(1, Span(3, 8))), r"span must be a Span\(lo, hi\) of integers within Span\(lo=0, hi=7\)"),
        (returning(ALL, Send(1, Span(3, 1))), "lo <= hi"),
        (returning(ALL, Send(1, Span(0, 3.5))), "integers"),  # type: ignore[arg-type]
        (returning(ALL, Send(1, (0, 1))), "span must be a Span"),  # type: ignore[arg-type]
        (returning(ALL, lambda group, me, span: group[3]), "round 1, rank 0: IndexError: range object index out"),
        (lambda group, me, span: [Send(1, span)], r"it returns \[Send.*must be a generator function"),
        (lambda group, me: None, "TypeError: .* takes 2 positional arguments but 3 were given"),
        (returning(ALL), "after round 0, rank 0, .* lacks the ranks"),
        (returning(ALL, lambda group, me, span: Reduce(group[me - 1], span)), "the ranks are stuck"),
        (returning(Span(0, 0), lambda group, me, span: next(star(group, me, span))), "in no span that a rank returned"),
    ],
)
def test_what_a_function_gets_wrong_is_told_in_words(function: Any, told: str) -> None:
    with pytest.raises(ValueError, match=told):
        verify(schedule(function, 3))
    with pytest.raises(ScheduleError):
        collectives.proved(find(function), 3)


def test_whole_vectors_on_all_ranks_serve_allreduce_only() -> None:
    with pytest.raises(ScheduleError, match=r"supports allreduce only: reduce requires .* return 0-7, 0-7, 0-7"):
        find(returning(ALL), 3, "reduce")


def test_what_cannot_be_says_what_is_wrong_and_what_there_is() -> None:
    for name, options, message in (
        ("my.py:star", {}, "import the function"),
        ("rnig", {}, r"'rnig'; did you mean ring\? There are ring, halving"),
        (
            "halving",
            {"size": 6},
            r"halving needs 2\*\*k ranks, not 6; binary_blocks, halving_doubling and circulant take",
        ),
        ("doubling", {"collective": "broadcast"}, "supports allreduce only; broadcast has ring"),
        ("ring", {"group": [1, 2, 3, 3]}, "4 different ranks"),
        ("ring", {"root": 9}, "root 9"),
        (
            "by_node:rnig",
            {},
            r"mean by_node:ring\?.*by_node, by_master, .*rabenseifner.*by_node:X and by_master:X with X one",
        ),
        ("by_node:by_node", {}, "no algorithm is called 'by_node:by_node'"),
        ("ring:ring", {}, "no algorithm is called 'ring:ring'"),
        ("by_node:", {}, "no algorithm is called 'by_node:'"),
        (
            "by_node:halving",
            {"nodes": (2, 1, 1)},
            r"needs 2\*\*k nodes, not 3; by_node:binary_blocks, by_node:halving_doubling ",
        ),
        ("by_node", {"nodes": (3, 2)}, r"nodes \(3, 2\) hold 5 ranks, not each of the 4 ranks range\(0, 4\) once"),
        ("ring", {"nodes": (3, 2)}, "hold 5 ranks, not each of the 4"),
        ("by_node", {"nodes": ((0, 1), (2, 2))}, "not each of the 4 ranks"),
        ("by_node", {"nodes": ((0, 1), (2, 4))}, "not each of the 4 ranks"),
        ("by_node", {"nodes": (4, 0)}, r"at least one rank, got \(4, 0\)"),
        ("by_node", {"nodes": (5, -1)}, "at least one rank"),
        ("by_node", {"nodes": ((0, 1, 2, 3), ())}, "at least one rank"),
        ("by_node", {"nodes": ()}, "hold 0 ranks"),
    ):
        with pytest.raises(ValueError, match=message):
            schedule(name, **{"size": 4, **options})
    for nodes, message in (
        (((0, 1), (2,)), "hold 3 ranks, but by_node is to run on 4"),
        (((0, 1), (1, 2)), "one node only, and each node must hold a rank"),
        (((0, 1, 2, 3), ()), "each node must hold a rank"),
    ):
        with pytest.raises(ValueError, match=message):
            find("by_node", 4, nodes=nodes)


def test_names_with_nodes_are_all_that_can_be_asked_for() -> None:
    assert [name for name in collectives.names(6) if ":" in name or name in HIERARCHICAL] == ["by_node", "by_master"]
    three = collectives.names(6, "reduce", ((0, 1), (2, 3), (4, 5)))
    assert {"by_node", "by_node:tree", "by_master:folded"} <= set(three)
    assert not {"by_node:halving", "by_node:doubling", "by_node:ring"} & set(three)
    # Aliases are names that people know.
    assert find("rabenseifner") is find("halving_doubling") is find("folded")
    assert find("recursive_doubling") is find("doubling")
    assert find("hierarchical") is find("by_node") is find("by_node:ring")
    assert find("hierarchical:rabenseifner").name == "by_node:folded"
    assert find("by_master").name == "by_master:ring"


@given(st.integers(0, 500), st.integers(0, 500), st.integers(1, 40))
def test_a_cut_covers_the_span_with_parts_that_differ_by_one(lo: int, size: int, parts: int) -> None:
    pieces = collectives.cut(Span(lo, lo + size), parts)
    assert [element for piece in pieces for element in range(*piece)] == list(range(lo, lo + size))
    assert max(piece.size for piece in pieces) - min(piece.size for piece in pieces) <= 1
    assert sorted(pieces, key=lambda piece: -piece.size) == pieces


def test_the_package_has_one_name() -> None:
    with pytest.raises(ImportError, match="import this package as hpcdl"):
        runpy.run_path(collectives.__file__, run_name="collectives")


def test_a_pickle_that_has_the_name_of_its_algorithm_loads_as_a_working_schedule() -> None:
    nodes = ((0, 1), (2,))
    stored = object.__new__(Schedule)
    vars(stored).update(collective="reduce", algorithm="by_node", group=range(3), n=6, root=1, nodes=nodes)
    assert pickle.loads(pickle.dumps(stored)) == schedule("by_node", 3, 6, nodes=nodes, collective="reduce", root=1)
    assert pickle.loads(pickle.dumps(schedule("ring", 3))) == schedule("ring", 3)
