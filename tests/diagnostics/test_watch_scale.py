"""The watchdog with many ranks: real watchdogs in one process, over the loopback, with hosts that are down."""

import socket
import threading
import time
from collections import Counter
from contextlib import ExitStack, suppress
from random import Random
from types import SimpleNamespace

import pytest
from beside import side_by_side
from limits import HANG_S

from hpcdl import settings
from hpcdl.diagnostics import addresses, client, exits, record, stall_report, watch
from hpcdl.diagnostics.watch import ChannelCounts, Peer, Watch
from hpcdl.errors import VariableError


class Job:
    """Watchdogs that check only when a test says so; `per_host` of them have one host name."""

    def __init__(self, size, per_host, said):
        self.watches, self.channels, self.said = [Watch(rank) for rank in range(size)], [], said
        for each in self.watches:
            each.host = f"n{each.rank // per_host}"
            each.client.host = (each.host, *each.addresses)
            each.exits.callers = {each.client.host}
        self.peers = watch.parse_all([each.new_peer_info() for each in self.watches])
        for each in self.watches:
            channel = ChannelCounts()
            channel.key, channel.rank, channel.peers = "0.1", each.rank, self.peers
            each.follow(channel)
            self.channels.append(channel)
        self.operation = record.begin(record.About("recv", "0.1"), 0, 0, 0)
        record.operations.remove(self.operation)

    def greet(self):
        for each, channel in zip(self.watches, self.channels, strict=True):
            each.exits.greet(channel)

    def check(self, rank):
        for _ in range(3):
            self.watches[rank]._check_peers(self.channels[rank], self.operation)


@pytest.fixture
def job(monkeypatch, no_socket_timeouts):
    said, jobs = [], []
    monkeypatch.setattr(watch, "addresses", lambda: ["127.0.0.1"])
    monkeypatch.setattr(watch, "MOST_IN_TURN", 0)
    monkeypatch.setattr(stall_report, "FRESH_S", HANG_S)
    # These ranks share one main thread, which moves on between their answers.
    monkeypatch.setattr(watch, "whereabouts", lambda frame: "in main")
    monkeypatch.setattr(watch, "end_job", lambda: None)
    monkeypatch.setattr(watch.finalizing, "start", lambda *_: None)
    monkeypatch.setattr(Watch, "_check_regularly", lambda self: None)
    monkeypatch.setattr(Watch, "_say", staticmethod(said.append))
    yield lambda size, per_host=1000: jobs.append(Job(size, per_host, said)) or jobs[-1]
    for each in jobs:
        for one in each.watches:
            one._forget()


@pytest.fixture
def black_hole(monkeypatch, no_socket_timeouts):
    """A port whose queue is full, so that connections time out as those to a host that is down."""
    monkeypatch.setattr(client, "CONNECT_S", 0.2)
    with ExitStack() as stack:
        hole = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        stack.enter_context(socket.create_connection(hole.getsockname()))
        yield hole.getsockname()[1]


@pytest.fixture
def connections(monkeypatch):
    """How often each port was connected to."""
    ports, connect = [], client._connect
    monkeypatch.setattr(client, "_connect", lambda *given: (ports.append(given[2]), connect(*given))[1])
    return ports


@pytest.mark.exhaustive
def test_a_rank_that_ends_after_all_that_it_notifies_is_not_taken_for_killed(job):
    job = job(67)
    for each in job.watches[:2:-1]:
        each.leave()
    job.check(0)
    job.watches[2].leave()
    job.check(0)
    assert job.said == []


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(8))
def test_ranks_may_end_in_any_order_and_a_kill_is_still_noticed(job, monkeypatch, seed):
    monkeypatch.setattr(exits, "NOTIFIED", 3)
    job, random = job(12, per_host=4), Random(seed)
    job.greet()
    running = list(range(12))
    while len(running) > 2:
        job.watches[running.pop(random.randrange(len(running)))].leave()
        for rank in running:
            job.check(rank)
        assert job.said == []
    before, after = running
    job.watches[before].client.query(job.peers[after], "time")
    job.watches[before]._forget()
    job.check(after)
    assert bool(job.said) == (after - before <= 3)


def test_a_notice_that_only_other_ranks_have_received_counts(job):
    job = job(4)
    job.greet()
    job.watches[0].leave()
    job.watches[1].exits.notices.clear()
    job.check(1)
    assert job.said == []


def test_a_rank_notifies_those_of_a_communicator_that_it_has_freed(job):
    job = job(2)
    job.greet()
    job.watches[0].channels.clear()
    job.watches[0].leave()
    job.check(1)
    assert job.said == []


def test_a_rank_behind_a_one_way_firewall_is_not_taken_for_killed(job):
    job = job(2, per_host=1)
    job.watches[1].exits.greet(job.channels[1])
    job.watches[0]._forget()  # none of its connections gets through
    job.check(1)
    assert job.said == []


