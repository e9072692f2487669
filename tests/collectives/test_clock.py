"""The clock of the schedules: the textbook's formulas where ranks are alike, and what late and slow ranks cost."""

from __future__ import annotations

from fractions import Fraction
from itertools import product

import pytest

from hpcdl import collectives
from hpcdl.collectives import Link, Reduce, Schedule, ScheduleError, Send, Span, find, packed, schedule, seconds
from hpcdl.collectives.timing.measured_link import Wire
from hpcdl.collectives.timing.predict import predicted
from hpcdl.collectives.timing.simulator import MOST_MESSAGES, Clock, Trouble, clock

# Fractions, so that times can be compared to the last digit.
NEAR = Link(Fraction(5, 10**6), Fraction(1, 10**10), Fraction(1, 2 * 10**10))
FAR = Link(Fraction(50, 10**6), Fraction(1, 10**9), Fraction(1, 3))
N = Fraction(1 << 20)
LATE = Fraction(7, 10**3)
WHOLE = Span(0, 1)


@pytest.mark.thorough
def test_at_powers_of_two_clock_and_closed_form_are_the_textbooks_to_the_last_digit() -> None:
    alpha, beta, gamma = NEAR
    for size in (1, 2, 4, 8, 16, 32, 64):
        lg, share = (size - 1).bit_length(), N * (size - 1) / size
        for name, expected in {
            "ring": 2 * (size - 1) * alpha + 2 * share * beta + share * gamma,
            "halving": 2 * lg * alpha + 2 * share * beta + share * gamma,
            "doubling": lg * (alpha + N * beta + N * gamma),
            "tree": lg * (2 * alpha + 2 * N * beta + N * gamma),
        }.items():
            assert seconds(find(name, size).cost(size, N), NEAR) == clock(name, (size,)).time(N, NEAR) == expected
            # On nodes of one rank each all messages are between nodes, and nobody shares a link.
            assert clock(name, (1,) * size).time(N, NEAR._replace(alpha=99, beta=99), NEAR) == expected or size == 1
    # Where all ranks wait for each other, the closed form holds for any number of them.
    for name, size in product(("ring", "direct", "tree"), (3, 5, 6, 7, 12, 13, 33)):
        assert clock(name, (size,)).time(N, NEAR) == seconds(find(name, size).cost(size, N), NEAR)


def test_the_fold_sends_whole_vectors_there_and_back() -> None:
    alpha, beta, gamma = NEAR
    for size in (3, 5, 6, 12, 13, 24, 33):
        core = 1 << (size.bit_length() - 1)
        lg, share = core.bit_length() - 1, Fraction(core - 1, core)
        halving = (2 * lg + 2) * alpha + (2 * share + 2) * N * beta + (share + 1) * N * gamma
        assert clock("folded", (size,)).time(N, NEAR) == halving
        doubling = (lg + 2) * alpha + (lg + 2) * N * beta + (lg + 1) * N * gamma
        assert clock("doubling", (size,)).time(N, NEAR) == doubling


@pytest.mark.thorough
def test_the_documented_model_figures_come_out() -> None:
    """But for binary blocks, which are documented as quicker: in our rounds a larger block first ends its halving, and
    what is sent down to it arrives one by one."""
    names, MB = ("doubling", "ring", "folded", "binary_blocks"), 1e6
    model = Link(10e-6, 1 / 4e9, 1 / 8e9)  # 10 us a message, 4 GB/s on the wire, 8 GB/s added; the figures are in ms
    for nbytes, size, *documented in (
        (MB, 6, "1.42", "0.62", "1.15", "0.80"),
        (MB, 12, "1.80", "0.79", "1.25", "0.77"),
        (MB, 24, "2.19", "1.06", "1.31", "0.77"),
        (MB, 33, "2.57", "1.25", "1.35", "1.85"),
        (MB, 600, "4.1", "", "1.45", "1.0"),
        (100 * MB, 6, "", "52.2", "109", "72.0"),
        (100 * MB, 12, "", "57.5", "117", "67.3"),
        (100 * MB, 600, "", "", "125", "67"),
        (0.064 * MB, 33, "0.23", "", "0.199", ""),
    ):
        for name, figure in zip(names, documented, strict=True):
            time = 1000 * clock(name, (size,)).time(nbytes, model) if figure else 0
            assert not figure or f"{time:.{len(figure.partition('.')[2])}f}" == figure, (name, size)


