"""The agreement on one order of launches, with simulated ranks whose launches block until all have come."""

import random
from collections import Counter, defaultdict
from types import SimpleNamespace

import pytest
from conditions import interrupted_after_a_lock

pytestmark = pytest.mark.ranks(2)  # importing hpcdl.runtime starts MPI

RANKS = 4


def simulate(order, monkeypatch, dice):
    """Start calls of overlapping groups in any order, and deliver their exchanges late. Return each rank's launches."""
    groups = [dice.sample(range(RANKS), dice.randint(2, RANKS)) for _ in range(dice.randint(2, 6))]
    given, exchanges, launched = defaultdict(dict), Counter(), [[] for _ in range(RANKS)]

    def max_over_ranks(own, call, values):
        exchanges[own.rank, call] += 1
        every = given[call, exchanges[own.rank, call]]
        every[own.rank] = values
        yield SimpleNamespace(Test=lambda: len(every) == len(groups[call]) and dice.random() < 0.5)
        return [*map(max, zip(*every.values(), strict=True))]

    def is_blocked(rank):
        return any(call not in launched[peer] for call in launched[rank][-1:] for peer in groups[call])

    monkeypatch.setattr(order, "max_over_ranks", max_over_ranks)
    orders, tickets = [order._Order() for _ in range(RANKS)], [[] for _ in range(RANKS)]
    unstarted = [[call for call, group in enumerate(groups) if rank in group] for rank in range(RANKS)]
    late_rank, late_call = dice.choice(groups[0]), 0  # it starts that call only after its others have been launched
    for _ in range(3000):
        if is_blocked(rank := dice.randrange(RANKS)):
            continue
        others_done = len(launched[rank]) == len(tickets[rank]) and len(unstarted[rank]) == 1
        startable = [call for call in unstarted[rank] if (rank, call) != (late_rank, late_call) or others_done]
        if startable and dice.random() < 0.4:
            unstarted[rank].remove(call := dice.choice(startable))
            own = SimpleNamespace(
                rank=rank, key=str(sorted(groups[call])), interrupted=False, check_errors=lambda: None
            )
            monkeypatch.setattr(order, "_order", orders[rank])

            def launch(_, mine=launched[rank], call=call):
                mine.append(call)
                yield from ()

            tickets[rank].append(order.Ticket(own, call, launch))
        elif tickets[rank]:
            dice.choice(tickets[rank]).Test()
        if sum(map(len, launched)) == sum(map(len, groups)):
            return launched
    pytest.fail(f"deadlock: the groups {groups} have launched {launched}")


@pytest.mark.thorough
def test_calls_of_overlapping_groups_are_launched_in_one_order(comm, monkeypatch):
    from hpcdl.runtime.gpu import order

    monkeypatch.setattr(order, "in_flight", {})
    monkeypatch.setattr(order, "engine", SimpleNamespace(idle=False))
    for seed in range(comm.rank, 300, comm.size):
        launched = simulate(order, monkeypatch, random.Random(seed))
        for mine in launched:
            for theirs in launched:
                assert [call for call in mine if call in theirs] == [call for call in theirs if call in mine], seed


def test_ctrl_c_leaves_no_call_locked(comm, monkeypatch):
    from hpcdl.runtime.gpu import order

    def max_over_ranks(channel, tag, values):
        yield SimpleNamespace(Test=lambda: has_peer)
        return values

    monkeypatch.setattr(order, "max_over_ranks", max_over_ranks)
    monkeypatch.setattr(order, "in_flight", {})
    monkeypatch.setattr(order, "engine", SimpleNamespace(idle=False))
    has_peer, launched = False, []
    ticket = order.Ticket(SimpleNamespace(key="", interrupted=False), 0, lambda failed: launched.append(failed) or ())
    with interrupted_after_a_lock():
        ticket.Test()
    has_peer = True
    assert ticket.Test() and launched == [False] and not order.in_flight
