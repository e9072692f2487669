"""The pump calls MPI for as long as that moves data, by clocks that the test sets."""

from types import SimpleNamespace

import pytest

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

    monkeypatch.setattr(pump, "MPI", SimpleNamespace(COMM_SELF=SimpleNamespace(Iprobe=probe)))
    monkeypatch.setattr(pump, "thread_time_ns", lambda: clock.cpu)
    monkeypatch.setattr(pump, "monotonic_ns", lambda: clock.wall)
    mine = pump.Pump()
    assert not mine()
    clock.probes, clock.busy, clock.away = 0, busy_ns, away_ns
    assert (mine(), clock.probes) == (rounds > 1, rounds * pump.PROBES)
