"""Tests that check from inside what a rank offers them. They need `-p hooks`, and pass unless their name says so."""

import signal
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import hooks
import pytest

pytestmark = pytest.mark.ranks(3)
starter_only = pytest.mark.skipif(not hooks.HAS_STARTER, reason="no starter")
LEFT_AT_IMPORT_S = hooks.left_s()
kept, probes, setups = {}, [], []


@pytest.fixture(scope="module", autouse=True)
def shared():
    setups.append(None)


@pytest.mark.parametrize("outcome", ["passes", "skips", "fails"])
def test_keeps_its_communicator_and(comm, outcome):
    kept[outcome] = comm
    if outcome == "skips":
        pytest.skip()
    assert outcome == "passes"


def test_communicator_is_new_and_freed_unless_its_test_failed(comm):
    from mpi4py import MPI

    assert comm.Compare(MPI.COMM_WORLD) == comm.Compare(kept["fails"]) == MPI.CONGRUENT
    assert kept["passes"] == kept["skips"] == MPI.COMM_NULL


def test_begins_a_barrier_on_rank_0():
    from mpi4py import MPI

    kept["barrier"] = MPI.COMM_WORLD.Ibarrier() if hooks.RANK == 0 else None


def test_verdicts_do_not_use_the_world_communicator():
    from mpi4py import MPI

    (kept["barrier"] or MPI.COMM_WORLD.Ibarrier()).Wait()


def test_a_rank_that_has_passed_waits_longer_than_the_grace_period(comm, pytestconfig):
    hooks.set_constants(GRACE_S=-900)
    pytestconfig.pluginmanager.getplugin("hpcdl-ranks").link.comm = SimpleNamespace(Iprobe=lambda: probes.append(None))
    time.sleep(1.5 * (comm.rank == 2))


def test_a_waiting_rank_lets_mpi_make_progress(comm):
    assert max(comm.allgather(len(probes))) > 0


@pytest.mark.timeout(50_000)
def test_the_mark_sets_the_limit():
    assert 45_000 < hooks.left_s() < 50_030


def test_the_setting_is_the_limit_of_other_tests():
    assert 15_000 < hooks.left_s() < 20_030


def test_the_limit_ends_a_rank_that_is_inside_mpi():
    assert signal.getsignal(signal.SIGALRM) == signal.SIG_DFL


def test_the_limit_of_the_start_is_lifted():
    assert hooks.exits_later_in_tests and not any(hooks.exits_later_in_tests)


def test_the_grace_period_is_about_5_s():
    assert 3 <= hooks.defaults["GRACE_S"] <= 8


@starter_only
def test_imports_have_a_limit():
    assert 0 < LEFT_AT_IMPORT_S < 1000


def test_the_plugin_adds_no_thread_that_a_test_could_count():
    assert threading.active_count() == 1


@starter_only
def test_results_arrive_early_and_the_starter_respects_a_long_limit():
    Path("has begun").touch()
    while not Path("an hour later").exists():
        time.sleep(0.05)


def test_one_job_runs_all_tests_and_sets_up_a_modules_fixture_once():
    assert kept and len(setups) == 1
