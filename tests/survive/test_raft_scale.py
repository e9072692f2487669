"""The consensus among hundreds of ranks, simulated with the costs of messages."""

import sys
from random import Random

import pytest
from pages import ROOT

from hpcdl.survive import raft
from hpcdl.survive.raft_timers import Timers

sys.path.append(str(ROOT))
from benchmarks.techniques.elections.run import simulate


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("size", [128, pytest.param(1024, marks=pytest.mark.thorough)])
@pytest.mark.exhaustive(only="1024")
def test_an_election_settles_within_three_terms_and_few_messages_a_rank(size, seed):
    outcome = simulate(size, seed)
    assert outcome.settled and 1 <= outcome.elections <= 3
    assert outcome.messages < 60 * size  # with the retries while a tenth of the ranks compute


def test_the_leader_counts_the_members_a_few_times_and_not_for_each_answer(monkeypatch):
    counted, is_quorum = [], raft.is_quorum
    leader = raft.Node(0, range(1024), Random(0))
    monkeypatch.setattr(raft, "is_quorum", lambda *given: (counted.append(1), is_quorum(*given))[1])
    leader.report([1023])
    for commit in (0, 1):
        for follower in range(1, 1023):
            leader.receive(follower, raft.Appended(1, True, 1, commit))
    assert (leader.committed.epoch, leader.wants_ticks) == (1, False)
    assert len(counted) < 10


def test_each_failed_election_doubles_the_time_out():
    timers = Timers(4, 1, Random(0))
    for failed, least in enumerate((12, 24, 48, 96, 192, 192)):
        timers.failed_elections = failed
        timers.reset_election()
        assert least <= timers.election < 2 * least
