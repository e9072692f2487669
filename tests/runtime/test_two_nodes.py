"""How calls between two nodes cut their messages over TCP. No bit depends on it."""

import random

import numpy as np
import pytest
from pretended import on_nodes

import hpcdl
from hpcdl import settings
from hpcdl.comm import channel as channels
from hpcdl.comm import start_and_wait
from hpcdl.comm.progress import engine
from hpcdl.runtime.host import segment_trials
from hpcdl.tuning import segments
from hpcdl.tuning.short import TCP_EAGER_BYTES

pytestmark = pytest.mark.ranks(2)


@pytest.fixture
def sent(monkeypatch):
    """The lengths of the messages that this rank's new communicators send; a kept request counts when it is made."""
    lengths = []

    class Counting(channels.MPI.Intracomm):
        def Isend(self, message, peer, tag):
            lengths.append(len(message[0] if isinstance(message, tuple) else message))
            return super().Isend(message, peer, tag)

    monkeypatch.setattr(channels, "new_port", lambda wire, *more: start_and_wait.new_port(Counting(wire), *more))
    return lengths


def terms(rank, nbytes, dtype="float32"):
    return np.random.default_rng(rank).standard_normal(nbytes // np.dtype(dtype).itemsize).astype(dtype)


def test_auto_sends_64_to_128_kib_in_two_eager_messages(comm, sent):
    with on_nodes(comm, "1+1") as on:
        for nbytes in (TCP_EAGER_BYTES, TCP_EAGER_BYTES + 4, 64 << 10, 100_004, 2 * TCP_EAGER_BYTES):
            for dtype, out in (("float32", False), ("float16", True)):
                x = terms(comm.rank, nbytes, dtype)
                expected = hpcdl.allreduce(x.copy(), on, op="mean", algorithm="radix")
                sent.clear()
                found = hpcdl.allreduce(x, on, op="mean", out=np.empty_like(x) if out else None)
                assert found.tobytes() == expected.tobytes()
                assert len(sent) == 1 + (nbytes > TCP_EAGER_BYTES) and max(sent) <= TCP_EAGER_BYTES + 16, nbytes
        assert hpcdl.choose(64 << 10, on) == "ring" and "half" in str(hpcdl.explain(64 << 10, on))


@pytest.mark.parametrize(("short_ns", "long_ns", "most_are_long"), [(1, 0.7, True), (1, 1.9, False), (8, 0, False)])
def test_the_faster_segments_win_and_long_ones_are_never_tried_on_a_slow_link(short_ns, long_ns, most_are_long):
    for spacing in (1, 50):
        contest, taken = segments.Contest(), []
        for number in range(1, 1000 * spacing, spacing):
            taken.append(contest.is_long(number))
            if number >= contest.next_trial and contest.count(number):
                contest.decide(short_ns, long_ns)
        assert taken.count(not most_are_long) <= (50 if short_ns < 3 else 0)


@pytest.mark.ranks(2, 3)
@pytest.mark.thorough(but="np2")
def test_ranks_with_different_times_switch_together_and_get_the_same_bits(comm, monkeypatch, sent):
    nbytes, chance, after_call = 1 << 20, random.Random(comm.rank), segment_trials.TimedContest.after_call

    def with_random_time(contest, channel, number, _):
        return after_call(contest, channel, number, chance.random())

    monkeypatch.setattr(segment_trials.TimedContest, "after_call", with_random_time)
    monkeypatch.setattr(segments, "FIRST_PAUSE", 2)
    monkeypatch.setattr(settings, "CODING", False)
    monkeypatch.setattr(engine, "computing_ns", 0)
    x = terms(comm.rank, nbytes)
    with on_nodes(comm, f"{comm.size - 1}+1") as on:
        for name, algorithm in (("allreduce", "auto"), ("allreduce", "ring"), ("reduce_scatter", "auto")):
            expected = getattr(hpcdl, f"i{name}")(x.copy(), on, algorithm=algorithm).result().tobytes()
            sent.clear()
            for number in range(14):
                given = x.repeat(2)[::2] if (number + comm.rank) % 5 == 0 else x.copy()  # the first leaves the shortcut
                assert getattr(hpcdl, name)(given, on, algorithm=algorithm).tobytes() == expected
            assert any(comm.allgather(max(sent, default=0) > 64 << 10)), (name, algorithm)
