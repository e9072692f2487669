"""Where the watchdog listens, and what connections without its token can take. All go to the test's own servers."""

import os
import socket
import threading
import time
from contextlib import ExitStack

import pytest
from conditions import stop_clock
from limits import HANG_S

from hpcdl.diagnostics import client, server, watch
from hpcdl.diagnostics.addresses import spans_nodes
from hpcdl.diagnostics.watch import ChannelCounts, Watch

INTERFACE = "127.0.0.2"
"""Stands for the address of a network interface."""


@pytest.fixture
def watches(monkeypatch, no_socket_timeouts):
    made = []
    monkeypatch.setattr(watch, "addresses", lambda: [INTERFACE])
    monkeypatch.setattr(Watch, "_check_regularly", lambda self: None)
    yield lambda *given: made.append(Watch(*given)) or made[-1]
    for each in made:
        each._forget()


def listening(own):
    return {each.getsockname()[0] for each in own.server._sockets}


def introduce(*watches):
    peers = watch.parse_all([each.new_peer_info() for each in watches])
    for each in watches:
        channel = ChannelCounts()
        channel.key, channel.rank, channel.peers = "0.1", each.rank, peers
        each.follow(channel)
    return peers


def test_a_job_on_one_node_listens_on_loopback_only(watches):
    first, second = watches(0), watches(1)
    peers = introduce(first, second)
    assert listening(first) == listening(second) == {"127.0.0.1"}
    assert second.client.query(peers[0], "time") == {"from": 0}


def test_a_job_on_several_nodes_listens_on_its_interface_only(watches, monkeypatch):
    monkeypatch.setenv("OMPI_COMM_WORLD_LOCAL_SIZE", "2")
    first, second = watches(0, 4), watches(1, 4)
    assert listening(first) == {INTERFACE}
    assert second.client.query(introduce(first, second)[0], "time") == {"from": 0}


def test_another_host_that_the_launcher_did_not_announce_is_served_too(watches):
    first, second = watches(0), watches(1)
    second.host = "container"
    second.client.host = (second.host, *second.addresses)
    peers = introduce(first, second)
    assert second.client.query(peers[0], "time") == {"from": 0}
    assert second.client._address == {client.host_of(peers[0]): INTERFACE}


def test_until_then_the_port_refuses_connections_there_and_no_other_socket_gets_it(watches):
    place = INTERFACE, watches(0).server.port
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(place, HANG_S)
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.bind(place)


def test_a_rank_that_is_slow_to_answer_still_gets_its_lifeline(watches, monkeypatch):
    first, second = watches(0), watches(1)
    peers = introduce(first, second)
    for name in ("ASK_S", "DEADLINE_S"):
        monkeypatch.setattr(client, name, 0.01)
    monkeypatch.setattr(client, "KEPT_S", HANG_S)
    monkeypatch.setattr(first, "_answer", lambda question: time.sleep(0.1) or {})
    ((peer, connection),) = second.client.connect_all(peers[:1], "lifeline")
    connection.close()
    assert peer == peers[0]


@pytest.mark.parametrize(
    ("environ", "several"),
    [
        ({}, False),
        ({"MPI_LOCALNRANKS": "4", "SLURM_STEP_NUM_NODES": "2"}, False),
        ({"MPI_LOCALNRANKS": "2"}, True),
        ({"OMPI_COMM_WORLD_LOCAL_SIZE": "4"}, False),
        ({"SLURM_STEP_NUM_NODES": "1"}, False),
        ({"SLURM_STEP_NUM_NODES": "2"}, True),
    ],
)
def test_the_launcher_says_whether_there_are_several_nodes(environ, several):
    assert spans_nodes(4, environ) == several


@pytest.mark.parametrize("sent", [b"", b"x", b"x" * 100])
def test_strangers_get_few_descriptors_and_no_thread(watches, monkeypatch, sent):
    own, count = watches(0), 200
    (peer,) = introduce(own)
    descriptors, threads = len(os.listdir("/proc/self/fd")), threading.active_count()
    with ExitStack() as stack:
        for _ in range(count):
            stack.enter_context(socket.create_connection(("127.0.0.1", peer.port), HANG_S)).sendall(sent)
        assert own.client.query(peer, "time") == {"from": 0}  # which was queued after them
        assert len(os.listdir("/proc/self/fd")) - descriptors - count <= server.MOST_STRANGERS + 1
        assert threading.active_count() <= threads + 1


def test_a_token_may_arrive_in_pieces_but_not_for_ever(watches, monkeypatch):
    monkeypatch.setattr(server, "READ_S", 1.0)
    advance = stop_clock(monkeypatch, "hpcdl.diagnostics.server")
    (peer,) = introduce(watches(0))
    message = peer.token.encode() + server.encode({"ask": "time"})
    with ExitStack() as stack:
        stuck, slow = (
            stack.enter_context(socket.create_connection(("127.0.0.1", peer.port), HANG_S)) for _ in range(2)
        )
        for each in (stuck, slow):  # they are accepted in this order, so both have a deadline before the answer
            each.sendall(message[:5])
        time.sleep(0.05)
        slow.sendall(message[5:])
        assert server.decode(slow.recv(100)) == {"from": 0}
        advance(1.5)
        assert stuck.recv(100) == b""


@pytest.mark.parametrize(("question", "threads"), [("time", 1), ("report", 2)])
def test_no_thread_is_still_starting_when_the_watchdog_has_left(watches, monkeypatch, question, threads):
    """Python may be finalised then, and the other ranks send their notices at that time."""
    first, second = watches(0), watches(1)
    peers, start = introduce(first, second), threading.Thread.start
    starting, started, reached = [], [], threading.Event()

    def start_slowly(thread):
        starting.append(thread)
        if len(starting) == threads:
            reached.set()
            time.sleep(0.3)
        start(thread)
        started.append(thread)

    monkeypatch.setattr(Watch, "_report", lambda *_: None)
    asker = threading.Thread(target=lambda: second.client.query(peers[0], question, request={}, level=0))
    monkeypatch.setattr(threading.Thread, "start", start_slowly)
    start(asker)
    assert reached.wait(HANG_S)
    first._forget()
    assert len(started) == threads
    asker.join()
    first._answer({"ask": "report", "request": {}, "level": 0})
    assert len(starting) == threads
