"""A rank that has finished a test is named, and the ranks that wait for it in hpcdl raise an error."""

import re
import threading
from types import SimpleNamespace

import pytest
from testing.projects import UNASKED, run, write

from hpcdl.diagnostics import record
from hpcdl.diagnostics.counts import ChannelCounts, Final
from hpcdl.diagnostics.messages import PendingMessage
from hpcdl.testing import absence

pytestmark = pytest.mark.thorough
HEAD = """
import threading, time, hpcdl, numpy, pytest
from mpi4py import MPI
from hpcdl.testing import absence
absence.SETTLE_S = 0.3
pytestmark = pytest.mark.ranks(2)
x = numpy.ones(1)
"""
SKIPPED_CALLS = {
    "later": "hpcdl.barrier(comm); comm.rank or hpcdl.allreduce(x, comm)",
    "first": "comm.rank or hpcdl.allreduce(x, comm)",
    "nonblocking": "hpcdl.barrier(); comm.rank or hpcdl.iallreduce(x).wait()",
    "freed": "own = comm.Dup(); hpcdl.barrier(own); own.Free() if comm.rank else hpcdl.barrier(own)",
    "plan": "plan = hpcdl.plan_allreduce(x, comm); plan(); comm.rank or plan()",
}
AFTER = "def test_after(comm): assert hpcdl.allreduce(numpy.ones(1), comm)[0] == 2\n"


@pytest.mark.exhaustive(but=["later-started", "first-started"])
@pytest.mark.parametrize("ranks", [0, 2], ids=["started", "mpiexec"])
@pytest.mark.parametrize("call", SKIPPED_CALLS)
def test_a_call_that_a_finished_rank_has_skipped_raises_without_a_time_limit(tmp_path, call, ranks):
    write(tmp_path, test_it=f"{HEAD}def test_it(comm): {SKIPPED_CALLS[call]}\n{AFTER}")
    done = run(tmp_path, *UNASKED, "-o", "ranks_timeout=0", ranks=ranks)
    assert (done.status, done.verdicts) == (1, {"test_it[np2]": "failed", "test_after[np2]": "passed"}), done.output
    assert "RankEndedError: rank 1 has finished the test, and will not enter" in done.texts["test_it[np2]"]


SOUND = """
from hpcdl.comm import channel
pytestmark = pytest.mark.ranks(3)
@pytest.fixture
def pair(comm):
    pair = comm.Split(comm.rank // 2)
    yield pair
    pair.Free()
def test_the_finished_rank_is_no_member(comm, pair):
    for _ in range(2 * (comm.rank < 2)):  # the first call sets the communicator up
        time.sleep(1.5 * comm.rank)
        hpcdl.barrier(pair)
def test_it_has_done_its_part(comm):
    hpcdl.barrier(comm)
    time.sleep(1.5 * (comm.rank == 1))
    work = hpcdl.iallreduce(x, comm)
    comm.rank == 2 or work.wait()
@pytest.fixture
def joins(comm):
    hpcdl.barrier(comm)
    yield
    if comm.rank:
        time.sleep(1.5)
        hpcdl.barrier(comm)
def test_they_join_in_their_teardown(comm, joins): comm.rank or hpcdl.barrier(comm)
def test_a_thread_of_the_finished_rank_joins(comm):
    hpcdl.barrier()
    thread = threading.Timer(1.5 * (comm.rank == 2), hpcdl.barrier)
    thread.start()
    comm.rank == 2 or thread.join()
def test_all_others_are_in_a_slow_first_call(comm, pair, monkeypatch):
    wait = channel.wait
    monkeypatch.setattr(channel, "wait", lambda request: (time.sleep(2.5), wait(request)))
    comm.rank == 2 or hpcdl.barrier(pair)
"""


def test_ranks_that_wait_for_one_at_work_are_left_alone(tmp_path):
    write(tmp_path, test_it=HEAD + SOUND)
    done = run(tmp_path, *UNASKED)
    assert done.status == 0 and [*done.verdicts.values()] == ["passed"] * 5, done.output


