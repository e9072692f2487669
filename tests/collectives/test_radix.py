"""The schedules of short calls: proved like the others, in few rounds, by one pattern of messages."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from hpcdl import collectives
from hpcdl.collectives import ScheduleError, Send, radix_schedule, verify
from hpcdl.collectives.radix import COLLECTIVES, MAX_RADIX, RadixSchedule, exchanges
from hpcdl.tuning.short import is_short, room_bytes, slot_bytes


def random_nodes(chance, count, most=3):
    ranks = [*range(sum(sizes := [chance.randint(1, most) for _ in range(count)]))]
    if chance.random() < 0.5:
        chance.shuffle(ranks)
    return collectives.packed(sizes, ranks), len(ranks)


@pytest.mark.thorough
@pytest.mark.parametrize("collective", COLLECTIVES)
def test_every_collective_is_right_on_any_nodes(collective):
    chance = random.Random(collective)
    for count in (*range(1, 12), 17) + (65, 70) * (collective != "alltoall"):
        nodes, size = random_nodes(chance, count, 3 if count < 20 else 2)
        n = size**2 if collective == "alltoall" else chance.choice([0, 1, size - 1, 2 * size + 1])
        verify(radix_schedule(size, n, nodes=nodes, collective=collective, root=chance.randrange(size)))


def test_only_the_order_of_the_ranks_gives_all_the_same_bits():
    class Unordered(RadixSchedule):
        ordered = False

    right = radix_schedule(3)
    sums = collectives.play(right, {rank: ["abc"[rank]] * right.n for rank in range(3)}, "({}{})".format)
    assert {each for vector in sums.values() for each in vector} == {"((ab)c)"}
    with pytest.raises(ScheduleError, match="another order"):
        verify(Unordered(**vars(right)))


def test_the_proof_notices_a_piece_that_goes_to_another_rank():
    class Shifted(RadixSchedule):
        def output_spans(self, ranks):
            return super().output_spans([(rank + 1) % self.size for rank in ranks])

    for collective in ("alltoall", "scatter", "gather"):
        with pytest.raises(ScheduleError, match="lacks the ranks"):
            verify(Shifted(**vars(radix_schedule(3, collective=collective))))


@pytest.mark.parametrize(("count", "rounds"), [(2, 1), (8, 1), (9, 2), (64, 2), (65, 3), (513, 4)])
def test_nodes_meet_in_few_rounds_with_one_message_for_each_pair(count, rounds):
    every = [exchanges(count, node) for node in range(count)]
    sent = Counter((node, to) for node, own in enumerate(every) for each in own for to in each.targets)
    received = Counter((at, node) for node, own in enumerate(every) for each in own for at, _ in each.sources)
    assert sent == received and set(sent.values()) == {1}
    assert max(map(len, every)) == rounds
    assert max(len(each.targets) for own in every for each in own) <= 2 * (MAX_RADIX - 1)


@pytest.mark.parametrize("collective", COLLECTIVES)
def test_what_counts_as_short_fits_the_messages_and_the_slots(collective):
    chance = random.Random(collective)
    for count in (2, 2, 3, 8, 9, 11, 20):
        nodes, size = random_nodes(chance, count)
        paper = radix_schedule(size, 0, nodes=nodes, collective=collective, root=chance.randrange(size))
        sizes, unit = tuple(map(len, paper.nodes)), size**2 if collective == "alltoall" else size
        pieces = 0
        for step in (1 << bit for bit in reversed(range(20))):
            n = (pieces + step) * unit
            pieces += step * is_short(collective, sizes, n, n // size, halves=False)
        assert pieces
        longest = replace(paper, n=pieces * unit)
        for first, *others in paper.nodes:
            for steps in longest.inter_node(first):
                lengths = Counter()
                for step in steps:
                    lengths[step.peer, isinstance(step, Send)] += step.span.size
                assert max(lengths.values(), default=0) <= room_bytes(count)
            for spans in (longest.output_spans(others), *(longest.input_spans([other]) for other in others)):
                assert sum(span.size for span in spans) <= slot_bytes(count)


def test_wrong_arguments_are_refused():
    with pytest.raises(ValueError, match="no collective is called 'scan'"):
        radix_schedule(3, collective="scan")
    with pytest.raises(ValueError, match="multiple of 9"):
        radix_schedule(3, 6, collective="alltoall")
