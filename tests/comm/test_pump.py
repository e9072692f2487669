"""The pump calls MPI for as long as that moves data."""

import random
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest
from limits import HANG_S
from mpi4py import MPI

from hpcdl.comm import pump


@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    ("busy_ns", "away_ns", "rounds"), [(0, 0, 1), (20_000, 0, pump.MOST_ROUNDS), (20_000, 1_500_000, 1)]
)
def test_it_stops_when_mpi_is_idle_or_yields_the_core(comm, monkeypatch, busy_ns, away_ns, rounds):
    clock = SimpleNamespace(cpu=0, wall=0, probes=0, busy=0, away=0)

    def probe(*_):
        clock.probes += 1
        clock.cpu += 500 + clock.busy
        clock.wall += 500 + clock.busy + clock.away

    request = SimpleNamespace(Test=probe, Complete=lambda: None, Wait=lambda: None)
    monkeypatch.setattr(pump, "MPI", SimpleNamespace(Grequest=SimpleNamespace(Start=lambda: request)))
    monkeypatch.setattr(pump, "thread_time_ns", lambda: clock.cpu)
    monkeypatch.setattr(pump, "monotonic_ns", lambda: clock.wall)
    mine = pump.Pump()
    assert not mine()
    clock.probes, clock.busy, clock.away = 0, busy_ns, away_ns
    assert (mine(), clock.probes) == (rounds > 1, rounds * pump.PROBES)


class NoisyClock:
    """A thread's clock on a virtual machine: rounds vary by a factor of 1.8, and some read nothing or too little."""

    def __init__(self, monkeypatch, seed):
        self.dice = random.Random(seed)
        self.true_ns = self.shown_ns = self.busy_probes = self.still_readings = 0
        request = SimpleNamespace(Test=self.probe, Complete=lambda: None, Wait=lambda: None)
        monkeypatch.setattr(pump, "MPI", SimpleNamespace(Grequest=SimpleNamespace(Start=lambda: request)))
        monkeypatch.setattr(pump, "thread_time_ns", self.read)
        monkeypatch.setattr(pump, "monotonic_ns", lambda: self.true_ns)

    def probe(self):
        self.true_ns += int(900 * self.dice.uniform(1, 1.8)) + (5000 if self.busy_probes else 0)
        self.busy_probes = max(self.busy_probes - 1, 0)

    def read(self):
        lot = self.dice.random()
        if self.still_readings:
            self.still_readings -= 1
        elif lot < 0.01:
            self.still_readings = self.dice.choice([0, 0, 1, 12])
        else:
            self.shown_ns = self.dice.randint(self.shown_ns, self.true_ns) if lot < 0.02 else self.true_ns
        return self.shown_ns


@pytest.mark.ranks(1)
@pytest.mark.parametrize("seed", range(3))
def test_a_noisy_clock_is_no_transfer_and_hides_none(comm, monkeypatch, seed):
    clock = NoisyClock(monkeypatch, seed)
    mine = pump.Pump()
    assert not any(mine() for _ in range(3000))
    assert mine.bursts == 0
    clock.busy_probes = 10 * pump.MOST_ROUNDS * pump.PROBES
    calls = 0
    while clock.busy_probes:
        mine()
        calls += 1
    # An exact clock takes 10 calls, and each wrong reading may end one early. One round in a call would take 640.
    assert mine.bursts >= 10 and calls < 64


@pytest.mark.ranks(1)
def test_a_core_that_runs_slowly_for_a_while_is_no_transfer_and_hides_none(comm, monkeypatch):
    clock = SimpleNamespace(ns=0, slowdown=1, busy_ns=0)

    def spend(ns):
        clock.ns += clock.slowdown * ns

    request = SimpleNamespace(Test=lambda: spend(900 + clock.busy_ns), Complete=lambda: None, Wait=lambda: None)
    null = SimpleNamespace(Test=lambda: spend(600))
    monkeypatch.setattr(pump, "MPI", SimpleNamespace(Grequest=SimpleNamespace(Start=lambda: request)))
    monkeypatch.setattr(pump, "REQUEST_NULL", null)
    monkeypatch.setattr(pump, "thread_time_ns", lambda: clock.ns)
    monkeypatch.setattr(pump, "monotonic_ns", lambda: clock.ns)
    mine = pump.Pump()
    for clock.slowdown in (1, 5, 1, 3):
        assert not any(mine() for _ in range(50)) and mine.bursts == 0
    clock.busy_ns = 5000
    assert mine() and mine.bursts == 1


@pytest.mark.ranks(2)
def test_it_alone_delivers_a_long_message_and_leaves_unreceived_ones(comm):
    sent, received, peer = np.ones(1 << 20, np.uint8), np.zeros(1 << 20, np.uint8), 1 - comm.rank
    unreceived = [MPI.COMM_SELF.isend("self", 0, 32_767), comm.isend("peer", peer, 32_767)]
    requests = [comm.Irecv(received, peer, 0)]
    comm.Barrier()
    time.sleep(0.1)  # the peer has left the barrier, which would move the message too
    requests.append(comm.Isend(sent, peer, 0))
    deadline = time.monotonic() + HANG_S
    while not received.all() and time.monotonic() < deadline:
        pump.pump()
    arrived = received.all()
    MPI.Request.Waitall(requests)
    assert (MPI.COMM_SELF.recv(), comm.recv(source=peer)) == ("self", "peer")
    MPI.Request.waitall(unreceived)
    assert arrived


@pytest.mark.ranks(2)
def test_threads_may_pump_at_once(comm):
    with ThreadPoolExecutor(3) as pool:
        assert not all(pool.map(lambda _: pump.pump(), range(300)))