@pytest.mark.exhaustive(but="buffer-started")
@pytest.mark.parametrize("ranks", [0, 2], ids=["started", "mpiexec"])
@pytest.mark.parametrize("call", ["Allreduce(MPI.IN_PLACE, x)", "allreduce(1)"], ids=["buffer", "holds the GIL"])
def test_at_the_limit_the_report_begins_with_who_has_finished_and_shows_the_users_frames(tmp_path, call, ranks):
    tests = f"""
@pytest.fixture
def started(comm): hpcdl.barrier(comm)
@pytest.mark.timeout(2, func_only=True)
def test_it(comm, started): comm.rank or comm.{call}
"""
    write(tmp_path, test_it=HEAD + tests)
    done = run(tmp_path, *UNASKED, ranks=ranks)
    if ranks and call == "allreduce(1)":  # rank 0 cannot write a report
        assert done.status and re.search(r"(?s)Rank 1 finished test_it.py::.*in test_it", done.output), done.output
        return
    text = done.texts["test_it[np2]"]
    assert text.startswith("Rank 1 finished the test.\n") and "in test_it" in text, done.output
    assert "threading.py" not in text and "diagnostics" not in text


@pytest.fixture
def channel(monkeypatch):
    """The one communicator of this process, as rank 0 of 3."""
    channel = ChannelCounts()
    channel.key, channel.rank, channel.peers = "key", 0, [SimpleNamespace(rank=rank) for rank in range(3)]
    watchdog = SimpleNamespace(channels=[channel], exits=SimpleNamespace(freed={}))
    monkeypatch.setattr(absence.watch, "running", lambda: watchdog)
    monkeypatch.setattr(absence, "_side_threads", lambda: {SIDE_THREAD})
    return channel


@pytest.fixture
def operation(monkeypatch):
    """The one call in flight. It has no number, and has waited for ten seconds."""
    monkeypatch.setattr(record, "keep", lambda operation: None)
    operation = record.begin(record.About("a call", "key"), 0, 0, None)
    monkeypatch.setattr(absence, "in_flight", lambda: [operation])
    monkeypatch.setattr(absence, "now", lambda: operation[record.WAITS] + 10e9)
    return operation


SIDE_THREAD = -1
MESSAGES = {
    # The ranks from which rank 0 may receive, how many messages the finished rank 1 has sent it, and the verdict.
    "never sent": ([1], 0, True),
    "on its way": ([1], 1, False),
    "from one at work": ([2], 0, False),
    "from any rank": ([0, 1, 2], 0, False),
    "from its own thread": ([0], 0, False),
}


@pytest.mark.parametrize("case", MESSAGES)
def test_a_receive_fails_only_if_no_rank_can_complete_it(channel, operation, case):
    senders, sent, is_futile = MESSAGES[case]
    message = PendingMessage(operation, channel, senders, is_send=False)
    futile = absence.fail_futile_wait({1: {"key": Final(0, {}, {"0": sent}, {}, False)}}, size=3, test_s=20)
    assert (bool(futile), bool(message.error), channel.verdict) == (is_futile, is_futile, None)


def test_the_call_of_a_side_thread_may_wait_for_a_later_test(channel, operation):
    operation[record.NUMBER] = 1
    finished = {1: {"key": Final(0, {}, {}, {}, False)}}
    assert absence.fail_futile_wait(finished, size=3, test_s=20)
    operation[record.THREAD] = SIDE_THREAD
    assert not absence.fail_futile_wait(finished, size=3, test_s=20)


def test_a_finished_rank_has_no_counts_while_a_call_is_queued(channel, operation, monkeypatch):
    monkeypatch.setattr(absence, "_side_threads", set)
    assert absence.final_counts() == {"key": None}
    operation[record.NUMBER] = channel.last_number = 1
    assert absence.final_counts() == {"key": Final(1, {}, {}, {}, False)}


def test_a_rank_has_no_counts_while_one_of_its_threads_lives():
    may_end = threading.Event()
    thread = threading.Thread(target=may_end.wait)
    thread.start()
    try:
        assert absence.final_counts() is None
    finally:
        may_end.set()
        thread.join()
