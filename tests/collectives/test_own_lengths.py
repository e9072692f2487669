"""A user's function is proved, drawn and simulated at the length that is asked for."""

import pickle
import random
import sys
from functools import partial

import own_algorithms as own
import pytest

from hpcdl.collectives import (
    COLLECTIVES,
    Link,
    OrderError,
    Reduce,
    Schedule,
    ScheduleError,
    Send,
    Span,
    Trouble,
    clock,
    custom_file,
    custom_proof,
    cut,
    find,
    play,
    predicted,
    proved,
    schedule,
    topology,
    verify,
)
from hpcdl.collectives.algorithms.ring import ring
from hpcdl.collectives.draw import drawn
from hpcdl.collectives.schedule import drain

LINK = Link(1e-6, 1e-9, 1e-10)


@pytest.mark.parametrize("collective", COLLECTIVES)
def test_a_pipeline_that_is_one_chunk_short_fails_where_that_chunk_has_elements(collective):
    for size in (3, 4):
        assert proved(find(own.one_chunk_short), size, collective, n=15)
        assert proved(find(own.by_count), size, collective, n=10**9, root=size - 1)
        with pytest.raises(ScheduleError, match="of 1000 elements"):
            proved(find(own.one_chunk_short), size, collective, n=1000)


def test_the_error_names_the_elements_of_the_real_vector():
    with pytest.raises(ScheduleError, match=r"Span\(lo=999948288, hi=1000000000\): lacks the ranks \[1, 2\]"):
        verify(schedule(own.forgets_the_rest, 3, 10**9))


def test_the_proof_agrees_with_playing_every_element():
    draw = random.Random(0).randrange
    verdicts = set()
    for _ in range(150):
        size, n = draw(2, 5), draw(40)
        paper = schedule(partial(own.chain, chunks=draw(1, 30), missing=draw(2)), size, n)
        try:
            sums = play(paper, {rank: [10**rank] * n for rank in range(size)})
            is_right = all(vector == [int("1" * size)] * n for vector in sums.values())
        except ScheduleError:
            is_right = False
        verdicts.add(is_right)
        if is_right:
            verify(paper)
        else:
            with pytest.raises(ScheduleError):
                verify(paper)
    assert verdicts == {True, False}


def test_the_root_of_the_call_is_proved():
    def to_rank_0(group, me, span):
        """It takes a place in the group for a rank, which is right only if the root is 0."""
        yield Send(0, span) if me else [Reduce(peer, span) for peer in group[1:]]
        return Span(0, 0) if me else span

    algorithm = find(to_rank_0)
    assert proved(algorithm, 3, "reduce", root=0)
    with pytest.raises(ScheduleError):
        proved(algorithm, 3, "reduce", root=1)


def test_a_function_that_has_changed_is_proved_again():
    missing = 0

    def changing(group, me, span):
        return own.chain(group, me, span, 16, missing)

    assert proved(find(changing), 3, n=100)
    missing = 1
    with pytest.raises(ScheduleError):
        proved(find(changing), 3, n=100)


@pytest.mark.parametrize(("size", "rank"), [(100, 0), (1100, None), (1100, 1099)])
def test_many_ranks_are_proved(size, rank):
    assert proved(find(own.star), size, n=100_000, rank=rank)
    with pytest.raises(ScheduleError, match="lacks the ranks"):
        proved(find(own.forgets_the_rest), size, n=100_000, rank=rank)


def damaged(function, draw, size):
    """Return the function with one rank's steps dropped, doubled, shortened or swapped somewhere, or as it is."""
    victim, place, damage = draw(size), draw(3), draw(6)

    def wrong(group, me, span):
        rounds, finished = drain(function(group, me, span))
        if me == victim and place < len(rounds):
            steps = rounds[place]
            shortened = [step._replace(span=cut(step.span, 2)[0]) for step in steps]
            rounds[place] = [steps[1:], steps * 2, shortened, steps, steps, steps][damage]
            if damage == 3:
                rounds[0], rounds[place] = rounds[place], rounds[0]
        yield from rounds
        return finished

    return wrong


def raised(proof, *arguments, **options):
    try:
        proof(*arguments, **options)
    except ScheduleError as error:
        return str(error)
    return ""


@pytest.mark.thorough
def test_shares_and_remembered_patterns_agree_with_the_whole_proof(monkeypatch):
    monkeypatch.setattr(custom_proof, "FEW_RANKS", 1)
    monkeypatch.setattr(custom_proof, "MOST_STEPS", 0)
    draw = random.Random(1).randrange
    verdicts = set()
    for _ in range(150):
        size, n, collective = draw(2, 5), draw(30), COLLECTIVES[draw(5)]
        root = draw(size)
        function = [ring, own.trivance, partial(own.chain, chunks=draw(1, 12), missing=draw(2))][draw(3)]
        paper = Schedule(collective, find(damaged(function, draw, size)), range(size), n, root)
        problem = raised(verify, paper)
        proof = partial(raised, proved, paper.algorithm, size, collective, n=n, root=root)
        assert proof().startswith(problem) and bool(proof()) == bool(problem)
        assert any(proof(rank=rank) for rank in range(size)) == bool(problem), problem
        verdicts.add(bool(problem))
    assert verdicts == {True, False}


