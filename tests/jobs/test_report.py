"""A rank's reporter, and the collector in hpcdl start, without a launcher or MPI."""

import os
import signal
import subprocess
import sys

import pytest
from limits import HANG_S

from hpcdl.cli.start import report as collecting
from hpcdl.cli.start.outcome import Report
from hpcdl.cli.start.report import Collector
from hpcdl.comm import reporter

pytestmark = pytest.mark.real_start


RANK = "import ctypes, os, signal; from hpcdl.comm import reporter; reporter.become_reporter()\n"


def run_rank(program, destination):
    env = os.environ | {"HPCDL_REPORT": str(destination)}
    return subprocess.run([sys.executable, "-c", RANK + program], env=env, start_new_session=True, timeout=HANG_S)


ENDS = {
    "kill": ("os.kill(os.getpid(), 9)", -9, 137),
    "exec": ("os.execvp('sh', ['sh', '-c', 'exit 3'])", 3, 3),
    "os_exit": ("os._exit(0)", 0, 0),
    "C": ("ctypes.CDLL(None)._exit(0)", 0, 0),
    "term": ("os.killpg(0, 15)", -15, 143),
    "child": ("import subprocess, sys; subprocess.run([sys.executable, '-m', 'hpcdl', '--wrong'])", 0, 0),
}


@pytest.mark.exhaustive(but=["kill", "exec"])
@pytest.mark.thorough(but="kill")
@pytest.mark.parametrize("case", ENDS)
def test_the_launcher_and_the_report_get_the_ranks_true_end(case):
    program, returncode, status = ENDS[case]
    with Collector(report := Report()).serving(is_one_node=True) as address:
        assert run_rank(program, address).returncode == returncode
    assert ([*report.ends.values()], report.started) == ([status], {*report.ends})


STOPS = """
os.killpg(0, signal.SIGUSR1)
signal.signal(signal.SIGUSR1, lambda *_: os._exit(75))
reporter.listen(reports=True)
"""


def test_a_request_is_kept_until_the_rank_listens_and_a_file_gets_the_first_end(tmp_path):
    assert run_rank(STOPS, tmp_path / "report").returncode == 75
    assert run_rank("exit(1)", tmp_path / "report").returncode == 1
    assert (tmp_path / "report").read_text() == "75 SIGUSR1\n"


def test_only_the_jobs_token_is_heard_and_the_next_address_is_tried(monkeypatch):
    monkeypatch.setattr(reporter, "RETRY_S", 0)
    with (
        Collector(other := Report()).serving(is_one_node=True) as others,
        Collector(report := Report()).serving(is_one_node=True) as ours,
    ):
        (token, place), wrong = ours.split("@"), others.split("@")[1]
        assert reporter.send(f"{token}@{wrong}", "listening") == ""
        assert reporter.send(f"{token}@{wrong},{place}", "listening") == "ok"
    assert report.is_listening and other == Report()


def two_ranks():
    collector = Collector(Report())
    for event in ("a", "started", 2), ("b", "started", 2), ("a", "listening", 0):
        collector.record(*event)
    return collector


@pytest.mark.parametrize(("first", "answer"), [(0, "wait"), (75, "wait"), (1, "ok")])
def test_only_a_failure_reaches_the_launcher_before_all_ranks_have_ended(first, answer):
    collector = two_ranks()
    assert collector.record("a", "ended", first) == answer
    assert collector.record("b", "ended", 0) == collector.record("a", "ended", first) == "ok"


def test_a_rank_that_ends_cleanly_after_a_failure_does_not_wait_for_the_third():
    collector = two_ranks()
    collector.record("c", "started", 3)
    assert collector.record("a", "ended", 1) == collector.record("b", "ended", 0) == "ok"
    assert collector.has_failed


def test_a_signal_after_a_stop_is_the_launchers_and_no_request():
    collector = two_ranks()
    collector.record("a", "ended", 75)
    collector.record("b", "signalled", signal.SIGTERM)
    assert not collector.report.signals


@pytest.mark.parametrize(
    ("also", "is_missed"), [([], True), ([("a", "signalled", 10)], False), ([("a", "stopping", 10)], False)]
)
def test_a_signal_that_has_missed_ranks_is_repeated_once(monkeypatch, also, is_missed):
    monkeypatch.setattr(collecting, "SPREAD_S", -1)
    collector = two_ranks()
    for event in ("b", "signalled", 10), *also:
        collector.record(*event)
    assert [collector.has_signal_missed_ranks() for _ in range(2)] == [is_missed, False]
    assert collector.report.signals == {10}
