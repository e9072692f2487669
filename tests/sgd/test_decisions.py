"""What is decided without messages: who is late, who meets whom, who has what, and which gradients a server takes."""

import math
from collections import Counter
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from limits import HANG_S

from hpcdl.sgd import Asynchronous, Backup, Pace, asked, deal, dropped, matching
from hpcdl.sgd.federated.clients import assign_clients
from hpcdl.sgd.server.scheduling import Order
from hpcdl.testing import run_ranks


def test_one_rank_takes_so_many_times_as_long() -> None:
    pace = Pace(0.02, slow_rank=2, slow_factor=5)
    assert [pace.late(rank, 7) for rank in range(4)] == [0.02, 0.02, 0.1, 0.02]
    assert Pace().late(3, 0) == 0


def test_jitter_stays_within_its_share_and_repeats_itself() -> None:
    pace = Pace(1.0, slow_rank=1, slow_factor=2, jitter=0.3)
    for rank, least in ((0, 0.7), (1, 1.4)):
        times = np.array([pace.late(rank, step) for step in range(500)])
        assert times.min() >= least and times.max() <= least * 13 / 7
        assert times.std() > 0.1 * least  # uniform: 0.173 of the mean
        assert times.mean() == pytest.approx(least / 0.7, rel=0.05)
        assert [pace.late(rank, step) for step in range(500)] == times.tolist()
    assert pace.late(0, 0) != pace.late(2, 0) != Pace(1.0, jitter=0.3, seed=1).late(2, 0)


def test_a_step_is_slept_out_from_when_it_began(monkeypatch: pytest.MonkeyPatch) -> None:
    slept: list[float] = []
    clock = SimpleNamespace(perf_counter=lambda: 7.03, sleep=slept.append)
    monkeypatch.setattr("hpcdl.sgd.delays.time", clock)
    Pace(0.05).wait(0, 0, 7.0)
    assert slept == [pytest.approx(0.02)]
    Pace(0.02).wait(0, 0, 7.0)  # it has lasted longer
    assert len(slept) == 1


@pytest.mark.parametrize("size", [1, 2, 5, 8])
def test_everybody_has_one_partner_and_of_an_odd_number_one_sits_out(size: int) -> None:
    met = set()
    for step in range(200):
        partners = matching(size, step, seed=3)
        assert [partners[partner] for partner in partners] == list(range(size))
        assert sum(partner == rank for rank, partner in enumerate(partners)) == size % 2
        met |= {(rank, partner) for rank, partner in enumerate(partners) if rank < partner}
    assert len(met) == size * (size - 1) // 2  # each with each, in time
    assert size < 8 or len({tuple(matching(8, step, seed)) for step in range(5) for seed in range(5)}) > 15


@pytest.mark.thorough
def test_who_waits_for_a_partner_whose_program_has_ended_says_so() -> None:
    pytest.importorskip("torch", reason="torch is not installed")
    program = """
import hpcdl, torch
from hpcdl.sgd import Gossip
gossip = Gossip(torch.nn.Linear(2, 1), every=5)
for step in range(9 + 3 * hpcdl.rank()):
    gossip.step()
"""
    done = run_ranks(2, "-c", program, timeout_s=HANG_S)
    assert "rank 0 has ended its program, and will not average with rank 1 after 10 steps" in done.stderr


LABELS = np.arange(1000) % 10


@pytest.mark.parametrize("skew", ["none", "sizes", "sizes:0.2", "labels:0.3", "labels:100", "sorted", "sorted:3"])
def test_every_sample_is_one_clients(skew: str) -> None:
    for clients in (1, 7, 30):
        dealt, again = (deal(LABELS, clients, skew=skew, seed=5) for _ in range(2))
        assert len(dealt) == clients
        assert sorted(np.concatenate(dealt).tolist()) == list(range(1000))
        assert all((one == other).all() for one, other in zip(dealt, again, strict=True))
        assert clients == 1 or not np.array_equal(dealt[0], deal(LABELS, clients, skew=skew, seed=6)[0])


def test_clients_differ_as_the_skew_says() -> None:
    def kinds(mine: Any) -> int:
        return len(np.unique(LABELS[mine]))

    assert {(len(mine), kinds(mine)) for mine in deal(LABELS, 8)} == {(125, 10)}
    sizes = [len(mine) for mine in deal(LABELS, 30, skew="sizes:0.3")]
    assert min(sizes) >= 1 and max(sizes) > 3 * (1000 / 30)
    assert all(kinds(mine) <= 2 and len(mine) == 50 for mine in deal(LABELS, 20, skew="sorted:2"))
    # The more uneven the smaller the number: how much of a client's samples has its commonest label.
    commonest = []
    for alpha in (0.05, 0.5, 1000):
        dealt = [mine for mine in deal(LABELS, 10, skew=f"labels:{alpha}") if len(mine)]
        commonest.append(np.mean([np.bincount(LABELS[mine]).max() / len(mine) for mine in dealt]))
    assert commonest[0] > 0.5 > commonest[1] > commonest[2] == pytest.approx(0.1, abs=0.03)