def test_shares_find_messages_that_are_received_in_another_order(monkeypatch):
    def crossed(group, me, span):
        first, second = cut(span, 2)
        yield [Send(0, first), Send(0, second)] if me else [Reduce(1, second), Reduce(1, first)]
        return Span(0, 0) if me else span

    monkeypatch.setattr(custom_proof, "FEW_RANKS", 1)
    monkeypatch.setattr(custom_proof, "MOST_RANKS", 1)
    with pytest.raises(ScheduleError, match="does not receive the spans that rank 1 sends"):
        proved(find(crossed), 2, n=10, rank=0)


def test_shares_find_a_ring_of_ranks_that_all_send_first(monkeypatch):
    def sends_first(group, me, span):
        rounds, finished = drain(ring(group, me, span))
        for steps in rounds:
            yield [step for step in steps if isinstance(step, Send)]
            yield [step for step in steps if isinstance(step, Reduce)]
        return finished

    monkeypatch.setattr(custom_proof, "FEW_RANKS", 1)
    monkeypatch.setattr(custom_proof, "MOST_RANKS", 1)
    with pytest.raises(ScheduleError, match=r"stuck: a message from rank 0 to rank . is never received"):
        proved(find(sends_first), 3, n=9, rank=0)


def test_lengths_with_one_pattern_are_played_once(monkeypatch):
    played = []
    monkeypatch.setattr(custom_proof, "_RIGHT_PATTERNS", set())
    monkeypatch.setattr(custom_proof, "verify_programs", lambda paper, _: played.append(paper.n))
    algorithm = find(partial(ring))
    digests = {proved(algorithm, 4, n=n) for n in (100, 101, 102, 3)}
    assert (played, len(digests)) == ([100, 3], 4)


def test_different_orders_are_told_apart_from_wrong_counts():
    with pytest.raises(OrderError, match="another order"):
        verify(schedule(own.trivance, 9))
    with pytest.raises(OrderError, match="cannot reduce floats"):
        proved(find(own.trivance), 9)
    assert proved(find(own.trivance), 9, same_bits=False)

    def also_incomplete(group, me, span):
        yield from own.trivance(group, me, Span(0, span.hi - 1))
        return span

    with pytest.raises(ScheduleError, match="lacks the ranks"):
        proved(find(also_incomplete), 3, same_bits=False)


def test_what_adds_in_different_orders_is_drawn_and_simulated():
    assert [len(messages) for messages in drawn(schedule(own.trivance, 9, 1)).rounds] == [18, 18]
    # In each of two rounds a port carries two messages, and then both are added.
    assert clock(own.trivance, (1,) * 9).time(1000, LINK) == pytest.approx(4 * (1e-6 + 1000e-9 + 1000e-10))


def test_what_is_wrong_at_a_length_is_neither_drawn_nor_simulated_there():
    with pytest.raises(ScheduleError):
        drawn(schedule(own.one_chunk_short, 2, 16))
    with pytest.raises(ScheduleError):
        clock(own.one_chunk_short, (1, 1)).time(64, LINK)


def test_several_spans_are_refused_by_a_message_that_says_so():
    with pytest.raises(ScheduleError, match="returns 2 spans, but several spans are not supported"):
        verify(schedule(own.two_ports, 3))


def test_equal_messages_take_equal_times():
    sizes, tree, late = (1,) * 4, topology("fat-tree:nodes=2,uplinks=1"), Trouble(late=((3, 1e-5),))
    for seconds in (
        lambda function: clock(function, sizes).time(64 << 10, LINK),
        lambda function: clock(function, sizes, itemsize=2).time(32 << 10, LINK),
        lambda function: clock(function, sizes, late).ends(64 << 10, LINK),
        lambda function: predicted(function, 64 << 10, sizes, LINK, LINK, tree),
        lambda function: predicted(function, 32 << 10, sizes, LINK, LINK, tree, itemsize=2),
    ):
        assert seconds(own.by_length) == seconds(own.by_count) != seconds(partial(own.chain, chunks=1))
    assert clock(ring, sizes).time(64 << 10, LINK) == pytest.approx(clock("ring", sizes).time(64 << 10, LINK))


def test_a_topology_counts_the_additions_of_a_function():
    only_sums, tree = Link(0, 0, 1), topology("fat-tree:nodes=2,uplinks=1")
    assert predicted(own.star, 4000, (1,) * 4, only_sums, only_sums, tree) == pytest.approx(3 * 4000)


def test_unpickling_a_function_of_a_file_never_runs_the_file(tmp_path, monkeypatch):
    (tmp_path / "my.py").write_text("from own_algorithms import star")
    text = f"{tmp_path}/my.py:star"
    stored = pickle.dumps(custom_file.load(text))
    assert pickle.loads(stored) is custom_file.load(text)
    monkeypatch.setattr(custom_file, "_LOADED", {})
    assert pickle.loads(stored) == text


def test_a_functions_file_may_import_the_file_beside_it(tmp_path, monkeypatch):
    monkeypatch.setattr("sys.path", [*sys.path])
    (tmp_path / "neighbour_of_mine.py").write_text("from own_algorithms import star")
    (tmp_path / "mine.py").write_text("from neighbour_of_mine import star")
    assert custom_file.load(f"{tmp_path}/mine.py:star")._function is own.star
