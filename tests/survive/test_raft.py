"""Raft in bad weather: its laws hold in every schedule, and for each law a planted mistake is seen to break it."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from itertools import combinations, permutations
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
from raft_simulator import Simulation, Violation, Weather

from hpcdl.survive import Node, State, raft, stand_ins
from hpcdl.survive.raft import Appended, Entry, Membership, Message, Outgoing, RequestVote, is_quorum

CALM = Weather(lies=False, loss=0, doubled=0, longest_delay=1, trouble=0)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "seeds",
    [
        range(200),
        pytest.param(range(200, 1000), marks=pytest.mark.thorough),
        pytest.param(range(1000, 3000), marks=pytest.mark.exhaustive),
    ],
    ids=str,
)
def test_the_laws_hold_in_every_schedule(seeds: range) -> None:
    for seed in seeds:
        Simulation(seed).run()


# ---- what is decided -------------------------------------------------------------------------------------------------


def calm(size: int) -> Simulation:
    return Simulation(size, size=size, weather=CALM)


def kill(simulation: Simulation, *ranks: int) -> tuple[int, ...]:
    """Kill them at once, tell all the others, and see who is left when all is settled."""
    simulation.crash(*ranks)
    simulation.clear_up()
    simulation.settle()
    return simulation.members()


def deliver(nodes: dict[int, Node], source: int, out: Outgoing) -> None:
    """Deliver messages, and those that they bring about, in order and at once."""
    under_way = [(source, *message) for message in out]
    for source, destination, message in under_way:
        if destination in nodes:
            under_way += [(destination, *more) for more in nodes[destination].receive(source, message)]


def group(*ranks: int) -> dict[int, Node]:
    return {rank: Node(rank, ranks, Random(rank)) for rank in ranks}


def test_a_vote_goes_to_a_newer_log_and_not_to_a_longer_one() -> None:
    first = Membership(0, (1, 2, 3))
    voter = Node(1, first.members, Random(1), state=State(5, None, (Entry(0, first), Entry(5, first)), 0))
    for index, term, granted in ((3, 4, False), (1, 5, True)):
        ((_, vote),) = voter.receive(2, RequestVote(6, index, term))
        assert vote.granted is granted


def test_the_lowest_rank_leads_without_an_election_and_all_is_quiet() -> None:
    nodes = group(3, 5, 9)
    roles = [(node.role, node.leader, node.term) for node in nodes.values()]
    assert roles == [("leader", 3, 1), ("follower", 3, 1), ("follower", 3, 1)]
    for node in nodes.values():
        assert not node.wants_ticks
        assert node.tick() == []
        assert node.committed == Membership(0, (3, 5, 9))


@pytest.mark.parametrize("dead", [0, 1, 3])
def test_a_death_is_settled_without_a_tick_when_nothing_is_lost(dead: int) -> None:
    nodes = group(0, 1, 2, 3)
    del nodes[dead]
    for rank, node in nodes.items():
        deliver(nodes, rank, node.report([dead]))
    for node in nodes.values():
        assert node.committed == Membership(1, tuple(nodes))
        assert not node.wants_ticks


def test_any_two_quorums_share_a_member_and_of_two_parts_one_is_a_quorum() -> None:
    for size in range(1, 8):
        members = range(10, 10 + size)
        parts = [set(part) for many in range(size + 1) for part in combinations(members, many)]
        quorums = [part for part in parts if is_quorum(part, members)]
        assert all(one & other for one in quorums for other in quorums)
        assert len(quorums) == 2 ** (size - 1)


@pytest.mark.parametrize("size", [4, 5])
def test_whoever_dies_at_once_a_quorum_goes_on_and_no_other_part(size: int) -> None:
    for many in (2, 3):
        for dead in combinations(range(size), many):
            simulation, alive = calm(size), tuple(sorted({*range(size)} - {*dead}))
            goes_on = is_quorum(alive, range(size))
            assert kill(simulation, *dead) == (alive if goes_on else ())
            assert bool(simulation.witness.decided) == goes_on
            assert all(simulation.nodes[rank].lost_quorum != goes_on for rank in alive)


def test_a_cut_in_two_halves_leaves_the_one_with_rank_0() -> None:
    simulation = calm(4)
    simulation.part(1, 3)
    for rank in range(4):
        simulation.report(rank, *((0, 2) if rank in (1, 3) else (1, 3)))
    simulation.settle()
    assert simulation.members() == (0, 2)
    assert [rank for rank, node in simulation.nodes.items() if node.lost_quorum] == [1, 3]
    assert simulation.nodes[3].committed.epoch == 0
    assert simulation.nodes[3].report([1]) == simulation.nodes[3].inquire() == []


def test_one_after_another_may_die_as_long_as_half_are_left_with_the_lowest() -> None:
    for order in permutations(range(4)):
        simulation = calm(4)
        alive = list(range(4))
        for dead in order[:3]:
            goes_on = len(alive) > 2 or dead != min(alive)
            alive.remove(dead)
            assert kill(simulation, dead) == (tuple(alive) if goes_on else ())
        assert len(simulation.witness.decided) == (3 if goes_on else 2)


def test_a_new_rank_joins_by_any_member_also_while_the_leader_dies() -> None:
    for at in (0, 2):
        simulation = calm(3)
        rank = simulation.join(at)
        assert not simulation.nodes[rank].excluded
        assert kill(simulation) == (0, 1, 2, rank)
        assert kill(simulation, 0, 1) == ()  # half of four, without the lowest
        with pytest.raises(ValueError, match="rank 1 is or was a member"):
            simulation.nodes[2].propose_join(1)
    for at in (1, 2):
        simulation = calm(4)
        rank = simulation.join(at)
        assert kill(simulation, 0) == (1, 2, 3, rank)


def test_a_membership_is_committed_by_a_quorum_of_the_old_and_of_the_new_one() -> None:
    leader = group(0, 1, 2, 3, 4)[0]
    out = leader.report([4])
    append = raft.Append(1, 0, 0, (Entry(1, Membership(1, (0, 1, 2, 3))),), 0)
    assert sorted(out) == [(rank, append) for rank in (1, 2, 3)]
    leader.receive(1, Appended(1, True, 1, 0))
    assert leader.committed.epoch == 0  # two of the five, though half of the four with the lowest
    leader.receive(3, Appended(1, True, 1, 0))
    assert leader.committed.epoch == 1


def test_a_report_is_sent_again_while_the_leader_waits_for_something_else() -> None:
    nodes = group(0, 1, 2)
    leader, follower = nodes[0], nodes[1]
    del nodes[2]
    leader.propose_join(7)  # which never answers
    follower.report([2])  # this report is lost
    for now in range(20):
        deliver(nodes, 0, leader.tick())
        if now % 2:  # its clock is slow
            deliver(nodes, 1, follower.tick())
    assert leader.committed.members == (0, 1, 7)
    assert leader.term == 1


def test_a_new_rank_that_the_leader_takes_for_dead_is_given_up_by_all() -> None:
    nodes = group(0, 1, 2)
    nodes[0].report([7])
    deliver(nodes, 1, nodes[1].propose_join(7))
    assert all(node.committed.epoch == 0 and not node.wants_ticks for node in nodes.values())


def test_an_outsider_is_told_what_is_committed_and_does_not_disturb() -> None:
    log = (Entry(0, Membership(0, (0, 1, 2))), Entry(1, Membership(1, (0, 1))))
    node = Node(0, (0, 1, 2), Random(0), state=State(1, 0, log, 1))
    assert node.receive(2, RequestVote(50, 0, 0)) == [(2, raft.Committed(log))]
    assert node.term == 1
    outsider = Node(2, (0, 1, 2), Random(0))
    outsider.receive(0, raft.Committed(log))
    assert outsider.excluded and outsider.committed == log[1].membership


def test_the_first_living_backup_stands_in_for_a_lost_rank() -> None:
    assert stand_ins([0, 1, 2, 3], [3], {0: [1, 3], 1: [2], 2: ()}) == ((0, 3), (1, None), (2, None))
    backups = {rank: [(rank + 1) % 6, (rank + 2) % 6] for rank in range(6)}
    nodes = {rank: Node(rank, range(6), Random(rank), backups) for rank in (0, 1, 4, 5)}
    deliver(nodes, 0, nodes[0].report([2, 3]))
    for node in nodes.values():
        (decided,) = pickle.loads(pickle.dumps(node.decisions()))
        assert tuple(decided) == (1, (0, 1, 4, 5))
        assert decided.stands_in == decided._replace(epoch=2).stands_in == ((2, 4), (3, 4))
        assert node.decisions() == []


def test_a_vote_outlives_a_restart() -> None:
    node = Node(2, (0, 1, 2), Random(0))
    assert node.receive(0, RequestVote(5, 0, 0))[0][1].granted
    restarted = Node(2, (0, 1, 2), Random(0), state=node.state())
    assert not restarted.receive(1, RequestVote(5, 0, 0))[0][1].granted


def test_what_cannot_be_is_refused() -> None:
    with pytest.raises(ValueError, match=r"begins with the members \(0, 1\), not \(0, 2\)"):
        Node(0, (0, 2), Random(0), state=Node(0, (0, 1), Random(0)).state())
    with pytest.raises(ValueError, match="members is empty"):
        Node(0, (), Random(0))


# ---- planted mistakes, and schedules that bring them to light --------------------------------------------------------

type Schedule = Callable[[type[Node]], object]


def seeds(many: int = 30, size: int = 0, weather: Weather | None = None) -> Schedule:
    """By chance, within so many schedules."""
    return lambda kind: [Simulation(seed, kind, size, weather).run() for seed in range(many)]


def scripted(size: int, script: str, states: Any = ()) -> Schedule:
    """By hand, each step a method of the simulation and its numbers; then fair weather."""

    def by_hand(kind: type[Node]) -> None:
        simulation = Simulation(0, kind, size, CALM, states)
        for step in script.split(", "):
            name, *numbers = step.split()
            getattr(simulation, name)(*map(int, numbers))
        simulation.clear_up()
        simulation.settle()

    return by_hand


FIVE = Membership(0, (0, 1, 2, 3, 4))
MISSED = (Entry(0, FIVE), Entry(1, Membership(1, (0, 1, 2))))
OLD, NEW = (Entry(0, FIVE), Entry(2, FIVE)), (Entry(0, FIVE), Entry(3, FIVE))
# Raft's figure 8, (b). Then (c): line 1 of term 2 is on three of five, in term 4; and (d).
FIGURE_8 = {0: State(2, 0, OLD, 0), 1: State(2, 0, OLD, 0), 4: State(3, 4, NEW, 0)}
FIGURE_8 |= {rank: State(3, 4, OLD[:1], 0) for rank in (2, 3)}
figure_8 = scripted(
    5, "part 3 4, inquire 0, inquire 0, tick 7, crash 0 1, heal, inquire 4, tick 2, inquire 4, tick 4", FIGURE_8
)
two_logs_meet = scripted(5, "inquire 4, tick 4", FIGURE_8)
asked_again_after_a_crash = scripted(3, "mute 2, inquire 1, inquire 2, tick 2, blink 0, heal, mute 1, tick 6")
acknowledged_before_a_crash = scripted(3, "part 2, join 0, tick 2, blink 1, crash 0, tick 1, heal")
one_sleeps_while_the_others_commit = scripted(3, "part 2, join 0, tick 6, heal, inquire 2, tick 4")
an_old_leader_sends_again = scripted(3, "part 0, report 0 2, report 1 0, report 2 0, tick 4, heal, mute 1, tick 6")
two_halves = scripted(4, "part 0 1, report 0 2 3, report 1 2 3, report 2 0 1, report 3 0 1, tick 20")
two_sides_of_five = scripted(5, "part 0 1, report 0 3 4, report 2 0 1, tick 20")
the_third_hears_of_no_commit = scripted(5, "report 0 3 4, tick 2, part 0 1, report 0 2, tick 3, report 2 0 1, tick 4")
the_leader_is_frozen = scripted(
    4, "freeze 0 40, report 1 0, report 2 0, report 3 0, tick 50, inquire 0, tick 4, canvass 0 1"
)
# Rank 2 knows of five, of whom two are left.
a_commit_was_missed = scripted(
    5, "crash 0 3 4, report 2 0 3 4, tick 40", {1: State(1, 0, MISSED, 1), 2: State(1, 0, MISSED, 0)}
)


def leads_without_an_entry(node: Node) -> None:
    """Else figure 8 cannot happen."""
    node.role, node.leader, node._term_start = "leader", node.rank, len(node._log)
    node._next, node._match, node._known_commit = {}, {}, {}
    node._send_pending()


def gives_way(node: Node, follower: int, reply: Appended) -> None:
    """A leader to a follower whose log is another."""
    if node.role == "leader" and not reply.success:
        del node._log[reply.commit + 1 :]
    Node._on_appended(node, follower, reply)


def overwrites(node: Node, previous_index: int, entries: Sequence[Entry]) -> None:
    """What is behind an entry that it has already."""
    node._log[previous_index + 1 :] = entries


def acts_when_lost(node: Node, source: int, message: Message) -> Outgoing:
    lost, node.lost_quorum = node.lost_quorum, False
    out = Node.receive(node, source, message)
    node.lost_quorum |= lost
    return out


def without_chance(node, *given, **named):
    Node.__init__(node, *given, **named)
    node._timers._random = SimpleNamespace(randrange=lambda low, high: 12)
    node._timers.reset()


def half_is_enough(node: Node, ranks: Any, index: int) -> bool:
    return all(2 * len({*ranks} & {*each.members}) >= len(each.members) for each in node._active_memberships(index))


# fmt: off
PLANTED: dict[str, tuple[dict[str, Any], Schedule, str]] = {
    "forgets its vote": (
        {"state": lambda node: Node.state(node)._replace(voted_for=None)},
        asked_again_after_a_crash, "one leader a term"),
    "forgets its log": (
        {"state": lambda node: Node.state(node)._replace(log=(*node._log[: node._commit + 1],))},
        acknowledged_before_a_crash, "leader completeness"),
    "votes for old logs": (
        {"_is_up_to_date": lambda node, request: True}, one_sleeps_while_the_others_commit, "leader completeness"),
    "counts old votes": (
        {"_on_vote": lambda node, voter, vote: Node._on_vote(node, voter, vote._replace(term=node.term))},
        seeds(30, 3, Weather(True, 0.0, 0.2, 4, 0.4, ("contest",))), "one leader a term"),
    "counts old terms": (
        {"_is_current_term": lambda node, index: True, "_become_leader": leads_without_an_entry},
        figure_8, "leader completeness"),
    "gives way": ({"_on_appended": gives_way}, two_logs_meet, "leaders only append"),
    "overwrites": ({"_merge_entries": overwrites}, seeds(), "no step fails"),
    "never truncates": (
        {"_merge_entries": lambda node, previous, entries: node._log.extend(entries[node._last_index - previous:])},
        two_logs_meet, "log matching"),
    "appends anywhere": (
        {"_has_entry": lambda node, index, term: index <= node._last_index}, two_logs_meet, "log matching"),
    "obeys old leaders": (
        {"_on_append": lambda node, leader, append: Node._on_append(node, leader, append._replace(term=node.term))},
        an_old_leader_sends_again, "state machine safety"),
    "half is enough": ({"_is_quorum_of_each": half_is_enough}, two_halves, "leader completeness"),
    "asks the newest only": (
        {"_active_memberships": lambda node, index: Node._active_memberships(node, index)[-1:]},
        two_sides_of_five, "leader completeness"),
    "asks the committed only": (
        {"_active_memberships": lambda node, index: Node._active_memberships(node, index)[:1]},
        the_third_hears_of_no_commit, "leader completeness"),
    "is never excluded": ({"excluded": False}, the_leader_is_frozen, "excluded is silent"),
    "acts when lost": ({"receive": acts_when_lost}, seeds(), "lost is silent"),
    "miscounts epochs": (
        {"_proposal": lambda node: Node._proposal(node)._replace(epoch=node.committed.epoch + 1 + node.rank)},
        seeds(), "same decisions"),
    "despairs too soon": ({"_no_peer_has_later_commit": lambda node: True}, a_commit_was_missed, "liveness"),
    "never despairs": (
        {"_view": property(lambda node: Node._view.fget(node)._replace(quorum_impossible=False))},
        scripted(5, "crash 1 2 3"), "liveness"),
    "keeps the dead": ({"_desired_members": lambda node: node._latest.members}, scripted(4, "crash 1"), "liveness"),
    "heeds outsiders": ({"_is_outsider": lambda node, candidate, request: False}, the_leader_is_frozen, "liveness"),
    "all at the same time": (
        {"__init__": without_chance}, scripted(4, "blink 0, blink 1, blink 2, blink 3"), "liveness"),
}
# fmt: on


@pytest.mark.thorough
@pytest.mark.parametrize("mistake", PLANTED)
def test_a_planted_mistake_is_seen_and_without_it_its_schedule_is_lawful(mistake: str) -> None:
    methods, schedule, law = PLANTED[mistake]
    schedule(Node)
    with pytest.raises(Violation, match=f"^{law}:"):
        schedule(type("Mistaken", (Node,), methods))
