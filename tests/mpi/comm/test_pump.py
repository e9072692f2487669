"""The pump calls MPI for as long as that moves data."""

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