@pytest.mark.thorough
def test_no_collective_gets_stuck() -> None:
    for collective, size in product(collectives.COLLECTIVES, (1, 2, 3, 5, 8)):
        sizes = (size - size // 3, size // 3) if size > 2 else (size,)
        for name in collectives.names(size, collective, packed(sizes, range(size))):
            whole = schedule(name, size, nodes=sizes, collective=collective, root=size // 2)
            assert (Clock(whole).time(N, NEAR, FAR) > 0) == (size > 1)


def test_the_ranks_of_a_node_queue_for_its_link() -> None:
    alpha, beta, gamma = NEAR
    far, far_beta, _ = FAR
    # Both ranks of a node send their whole vector to the other node, one behind the other; their alphas overlap.
    inside, between = alpha + N * beta + N * gamma, far + 2 * N * far_beta + N * gamma
    assert clock("doubling", (2, 2)).time(N, NEAR, FAR) == inside + between
    # In a ring one rank of a node sends out at a time.
    assert clock("ring", (2, 2)).time(N, NEAR, FAR) == 6 * (far + N / 4 * far_beta) + 3 * N / 4 * gamma
    # Unless told otherwise, a link between nodes is as those inside.
    assert clock("tree", (2, 2)).time(N, NEAR) == clock("tree", (2, 2)).time(N, NEAR, NEAR)


def test_what_comes_from_several_nodes_queues_where_it_enters(monkeypatch: pytest.MonkeyPatch) -> None:
    steps = [Send(2, WHOLE), Send(3, WHOLE), Reduce(0, WHOLE), Reduce(1, WHOLE)]
    monkeypatch.setattr(Schedule, "rounds", lambda self, rank: [(steps[rank],)])
    ends = Clock(schedule("ring", 4, 1, nodes=((0,), (1,), (2, 3)))).ends(N, NEAR, FAR)
    one, other = FAR.alpha + N * FAR.beta, FAR.alpha + 2 * N * FAR.beta
    assert ends == {0: one, 1: other, 2: one + N * NEAR.gamma, 3: other + N * NEAR.gamma}


@pytest.mark.thorough
def test_on_equal_nodes_the_closed_forms_bound_the_clock_from_above() -> None:
    for sizes in ((2, 2), (4, 4), (4, 4, 4, 4), (8, 8), (1,) * 7, (1,) * 12):
        for name in collectives.names(sum(sizes), nodes=packed(sizes, range(sum(sizes)))):
            for nbytes in (64, 1 << 16, 1 << 24):
                time = clock(name, sizes).time(nbytes, NEAR, FAR)
                # The closed form counts with floats. Circulant's messages queue where ranks share a link.
                # Where bisection merges uneven halves, a rank's two messages wait for different peers.
                close = 1.03 if name.endswith(("bisection", "rings")) else 1.01 if name == "circulant" else 1 + 1e-12
                assert time <= predicted(name, nbytes, sizes, NEAR, FAR) * close, (name, sizes)


ALL = [(name, size) for size in (2, 3, 6, 8) for name in collectives.names(size) if name in collectives.ALGORITHMS]


def troubled(name: str, size: int, **trouble: object) -> Fraction:
    return clock(name, (size,), Trouble(**trouble)).time(N, NEAR)  # type: ignore[arg-type]


@pytest.mark.parametrize(("name", "size"), ALL)
@pytest.mark.thorough
def test_a_late_or_slow_rank_costs_no_more_than_it_is_late_or_slow(name: str, size: int) -> None:
    calm = clock(name, (size,)).time(N, NEAR)
    for rank in range(size):
        late, slow = troubled(name, size, late=((rank, LATE),)), troubled(name, size, slow=((rank, 3),))
        assert max(calm, LATE) <= late <= calm + LATE and calm <= slow <= 3 * calm
        assert name != "ring" or (late, slow) == (calm + LATE, 3 * calm)
    # A slow link matters to those who use it.
    used = {step.peer for steps in schedule(name, size).rounds(0) for step in steps}
    for other in range(1, size):
        time = troubled(name, size, links=((other, 0, 3),))
        assert calm <= time <= 3 * calm
        assert other in used or time == calm
    assert troubled(name, size, links=((0, 1, 3),)) > calm or 1 not in used or name == "tree"


@pytest.mark.parametrize("name", ["ring", "halving", "binary_blocks", "tree"])
def test_jitter_only_delays_and_is_the_same_for_the_same_seed(name: str) -> None:
    calm = clock(name, (8,)).time(N, NEAR)
    troubles = [Trouble(jitter=0.5, seed=seed) for seed in (1, 1, 2)]
    times = [clock(name, (8,), trouble).time(N, NEAR) for trouble in troubles]
    assert times[0] == times[1] != times[2] and min(times) > calm
    assert troubled(name, 8, seed=3) == calm


def test_what_cannot_be_played_is_refused() -> None:
    assert MOST_MESSAGES == 1_000_000
    for ask, why in (
        (lambda: clock("ring", (2048,), Trouble(late=((3, 1e-3),))), "8,384,512 messages, but at most 1,000,000"),
        (lambda: clock("tree", (4,), Trouble(slow=((4, 2.0),))), r"trouble names the ranks \[4\]"),
        (lambda: clock("tree", (4,), Trouble(links=((0, 9, 2.0),))), r"trouble names the ranks \[9\]"),
        (lambda: clock("halving", (6,)), r"halving needs 2\*\*k ranks, not 6"),
    ):
        with pytest.raises(ValueError, match=why):
            ask()


def test_ranks_that_wait_for_each_other_are_stuck(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Schedule, "rounds", lambda self, rank: [(Reduce(1 - rank, WHOLE),), (Send(1 - rank, WHOLE),)])
    with pytest.raises(ScheduleError, match="rank 0 is stuck in its round 1"):
        Clock(schedule("ring", 2, 1)).time(N, NEAR)


@pytest.mark.parametrize(("size", "each"), [(7, 1), (8, 1), (4, 2), (6, 3), (12, 3), (16, 4), (8, 8), (6, 6)])
@pytest.mark.thorough
def test_playing_one_of_the_ranks_that_are_alike_gives_the_times_of_playing_all(size: int, each: int) -> None:
    sizes = (each,) * (size // each)
    for name in collectives.names(size, nodes=packed(sizes, range(size))):
        short = clock(name, sizes)
        assert short.ends(N, NEAR, FAR) == Clock(short.schedule, alike=False).ends(N, NEAR, FAR), name


@pytest.mark.thorough
def test_thousands_of_ranks_that_are_alike_can_be_played() -> None:
    assert clock("ring", (2048,)).time(N, NEAR) == seconds(find("ring", 2048).cost(2048, N), NEAR)


def test_a_message_costs_what_its_own_length_does() -> None:
    # The halves of a vector go at one price, the quarters at another.
    halves, quarters = Link(2, 3, 5), Link(7, 11, 13)
    wire = Wire(((1, quarters), (2, halves)))
    assert clock("halving", (4,)).time(4, wire) == 2 * (2 + 2 * 3) + 2 * (7 + 11) + 2 * 5 + 13


@pytest.mark.parametrize("size", [2, 3, 5, 8])
def test_messages_to_all_others_are_on_their_way_at_once_where_they_hold_no_port(size: int) -> None:
    alpha = 7
    wires = [Wire(((0, Link(alpha, 0, 0)),), held) for held in (1, Fraction(1, 2), 0)]
    every = [clock("direct", (size,)).time(8, wire) for wire in wires]
    assert every == [2 * (size - 1) * alpha, (size - 2) * alpha + 2 * alpha, 2 * alpha]


def test_alpha_grows_with_the_messages_that_are_under_way() -> None:
    wire = Wire(((0, Link(Fraction(1), 0, 0)),), alone=Fraction(1, 2), crowd=4)
    assert clock("doubling", (4,)).time(N, wire) == 2
    assert clock("tree", (4,)).time(N, wire) == 2 * (Fraction(2, 3) + Fraction(1, 2))  # two messages, one, one, two
    assert clock("doubling", (8,)).time(N, wire) == 3 * (1 + Fraction(1, 2) * Fraction(4, 3))
    late = clock("doubling", (4,), Trouble(late=((1, LATE),)))
    assert late.time(N, wire) == 2 + LATE


@pytest.mark.parametrize("name", ["ring", "by_node:halving", "by_master:doubling", "direct"])
def test_ranks_that_stand_for_others_count_as_many_messages(name: str) -> None:
    whole = clock(name, (2, 2, 2, 2)).schedule
    wire = Wire(((0, NEAR),), Fraction(1, 3), Fraction(1, 4), 8)
    assert Clock(whole).time(4096, wire) == Clock(whole, alike=False).time(4096, wire)