def die(each):
    """Close a watchdog's sockets, as the end of its process does."""
    each._forget()
    for connection in each.exits.lifelines._connections:
        with suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)


def eventually(condition):
    until = time.monotonic() + HANG_S
    while not condition():
        assert time.monotonic() < until
        time.sleep(0.005)


@pytest.mark.parametrize("seed", range(3))
def test_lifelines_show_all_ranks_who_has_died_without_anybody_waiting(job, monkeypatch, seed):
    monkeypatch.setattr(exits, "NOTIFIED", 3)
    monkeypatch.setattr(exits, "ends_job", lambda: False)
    job, random = job(8, per_host=2), Random(seed)
    for each, channel in zip(job.watches, job.channels, strict=True):
        each.exits.hold_lifelines(channel)
        assert not each.exits.any_absent
    first = random.randrange(8)
    dead = {(first + step) % 8 for step in range(seed + 1)}
    for rank in dead:
        die(job.watches[rank])
    survivors = [each for each in job.watches if each.rank not in dead]
    eventually(lambda: all(each.exits.disconnected == dead and each.exits.any_absent for each in survivors))
    for each in survivors:
        assert "is gone" in each.exits.absent_member(job.channels[each.rank])


def test_a_waiting_rank_blames_a_known_death_beyond_the_predecessors_that_it_asks(job):
    job = job(watch.MOST_INQUIRED + 2)
    job.watches[1]._forget()
    job.watches[0].exits.take({"1": None})
    job.check(0)
    assert job.said and all("rank 1 " in text and "is gone" in text for text in job.said)


