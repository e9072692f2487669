"""Parcels that follow an all-reduce reach their takers, by its messages and no others."""

from collections import Counter, defaultdict

import pytest

from hpcdl import collectives
from hpcdl.collectives import ScheduleError, Send, Span
from hpcdl.collectives.relay import Parcel, route


def delivered(algorithm, size, to_all):
    """Play the routes with synchronous sends. Return what each rank holds, and the parcels by sender and receiver."""
    rounds = [route(algorithm, size, rank, to_all=to_all) for rank in range(size)]
    held = [{Parcel(rank, target) for target in ([rank] if to_all else range(size))} for rank in range(size)]
    posted, open_, sent = defaultdict(list), Counter(), Counter()
    while any(rounds) or any(open_.values()):
        ready = [rank for rank in range(size) if rounds[rank] and not open_[rank]]
        assert ready, "deadlock"
        for rank in ready:
            for sends, peer, parcels in rounds[rank].pop(0):
                assert set(parcels) <= held[rank] if sends else held[rank].isdisjoint(parcels)
                posted[(rank, peer, True) if sends else (peer, rank, False)].append(parcels)
                open_[rank] += 1
        for sender, receiver in {key[:2] for key in posted}:
            while posted[sender, receiver, True] and posted[sender, receiver, False]:
                parcels = posted[sender, receiver, True].pop(0)
                assert parcels == posted[sender, receiver, False].pop(0)
                held[receiver] |= set(parcels)
                sent[sender, receiver] += len(parcels)
                open_.subtract((sender, receiver))
    return held, sent


@pytest.mark.thorough
@pytest.mark.parametrize("size", [*range(1, 10), 13])
def test_every_parcel_arrives_once_and_by_the_schedules_own_links(size):
    nodes = collectives.packed([size - size // 2, size // 2][: 1 + (size > 1)], range(size))
    for name in collectives.names(size, nodes=nodes):
        dense = collectives.schedule(name, size, 64 * size, nodes=nodes)
        steps = [(rank, step) for rank in range(size) for steps in dense.rounds(rank) for step in steps]
        links = {(rank, step.peer) for rank, step in steps if isinstance(step, Send)}
        for to_all in (True, False):
            held, sent = delivered(dense.algorithm, size, to_all)
            for rank in range(size):
                assert held[rank] >= {Parcel(source, source if to_all else rank) for source in range(size)}, name
            assert set(sent) <= links, name
            assert not to_all or sum(sent.values()) == size * (size - 1), name


@pytest.mark.parametrize(("name", "rounds", "parcels"), [("ring", 7, 28), ("binary_blocks", 3, 12), ("direct", 1, 7)])
def test_an_owner_needs_only_one_half_of_the_schedule(name, rounds, parcels):
    algorithm = collectives.find(name, 8)
    assert {len(route(algorithm, 8, rank, to_all=to_all)) for rank in range(8) for to_all in (True, False)} == {rounds}
    assert sum(delivered(algorithm, 8, False)[1].values()) == 8 * parcels


def test_a_schedule_that_is_no_allreduce_is_refused():
    def silent(group, me, span):
        yield from ()
        return Span(0, 0)

    with pytest.raises(ScheduleError, match="silent is not an all-reduce of 3 elements"):
        route(collectives.find(silent, 3), 3, 0, to_all=True)