def test_rounds_ask_so_many_clients_and_all_in_time_who_drop_out_as_often_as_they_should() -> None:
    rounds = [asked(20, 0.25, number, seed=1) for number in range(100)]
    assert {len(set(chosen)) for chosen in rounds} == {5} and set().union(*rounds) == set(range(20))
    assert asked(20, 0.001, 0) and asked(20, 1, 0) == list(range(20))
    lost = [dropped(range(50), 0.2, number) for number in range(200)]
    assert sum(map(len, lost)) == pytest.approx(0.2 * 50 * 200, rel=0.1)
    assert lost[0] != lost[1] and dropped(range(50), 0, 0) == []


@pytest.mark.parametrize("ranks", [1, 3, 8])
def test_ranks_have_about_as_much_to_play(ranks: int) -> None:
    sizes = {client: 1 + client * client % 37 for client in range(40)}
    played = assign_clients(sizes, ranks)
    assert sorted(client for mine in played for client in mine) == list(range(40))
    loads = [sum(sizes[client] for client in mine) for mine in played]
    assert max(loads) - min(loads) <= max(sizes.values())


moves = st.lists(st.integers(0, 7), max_size=120)


class Play:
    """Workers that ask, compute and push in some order, and the law that holds after each of these."""

    def __init__(self, order: Order, workers: int) -> None:
        self.order = order
        self.versions: dict[int, int] = {}
        """Of those who compute."""
        self.finished = Counter[int]()
        self.worst = 0
        for worker in range(workers):
            order.ask(worker)
        self.hand_out()

    def hand_out(self) -> None:
        for worker in self.order.ready():
            assert worker not in self.versions
            self.order.answer(worker)
            self.versions[worker] = self.order.version
        assert self.versions, "all wait for each other"

    def step(self, chosen: int) -> None:
        """One of those who compute has finished, and asks for more."""
        worker = sorted(self.versions)[chosen % len(self.versions)]
        version = self.versions.pop(worker)
        if self.order.push(worker, version):
            self.worst = max(self.worst, self.order.version - version)
            if self.order.full:
                self.order.update()
        self.finished[worker] += 1
        self.order.ask(worker)
        self.hand_out()

    def lose(self, worker: int) -> None:
        self.versions.pop(worker, None)
        self.order.leave(worker)
        if self.order.full:
            self.order.update()
        self.hand_out()


@given(workers=st.integers(1, 5), bound=st.integers(0, 3), group=st.integers(1, 5), chosen=moves)
def test_nobody_who_works_is_more_clocks_ahead_than_the_bound(
    workers: int, bound: int, group: int, chosen: list[int]
) -> None:
    """So a gradient is at most (workers - 1) * (2 * bound + 1) updates stale: the others bring no more meanwhile."""
    play = Play(Asynchronous(range(workers), bound=bound, group=min(group, workers)), workers)
    for each in chosen:
        play.step(each)
        slowest = min(play.finished[worker] for worker in range(workers))
        assert max(play.finished[worker] for worker in play.versions) - slowest <= bound
        assert play.worst <= (workers - 1) * (2 * bound + 1)


def test_the_bound_is_reached_and_the_slow_one_frees_the_fast() -> None:
    play = Play(Asynchronous(range(3), bound=1), 3)
    for _ in range(4):
        play.step(0)  # the lowest of those who may
    assert dict(play.finished) == {0: 2, 1: 2}
    assert sorted(play.versions) == [2]
    play.step(0)
    assert sorted(play.versions) == [0, 1, 2] and play.worst == 4


@given(workers=st.integers(1, 6), bound=st.sampled_from([0, 1, math.inf]), warm=st.integers(0, 4), chosen=moves)
def test_the_lost_are_not_waited_for(workers: int, bound: float, warm: int, chosen: list[int]) -> None:
    play = Play(Asynchronous(range(workers), bound=bound, warm=warm), workers)
    for number, each in enumerate(chosen):
        if number % 5 == 4 and len(play.order.workers) > 1:
            play.lose(play.order.workers[each % len(play.order.workers)])
        play.step(each)
        assert set(play.versions) <= set(play.order.workers)


