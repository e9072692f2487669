"""A wait sleeps only where no other rank can need it. The clock is replaced, and the time asleep is added up."""

import threading
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
from pretended import on_nodes

import hpcdl
from hpcdl.comm import backoff
from hpcdl.comm.waits import watched

pytestmark = pytest.mark.ranks(2)

POLL_S = 1e-4


class Clock:
    """Advances at each pause of the main thread, by a poll's time and by its nap."""

    def __init__(self, monkeypatch, *, launcher, oversubscribed=False):
        self.now, self.naps = 1.0, []
        monkeypatch.setattr(backoff, "time", SimpleNamespace(monotonic=lambda: self.now, sleep=self.sleep))
        monkeypatch.setattr(backoff, "ends_job", lambda: launcher)
        monkeypatch.setattr(backoff, "is_oversubscribed", lambda: oversubscribed)
        monkeypatch.setattr(backoff, "_awake_until", 0.0)
        monkeypatch.setattr(backoff, "pump", Pump())

    def sleep(self, seconds):
        if threading.current_thread() is threading.main_thread():
            self.naps.append(seconds)
            self.now += seconds + backoff.TIMER_SLACK_S

    def run(self, seconds, pause):
        """Poll for that long, and return the naps."""
        self.naps, until = [], self.now + seconds
        while self.now < until:
            self.now += POLL_S
            pause()
        return self.naps


class Pump:
    bursts = 0

    def __call__(self):
        return False


def test_under_an_mpi_launcher_a_wait_never_sleeps(monkeypatch):
    wait = backoff.Backoff()
    assert Clock(monkeypatch, launcher=True).run(2, lambda: wait.pause(is_contended=True)) == []


@pytest.mark.parametrize("shared_with", ["ranks", "its main thread"])
def test_under_an_mpi_launcher_a_shared_core_gets_only_the_shortest_naps(monkeypatch, shared_with):
    clock = Clock(monkeypatch, launcher=True, oversubscribed=shared_with == "ranks")
    wait = backoff.Backoff(shares_core=shared_with != "ranks")
    assert set(clock.run(2, wait.pause)) == {backoff.SHORTEST_NAP_S}
    assert clock.run(1, lambda: (backoff.note_transfer(), wait.pause())) == []


def test_in_place_of_gloo_an_idle_wait_takes_little_of_a_core_and_adds_little_to_itself(monkeypatch):
    clock, wait = Clock(monkeypatch, launcher=False), backoff.Backoff()
    assert sum(clock.run(1, wait.pause)) > 0.93 and max(clock.naps) < 0.02
    assert sum(clock.run(4, wait.pause)) > 0.99 * 4 and max(clock.naps) == backoff.LONGEST_NAP_S
    wait.pause(True)
    assert clock.run(backoff.PATIENCE_S, wait.pause) == []


@pytest.mark.parametrize("sign", ["a peer has arrived", "MPI is busy"])
def test_no_wait_of_the_process_sleeps_during_a_transfer(monkeypatch, sign):
    def poll():
        if sign == "MPI is busy":
            backoff.pump.bursts += 1
        else:
            backoff.note_transfer()
        wait.pause()

    clock, wait = Clock(monkeypatch, launcher=False), backoff.Backoff()
    clock.run(2, wait.pause)
    assert clock.run(1, poll) == []
    assert sum(clock.run(1, wait.pause)) > 0.9


@pytest.mark.parametrize("launcher", [True, False])
def test_a_background_thread_naps_beyond_its_limit_only_when_idle_in_place_of_gloo(monkeypatch, launcher):
    def poll():
        wait.pause_in_background(False, 2e-3)

    clock, wait = Clock(monkeypatch, launcher=launcher), backoff.Backoff()
    assert clock.run(2, poll)[:3] == [5e-5, 1e-4, 2e-4]
    assert max(clock.naps) == (2e-3 if launcher else backoff.LONGEST_NAP_S)
    assert set(clock.run(1, lambda: (backoff.note_transfer(), poll()))) == {2e-3}


@pytest.mark.parametrize(
    ("ranks", "quota", "expected"),
    [("2", 0, False), ("3", 0, True), ("", 0, False), ("2", 1.5, True), ("2", 2, False), ("1", 0.5, False)],
)
def test_a_rank_that_is_bound_to_one_core_counts_its_launchers(monkeypatch, tmp_path, ranks, quota, expected):
    for name, text in {"proc/1/cgroup": "0::/", "sys/fs/cgroup/cpu.max": f"{int(quota * 100) or 'max'} 100"}.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(backoff, "cpu_quota", partial(backoff.cpu_quota, tmp_path))
    monkeypatch.setattr(backoff, "allowed_cores", lambda: {0})
    environ = {"OMPI_COMM_WORLD_LOCAL_SIZE": ranks}
    system = SimpleNamespace(environ=environ, getppid=lambda: 1, sched_getaffinity=lambda _: {0, 1})
    monkeypatch.setattr(backoff, "os", system)
    assert backoff.is_oversubscribed.__wrapped__() == expected


@pytest.mark.parametrize("launcher", [True, False])
@pytest.mark.parametrize("nodes", ["2", "1+1"])
def test_every_kind_of_call_follows_the_policy(comm, monkeypatch, nodes, launcher):
    """Rank 1 comes once rank 0 has waited for 2 s of the replaced clock."""
    x, pause, until = np.ones(9), backoff.Backoff.pause, []

    def pause_and_tick(*arguments, **keywords):
        if until and threading.current_thread() is threading.main_thread():
            clock.now += 0.1
            if clock.now > until[0]:
                slept.append(sum(clock.naps))
                comm.send(until.pop(), 1)
        pause(*arguments, **keywords)

    def two_in_flight():
        hpcdl.waitall([hpcdl.ibarrier(on), hpcdl.ibarrier(on)])

    with on_nodes(comm, nodes) as on, hpcdl.plan_allreduce(x, on) as plan, monkeypatch.context() as patch:
        calls = plan, lambda: hpcdl.barrier(on), lambda: hpcdl.allgatherv(x, on), two_in_flight, watched(on).Barrier
        clock, slept = Clock(patch, launcher=launcher), []
        patch.setattr(backoff.Backoff, "pause", pause_and_tick)
        for call in calls:
            clock.naps = []
            comm.recv(source=0) if comm.rank else until.append(clock.now + 2)
            call()
    assert comm.rank or [seconds > 0.1 for seconds in slept] == [not launcher] * len(calls)
    assert comm.rank or not (launcher and any(slept))
