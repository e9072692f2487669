"""The watch by itself: what it concludes from answers, and from none."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from limits import HANG_S

from hpcdl.diagnostics import client, record, server, watch
from hpcdl.diagnostics.client import GONE, SILENT, UNKNOWN
from hpcdl.diagnostics.watch import Peer, Watch


class Comm(watch.ChannelCounts):
    """What a watch sees of a communicator."""

    key, last_number = "0.1", 7

    def __init__(self, **fields):
        super().__init__()
        vars(self).update(fields)

    def look(self, number: int, run: int = 0, *, times: int = 1, ended: int = 0) -> None:
        """Have its watch look for the lost, so many times, while this operation waits."""
        operation = record.begin(record.About("allreduce", self.key), number, run, 0)
        record.operations.remove(operation)  # nobody else shall find it
        operation[record.ENDED] = ended
        for _ in range(times):
            self.watch._check_peers(self, operation)


@pytest.fixture
def comms(no_socket_timeouts: None) -> Iterator[list[Comm]]:
    """One communicator of three ranks, as each of them sees it."""
    watches = [Watch(rank) for rank in range(3)]
    peers = watch.parse_all([each.new_peer_info() for each in watches])
    comms = [
        Comm(rank=each.rank, peers=peers, watch=each, runs={3: 5}.get, plan_runs=lambda: {3: 5}) for each in watches
    ]
    for comm in comms:
        comm.order, comm.interrupted, comm.verdict = lambda: {0: 7, 3: 5}, False, None
    for each, comm in zip(watches, comms, strict=True):
        each.follow(comm)
    yield comms
    for each in watches:
        each._stop.set()
        each._forget()


@pytest.fixture
def alarms(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    said: list[str] = []
    monkeypatch.setattr(Watch, "_say", staticmethod(said.append))
    monkeypatch.setattr("hpcdl.diagnostics.finalizing.start", lambda *_: None)
    monkeypatch.setattr(watch, "end_job", lambda: said.append("ended"))
    return said


def test_who_is_gone_without_a_word_is_noticed_by_the_next_one_at_the_second_look(
    comms: list[Comm], alarms: list[str]
) -> None:
    comms[1].watch.exits.greet(comms[1])
    comms[0].watch._forget()  # as a kill does
    comms[1].look(7, times=3, ended=1)  # lost behind the operation: that is no matter
    comms[1].watch.exits._refusals.clear()
    comms[1].look(7)
    assert alarms == []
    comms[1].look(7)
    assert alarms[0].startswith(f"rank 0 ({comms[0].watch.host}) is gone (killed, or exited abruptly)")
    assert alarms[1] == "ended"


def test_who_was_never_reached_is_not_taken_for_dead(comms: list[Comm], alarms: list[str]) -> None:
    comms[0].watch._forget()
    comms[1].look(7, times=5)
    assert alarms == []


@pytest.mark.parametrize("operation", [(7, 0, False), (8, 0, True), (3, 5, False), (3, 6, True), (4, 1, False)])
def test_who_has_left_is_missed_only_where_he_never_came(
    operation: tuple[int, int, bool], comms: list[Comm], alarms: list[str]
) -> None:
    number, run, lost = operation
    comms[2].watch.exits.greet(comms[2])
    comms[0].watch.leave()
    comms[2].look(number, run, times=3)
    assert bool(alarms) == lost
    assert all("rank 0" in said and "has ended its program" in said for said in alarms if said != "ended")


def test_last_words_are_handed_on(comms: list[Comm], alarms: list[str]) -> None:
    comms[0].watch.leave()
    comms[2].watch.exits.notices.clear()  # they were lost on the way
    comms[1].watch.leave()
    assert set(comms[2].watch.exits.notices) == {0, 1}
    comms[2].look(8)
    assert alarms


def test_answers_and_their_lack_are_told_apart(comms: list[Comm], monkeypatch: pytest.MonkeyPatch) -> None:
    peer, ask = comms[0].peers[0], comms[1].watch.client.query
    assert isinstance(ask(peer, "time"), dict)
    assert ask(peer._replace(token="guessed"), "time") in (SILENT, UNKNOWN)
    with socket.create_server(("127.0.0.1", 0)) as mute:
        silent = peer._replace(host="other", port=mute.getsockname()[1], token="another", addresses=["127.0.0.1"])
        client.ASK_S = 0.5
        assert ask(silent, "time") == SILENT
    assert ask(silent, "time") == UNKNOWN
    comms[0].watch._forget()
    assert ask(peer, "time") == GONE


def test_strangers_are_cut_off_and_silent_ones_keep_nobody_waiting(
    comms: list[Comm], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The port is open to everybody; only who knows the token may send more than that, and no more than a question."""
    monkeypatch.setattr(server, "MOST_BYTES", 1 << 20)
    peer = comms[0].peers[0]
    place = peer.addresses[0], peer.port
    with ExitStack() as stack:
        for _ in range(60):
            stack.enter_context(socket.create_connection(place, HANG_S))
        for beginning in (b"", peer.token.encode()):
            with socket.create_connection(place, HANG_S) as flood, pytest.raises(ConnectionError):
                flood.sendall(beginning + b"x" * (16 << 20))
        assert isinstance(comms[1].watch.client.query(peer, "time"), dict)