class Network:
    """A stand-in for the client of all ranks' `Exits`, which counts connections and delivers in a random order."""

    host = ("n",)

    def __init__(self, size, random):
        self.connections, self.ended, self._random, self._queue = 0, set(), random, []
        peers = [Peer(rank, "n", 1, 1, str(rank), ()) for rank in range(size)]
        self.worlds = [SimpleNamespace(peers=peers, rank=rank) for rank in range(size)]
        self.exits = [exits.Exits(rank, self) for rank in range(size)]
        for each, world in zip(self.exits, self.worlds, strict=True):
            each.lifelines.connect = lambda peers: None
            each.follow(world)
            each.hold_lifelines(world)

    def query_all(self, peers, question, notices):
        self.connections += len(peers)
        self._queue += [(peer.rank, notices) for peer in peers]

    def deliver(self):
        while self._queue:
            rank, notices = self._queue.pop(self._random.randrange(len(self._queue)))
            if rank not in self.ended:
                self.exits[rank].take(notices)

    def end(self, ranks, *, is_killed):
        self.ended.update(ranks)
        for rank in () if is_killed else ranks:
            self.exits[rank].announce([])
            self.deliver()
        for rank in ranks:
            for other in {*exits.neighbours(self.worlds[rank], rank, 1)} - self.ended:
                self.exits[other]._on_disconnection([self.worlds[rank].peers[rank]])
        self.deliver()

    def unaware_of(self, rank):
        running = (each for each in self.exits if each.rank not in self.ended)
        return [each.rank for each in running if not each.absent(self.worlds[each.rank], [rank])]


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("size", [130, 1000])
@pytest.mark.exhaustive(only="1000")
def test_all_ranks_learn_of_the_first_end_and_of_a_later_death_by_n_log_n_messages(size, is_killed):
    network, flood = Network(size, random := Random(size)), size * size.bit_length()
    first, *others = random.sample(range(size), size)
    network.end([first], is_killed=is_killed)
    assert network.unaware_of(first) == [] and network.connections < flood
    node = [rank for rank in range(40, 44) if rank != first]
    network.end(node, is_killed=True)
    assert not any(map(network.unaware_of, node)) and network.connections < 5 * flood
    for rank in others[: size // 2]:
        network.end({rank} - network.ended, is_killed=False)
    network.end({*others} - network.ended - {*others[-size // 4 :]}, is_killed=True)
    assert network.connections < (1 + exits.MOST_SPREAD) * flood + exits.NOTIFIED * size


def test_a_lifeline_that_the_network_breaks_is_made_again_and_is_no_death(job):
    job = job(2)
    watcher, kept = job.watches[1].exits, job.watches[0].exits.lifelines._connections
    watcher.hold_lifelines(job.channels[1])
    kept[0].shutdown(socket.SHUT_RDWR)
    eventually(lambda: len(watcher.lifelines._connections) == 2)
    assert not watcher.any_absent
    die(job.watches[0])
    eventually(lambda: watcher.disconnected == {0})


@pytest.mark.parametrize("has_died", [True, False])
def test_a_wait_that_cannot_raise_about_a_dead_rank_is_ended_after_a_while(job, monkeypatch, has_died):
    monkeypatch.setattr(watch, "ends_job", lambda: False)
    job = job(2)
    job.channels[1].polls = True
    job.greet()
    job.watches[0]._forget() if has_died else job.watches[0].leave()
    job.operation[record.NUMBER] = 1
    monkeypatch.setattr(watch, "STUCK_S", HANG_S)
    job.check(1)
    assert job.channels[1].verdict and not job.said
    monkeypatch.setattr(watch, "STUCK_S", 0)
    job.check(1)
    assert bool(job.said) == has_died


def test_a_rank_ends_without_starting_a_thread(job, monkeypatch):
    """Python starts none while it is finalised."""

    def refuse(self):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    job = job(3)
    monkeypatch.setattr(threading.Thread, "start", refuse)
    job.watches[0].leave()
    assert all(0 in each.exits.notices for each in job.watches[1:])


def test_a_host_that_is_down_costs_one_probe_an_address_and_one_line(job, black_hole, connections):
    job = job(1)
    channel = job.channels[0]
    channel.peers = [Peer(rank, f"n{rank // 128}", 1, black_hole, str(rank), ["127.0.0.1"] * 4) for rank in range(4096)]
    (line,) = job.watches[0].surveys.query_ranks(channel, range(4096), ("0.1", 1, 0))
    assert line.startswith("  each of ranks 0-4095 (n0, n1, n2, n3, n4, n5, n6, n7 and 24 more) cannot be reached")
    assert len(connections) == 32 * 4


def test_a_survey_stops_at_its_deadline(job, black_hole, connections, monkeypatch):
    monkeypatch.setattr(client, "CONNECT_S", HANG_S)
    peers = [Peer(rank, f"n{rank}", 1, black_hole, str(rank), ["127.0.0.1"]) for rank in range(4096)]
    answers = Counter(job(1).watches[0].client.query_all(peers, "time", deadline_s=1.0))
    assert answers == {client.UNKNOWN: len(connections), client.NOT_ASKED: 4096 - len(connections)}
    assert len(connections) == client.MOST_AT_ONCE


@pytest.mark.parametrize("hosts_down", [0, 1, 5])
@pytest.mark.thorough
def test_one_rank_reports_a_stall_whichever_hosts_are_down(job, black_hole, connections, hosts_down):
    job, down = job(30, per_host=3), 3 * hosts_down
    job.peers[:down] = [peer._replace(port=black_hole) for peer in job.peers[:down]]
    job.operation[record.NUMBER] = 1
    for channel in job.channels[:-1]:
        channel.last_number = 1
    for rank in range(down, 29)[::-1]:
        job.watches[rank]._stalled(job.channels[rank], job.operation)
    until = time.monotonic() + HANG_S
    while not job.said and time.monotonic() < until:
        time.sleep(0.01)
    (report,) = job.said
    assert "\n  rank 29 (n9) has not entered it" in report
    assert (f"each of ranks 0-{down - 1} (n0" in report) == bool(down)
    assert f"of the others {29 - down} wait in it" in report
    assert connections.count(job.peers[29].port) == 1


@pytest.mark.thorough
def test_ranks_that_all_time_out_share_one_survey(job, connections):
    job = job(70, per_host=7)
    reports = side_by_side(lambda rank: job.watches[rank].survey(job.channels[rank], ("0.1", 1, 0)), range(70))
    assert {lines[0].partition(" (")[0] for lines in reports.values()} == {"  each of ranks 0-69"}
    assert connections.count(job.peers[69].port) == 1


def test_the_interface_can_be_chosen(monkeypatch):
    monkeypatch.setattr(
        addresses, "_ipv4", lambda: iter([("lo", "127.0.0.1"), ("eth0", "10.0.0.1"), ("ib0", "10.1.0.1")])
    )
    assert addresses.addresses() == ["10.0.0.1", "10.1.0.1"]
    monkeypatch.setattr(settings, "INTERFACE", "hsn0, ib0")
    assert addresses.addresses() == ["10.1.0.1"]
    monkeypatch.setattr(settings, "INTERFACE", "hsn0")
    with pytest.raises(VariableError, match=r"HPCDL_INTERFACE=hsn0 must name .* has: lo, eth0, ib0"):
        addresses.addresses()


def test_a_host_without_ipv4_has_its_global_ipv6_addresses(monkeypatch, tmp_path):
    rows = ["fe80000000000000000000000000000a 02 40 20 80 eth0", "20010db800000000000000000000000a 02 40 00 80 eth0"]
    (table := tmp_path / "if_inet6").write_text("\n".join(rows))
    monkeypatch.setattr(addresses, "IPV6_TABLE", table)
    monkeypatch.setattr(addresses, "_ipv4", lambda: iter([("lo", "127.0.0.1")]))
    assert (addresses.addresses(), addresses.addresses(ipv6=False)) == (["2001:db8::a"], ["127.0.0.1"])


def test_ranks_ask_each_other_over_ipv6(job, monkeypatch):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6 loopback")
    monkeypatch.setattr(watch, "addresses", lambda: ["::1"])
    job = job(2)
    assert job.watches[0].client.query(job.peers[1], "member", comm="0.1") == {"from": 1, "is": True}
