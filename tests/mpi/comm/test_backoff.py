"""A long wait sleeps, for a small share of its length at a time."""

import time
from types import SimpleNamespace

import numpy as np
import pytest
from pretended import on_nodes

import hpcdl
from hpcdl.comm import backoff

pytestmark = pytest.mark.ranks(2)


def test_naps_are_few_add_under_two_percent_and_stop_while_mpi_moves_data(monkeypatch):
    now, naps, wait = 1.0, 0, backoff.Backoff()
    monkeypatch.setattr(backoff, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(backoff, "pump", pump := SimpleNamespace(bursts=0))
    while now < 6:
        nap_s = wait.nap_s(has_pumped=True)
        assert nap_s == 0 or nap_s + 60e-6 < 0.02 * (now - 1)
        now, naps = now + nap_s + 60e-6, naps + 1
    assert naps < 1000
    pump.bursts += 1
    assert wait.nap_s(has_pumped=True) == 0
    now += 1
    assert wait.nap_s(has_pumped=True) > 0
    wait.reset()
    assert wait.nap_s(has_pumped=True) == 0


@pytest.mark.parametrize("nodes", ["2", "1+1"])
def test_blocking_calls_sleep(comm, monkeypatch, nodes):
    """Rank 1 comes once rank 0 has taken a long nap."""
    x, sleep, awaited = np.ones(9), time.sleep, []

    def nap(seconds):
        if seconds > 3e-4 and awaited:
            comm.send(awaited.pop(), 1)
        sleep(seconds)

    monkeypatch.setattr(time, "sleep", nap)
    with on_nodes(comm, nodes) as on, hpcdl.plan_allreduce(x, on) as plan:
        for call in plan, lambda: hpcdl.barrier(on), lambda: hpcdl.allreduce(x, on), lambda: hpcdl.allgatherv(x, on):
            comm.recv(source=0) if comm.rank else awaited.append(True)
            call()
    assert (x == 4).all()