def test_ranks_that_wait_for_each_other_are_all_told(comms: list[Comm], alarms: list[str]) -> None:
    """Each is ahead of the other somewhere; who is behind everywhere may still come."""
    comms[1].order = lambda: {0: 8, 3: 6, 4: 1}
    comms[1].look(7)
    assert [comm.verdict for comm in comms] == [None] * 3
    comms[1].order = lambda: {0: 8, 3: 4}
    comms[1].look(7)
    assert "wait for each other" in str(comms[2].verdict)
    assert len({str(comm.verdict) for comm in comms}) == 1
    comms[0].verdict, comms[2].interrupted = None, True
    comms[2].verdict = None
    comms[2].watch._tick()
    assert "rank 2" in str(comms[0].verdict) and "was interrupted" in str(comms[0].verdict)
    assert alarms == []


def test_nonsense_does_not_end_it_and_the_state_says_who_has_come(comms: list[Comm]) -> None:
    peer = comms[0].peers[0]
    for nonsense in (b"", b"\n", b"[]\n", b"{}\n", b"f" * 16 + b"\n", b"\xff\xfe\n", b"GET / HTTP/1.1\r\n"):
        with socket.create_connection((peer.addresses[0], peer.port), HANG_S) as connection:
            connection.sendall(nonsense)
    for key, number, came in (("0.1", 7, True), ("0.1", 8, False), ("9.9", 7, False)):
        assert comms[1].watch.client.query(peer, "state", operation=[key, number, 0])["came"] == came


def test_a_card_goes_into_what_the_ranks_exchange() -> None:
    longest = Peer(10**6, "h" * 40, 10**6, 65535, "f" * 16, ["255.255.255.255"] * 4)
    assert len(json.dumps(longest)) < 200
    assert watch.addresses()


def test_a_survey_says_how_far_each_rank_has_come(comms: list[Comm], monkeypatch: pytest.MonkeyPatch) -> None:
    asked, more = comms[0], comms[0].watch.host
    answers = [
        {"came": True, "done": False},
        {"came": False, "last": "operation 6", "now": "in read at loader.py:77"},
        {"came": False, "last": "", "now": ""},
        *(SILENT, GONE, UNKNOWN, UNKNOWN),
        *[{"came": True, "done": True}] * 2,
    ]
    asked.peers = [asked.peers[0]._replace(rank=rank) for rank in range(len(answers))]
    asked.watch.exits.notices[6] = {}
    monkeypatch.setattr(asked.watch.client, "query_all", lambda peers, question, operation: answers)
    assert asked.watch.survey(asked, ("0.1", 7, 0)) == [
        f"  rank 1 ({more}) has not entered it; its last is operation 6; it is in read at loader.py:77",
        f"  rank 2 ({more}) has not entered it; its main thread has ended",
        f"  rank 3 ({more}) does not answer: it is stopped, its host is down, or one long call in C holds the GIL",
        f"  rank 4 ({more}) is gone: it was killed, or exited abruptly",
        f"  rank 5 ({more}) cannot be reached by a socket: it is gone, its host is down, or a firewall blocks it",
        f"  rank 6 ({more}) has ended its program",
        "  of the others 1 wait in it, and 2 have completed it",
    ]


def test_each_stalled_first_collective_is_reported_once(comms: list[Comm], alarms: list[str]) -> None:
    for started_ns in 1, 1, 2, 2:
        operation = record.begin(record.About("a first collective", ""), 0, 0, 0)
        record.operations.remove(operation)
        operation[record.STARTED] = started_ns
        comms[0].watch._stalled(None, operation)
    assert len(alarms) == 2 and "a first collective" in alarms[1]