@given(workers=st.integers(1, 6), backups=st.integers(0, 5), chosen=moves)
def test_the_first_gradients_of_a_step_count_and_no_late_one(workers: int, backups: int, chosen: list[int]) -> None:
    backups = min(backups, workers - 1)
    order = Backup(range(workers), backups=backups)
    play = Play(order, workers)
    for each in chosen:
        before, taken, late = order.version, order.taken, sum(order.late.values())
        some = sorted(play.versions)[each % len(play.versions)]
        in_time = play.versions[some] == before
        play.step(each)
        assert sum(order.late.values()) - late == (not in_time)
        # A step is over with the last of the first N, and never sooner.
        assert order.version - before == (in_time and taken + 1 == workers - backups)
        assert set(order.staleness) <= {0}


def test_a_step_takes_what_is_left_of_the_workers() -> None:
    play = Play(Backup(range(4), backups=1), 4)
    play.step(0)
    play.step(0)
    play.lose(3)
    assert play.order.version == 0 and sorted(play.versions) == [2]
    play.lose(2)  # of whom the step waits
    assert play.order.version == 1 and sorted(play.versions) == [0, 1]


def test_who_waits_for_an_answer_is_not_silent() -> None:
    order = Asynchronous(range(3), bound=0)
    for worker in range(3):
        order.hear(worker, 0.0)
        order.ask(worker)
        order.answer(worker)
    order.push(0, 0)
    order.ask(0)
    assert order.ready() == []  # it is one clock ahead
    order.hear(2, 8.0)
    assert order.silent(9.0, 10.0) == []
    assert order.silent(11.0, 10.0) == [1]
    order.leave(1)
    assert order.silent(11.0, 10.0) == [] and not order.push(1, 0)
    assert order.late == {1: 1}


def test_what_a_gradient_becomes_for_its_age_is_as_in_the_papers() -> None:
    torch = pytest.importorskip("torch", reason="torch is not installed")
    from hpcdl.sgd import DelayCompensation, staleness_aware

    assert [staleness_aware(staleness) for staleness in (0, 1, 2, 5)] == [1, 1, 0.5, 0.2]
    gradients, now, then = np.array([[3.0, -1.0], [2.0, 5.0]]), np.array([1.0, 2.0]), np.array([0.5, -1.0])
    compensate, mean_square = DelayCompensation(2.0, decay=0.95), np.zeros(2)
    for each in gradients:
        mean_square = 0.95 * mean_square + 0.05 * each**2
        strength = 2.0 / np.sqrt(mean_square + 1e-7)
        found = compensate(*map(torch.from_numpy, (each, now, then)))
        np.testing.assert_allclose(found.numpy(), each + strength * each**2 * (now - then), rtol=1e-14)


@pytest.mark.parametrize(
    ("make", "line"),
    [
        (lambda: Pace(step_s=-1), "step_s must be .* got -1"),
        (lambda: Pace(step_s=math.nan), "step_s must be .* got nan"),
        (lambda: Pace(1, slow_rank=0, slow_factor=0.5), "slow_factor must be at least 1, got 0.5"),
        (lambda: Pace(1, jitter=1.5), "jitter must be .* got 1.5"),
        (lambda: Pace(1, slow_rank=-1), "slow_rank must be non-negative, got -1"),
        (lambda: Pace(1, slow_factor=5), "slow_factor 5 requires slow_rank"),
        (lambda: Pace(slow_rank=1), "slow_rank and jitter require a positive step_s"),
        (lambda: deal(LABELS, 5, skew="labels:0"), "labels takes a finite number above 0"),
        (lambda: deal(LABELS, 5, skew="sorted:1.5"), "sorted takes a positive integer"),
        (lambda: deal(LABELS, 5, skew="sizes:x"), "x is not a number"),
        (lambda: deal(LABELS, 5, skew="none:3"), "one of none, sizes"),
        (lambda: deal(LABELS, 100, skew="sorted:20"), "1000 samples are too few for 100 clients with 20 pieces"),
        (lambda: deal(LABELS, 1001), r"from 1 to the number of samples \(1000\), got 1001"),
        (lambda: Asynchronous(range(0)), "at least one worker"),
        (lambda: Asynchronous(range(2), bound=-1), "bound must be at least 0, got -1"),
        (lambda: Asynchronous(range(2), bound=math.nan), "at least 0, got nan"),
        (lambda: Asynchronous(range(2), group=3), "group must be from 1 to the number of workers"),
        (lambda: Asynchronous(range(2), warm=-1), "at least 0 gradients, got -1"),
        (lambda: Backup(range(3), backups=3), r"less than the number of workers \(3\), got 3"),
    ],
)
def test_what_cannot_be_is_refused(make: Any, line: str) -> None:
    with pytest.raises(ValueError, match=line):
        make()
