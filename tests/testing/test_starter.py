"""When the pytest that a user runs starts and ends its jobs. A shell script stands in for mpiexec and its ranks."""

import io
import json
import random
import selectors
import subprocess
import sys
import threading
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from limits import HANG_S
from testing.projects import UNASKED, run_here, use_launcher, write

import hpcdl
from hpcdl.testing import job as rank_job
from hpcdl.testing import rank_main, starter
from hpcdl.testing.requirements import all_stacks
from hpcdl.testing.selection import Files, RunRequest
from hpcdl_plugins import pytest_marks

TESTS = """
import pytest
def test_first(): pass
def test_second(): open("go", "w").close()
@pytest.mark.ranks(1, 2, 3)
@pytest.mark.parametrize("n", [1, 2])
def test_ranked(n): pass
"""
WAITING = "until [ -e go ]; do sleep 0.02; done"
AHEAD = ["-o", "ranks_ahead=true"]


class Watcher:
    """A plugin that records the jobs, and which had been launched when each test began."""

    def __init__(self):
        self.jobs, self.before, self.is_worker = [], {}, False

    def sizes(self):
        return [int(job.args[3]) for job in self.jobs]

    @pytest.hookimpl(trylast=True)
    def pytest_configure(self, config):
        if self.is_worker:
            config.workerinput = {}

    def pytest_runtest_logstart(self, nodeid):
        self.before[nodeid.partition("::")[2]] = self.sizes()


@pytest.fixture
def watcher(monkeypatch):
    found, start = Watcher(), subprocess.Popen.__init__

    def record(process, *arguments, **options):
        start(process, *arguments, **options)
        if process.args[0] == "sh":
            found.jobs.append(process)

    monkeypatch.setattr(subprocess.Popen, "__init__", record)
    return found


@pytest.fixture
def run(tmp_path, monkeypatch, watcher):
    def run(script, *words, tests=TESTS):
        write(tmp_path, test_it=tests)
        use_launcher(tmp_path, monkeypatch, script)
        return run_here(tmp_path, *UNASKED, *words, plugins=[watcher])

    return run


def test_a_job_that_dies_at_its_start_fails_all_its_tests_with_the_end_of_its_output(run, watcher):
    done = run(r"echo beginning; seq 10000; printf 'odd \377 byte\n'; echo reason $2 >&2; exit 7")
    assert done.status == 1 and watcher.sizes() == [1, 2, 3] and watcher.before["test_second"] == []
    for size in (1, 2, 3):
        text = done.texts[f"test_ranked[1-np{size}]"]
        assert "beginning" not in text and text.startswith(
            f"The {size} ranks ended before this test began, with status 7."
        )
        assert "\n9800\n" in text and f"odd \ufffd byte\nreason {size}" in text
        assert done.texts[f"test_ranked[2-np{size}]"].endswith(f"report of test_it.py::test_ranked[1-np{size}].")
    assert "6 failed, 2 passed in" in done.output


def test_a_reason_that_all_ranks_of_all_jobs_print_is_shown_once(run):
    done = run("for rank in $(seq $2); do printf 'frame\\nframe\\nno library\\n'; done; exit 3", "-k", "not np1")
    assert "4 failed" in done.output and "".join(done.texts.values()).count("no library") == 1
    assert done.texts["test_ranked[1-np2]"].strip().endswith("ranks:\nframe\nframe\nno library")


def test_a_job_that_never_begins_a_test_is_killed(run, monkeypatch):
    assert rank_job.START_LIMIT_S > pytest_marks.START_LIMIT_S >= 60  # the ranks dump their stacks first
    monkeypatch.setattr(rank_job, "START_LIMIT_S", 0.05)
    done = run("exec sleep 100000", "-k", "1-np2", "-o", "ranks_timeout=0")
    assert done.status == 1 and "before this test began, with status -15" in done.texts["test_ranked[1-np2]"]


@pytest.mark.parametrize(
    ("words", "early"),
    [(AHEAD, [1]), ([*AHEAD, "-o", "ranks_jobs=2"], [1, 2]), ([*AHEAD, "-s"], [])],
    ids=["one", "two", "uncaptured"],
)
def test_ranks_jobs_is_how_many_jobs_start_ahead(run, watcher, words, early):
    run(WAITING, *words)
    assert watcher.before["test_first"] == watcher.before["test_second"] == early
    assert watcher.sizes() == [1, 2, 3]


def test_a_job_that_has_ended_makes_room_for_the_next(run, watcher):
    watcher.pytest_runtest_call = lambda: watcher.jobs[0].wait(HANG_S)
    run(f'[ "$2" = 1 ] || {WAITING}', *AHEAD)
    assert watcher.before["test_second"] == [1, 2]


def test_a_worker_of_xdist_starts_a_job_for_each_test_and_none_ahead(run, watcher, tmp_path):
    watcher.is_worker = True
    run("ls .pytest_cache/d/ranks | wc -l >> folders", *AHEAD, "-k", "not np3")
    assert watcher.before["test_second"] == [] and watcher.sizes() == [1, 1, 2, 2]
    assert (tmp_path / "folders").read_text().split() == ["1"] * 4


def test_no_job_and_no_folder_outlive_a_run_that_stops_early(run, watcher, tmp_path):
    watcher.pytest_runtest_call = lambda: pytest.fail("stop")
    done = run("exec sleep 100000", *AHEAD, "-o", "ranks_jobs=2", "-x")
    statuses = [job.poll() for job in watcher.jobs]
    for job in watcher.jobs:
        job.kill()
    assert done.verdicts == {"test_first": "failed"} and statuses == [-15, -15]
    assert not [*(tmp_path / ".pytest_cache/d/ranks").iterdir()]


def test_jobs_start_without_pytests_cache_and_write_to_the_terminal_with_s(run, capfd):
    done = run("echo out; echo err >&2; exit 7", "-p", "no:cacheprovider", "-s", "-k", "1-np2")
    assert capfd.readouterr() == ("out\n", "err\n") and "with status 7" in done.texts["test_ranked[1-np2]"]


def test_ranks_start_mpi_although_the_variable_keeps_the_login_node_from_it(run, monkeypatch):
    monkeypatch.setenv("MPI4PY_RC_INITIALIZE", "0")
    assert "start=1" in run("echo start=$MPI4PY_RC_INITIALIZE", "-k", "1-np2").texts["test_ranked[1-np2]"]


@pytest.mark.parametrize(("given", "seed"), [("", "1"), ("random", "1"), ("0", "0"), ("77", "77")])
def test_all_ranks_get_one_hash_seed_which_may_be_the_users(run, monkeypatch, given, seed):
    monkeypatch.setenv("PYTHONHASHSEED", given)
    assert f"seed={seed};" in run('echo "seed=$PYTHONHASHSEED;"', "-k", "1-np2").texts["test_ranked[1-np2]"]


def test_ranks_import_only_the_files_of_their_own_tests(run, watcher, tmp_path):
    write(tmp_path, test_plain="def test_plain(): pass", test_more="def test_more(comm): pass")
    run("", "-k", "not np3")
    files = [
        [word.rpartition("/")[2] for word in job.args if word.endswith(".py") and word != rank_main.__file__]
        for job in watcher.jobs
    ]
    assert files == [["test_it.py"], ["test_it.py", "test_more.py"]]


@pytest.mark.parametrize("last", ["pass", "request.addfinalizer(lambda: 1 / 0)"], ids=["passes", "teardown fails"])
def test_ordinary_tests_share_their_fixtures_which_are_torn_down_before_ranks_start(run, tmp_path, last):
    tests = f"""
import os, pytest
@pytest.fixture(scope="session", autouse=True)
def resource():
    os.system("echo up >> events")
    yield
    os.system("echo down >> events")
def test_ranked(comm): pass
def test_first(): pass
def test_last(request): {last}
"""
    run("echo ranks >> events", tests=tests)
    assert (tmp_path / "events").read_text().split() == ["up", "down", "ranks"]


def test_starting_ranks_ahead_does_not_scan_all_cases_before_each_test(run, monkeypatch):
    calls, ranks_of = [], starter.ranks_of
    monkeypatch.setattr(starter, "ranks_of", lambda item: calls.append(item) or ranks_of(item))
    tests = "import pytest\n@pytest.mark.parametrize('n', range(40))\ndef test_plain(n): pass\ndef test_it(comm): pass"
    assert len(run("", *AHEAD, tests=tests).verdicts) == 41 and len(calls) < 20 * 40


def test_ranks_are_measured_with_the_settings_of_the_running_coverage(run, watcher, tmp_path, monkeypatch):
    settings = {"source": ["a", "b"], "omit": ["c"], "include": ["d"], "data_file": "e", "branch": True}
    current = Mock(get_option=lambda name: settings[name.removeprefix("run:")], config=Mock(config_file="my.rc"))
    monkeypatch.setitem(sys.modules, "coverage", SimpleNamespace(Coverage=SimpleNamespace(current=lambda: current)))
    launch = partial(run, "", "-k", "1-np2")
    launch()
    settings.update(source=None, omit=[], include=[], branch=False)
    current.config.config_file = None
    launch()
    current = None
    launch()
    full, least, none = ({*job.args[5 : job.args.index(rank_main.__file__)]} for job in watcher.jobs)
    assert not none and least == {"-m", "coverage", "run", "--parallel-mode", "--data-file=e"}
    assert full == least | {"--branch", f"--rcfile={tmp_path}/my.rc", "--source=a,b", "--omit=c", "--include=d"}


@pytest.mark.parametrize("seed", range(3))
def test_events_arrive_whole_when_their_file_grows_during_a_read(pytestconfig, monkeypatch, seed):
    """A reader can see a part of a line, and the rest at its next system call."""
    generator = random.Random(seed)
    events = [["text", "x" * generator.choice([0, 30, 9000])] for _ in range(40)]
    unwritten = io.BytesIO("".join(f"{json.dumps(event)}\n" for event in events).encode())

    class GrowingFile(io.FileIO):
        def readinto(self, buffer):
            if not (count := super().readinto(buffer)):
                self.write(piece := unwritten.read(generator.choice([1, 40, 4096])))
                self.seek(-len(piece), io.SEEK_CUR)
            return count

    monkeypatch.setattr(rank_job, "open", lambda path, mode: io.BufferedReader(GrowingFile(path, "a+")), raising=False)
    monkeypatch.setattr(rank_job, "Job", Mock())
    job = rank_job.RankJob(pytestconfig, 1, [], RunRequest(Files([]), Files([]), [], [], set(), is_part=False))
    while unwritten.tell() < len(unwritten.getvalue()):
        job.read()
    job.read()
    job.end()
    assert [*job.unread[0]] == events


def test_stacks_are_shown_by_rank_without_pytests_frames_and_the_threads_of_libraries(tmp_path):
    def thread(name, *files):
        return "".join([f"Thread {name}:\n", *(f'  File "{file}", line 1 in f\n' for file in files)])

    pytests = ["/a/pluggy/b.py", "/a/_pytest/b.py", "/a/pytest/__main__.py", "<frozen runpy>", rank_main.__file__]
    idle = thread("idle", threading.__file__)
    watchdog = thread("watchdog", selectors.__file__, hpcdl.__file__, threading.__file__)
    busy = thread("busy", "/my/testing/rank_main.py", threading.__file__)
    (tmp_path / "stacks-10").write_text(thread("ten", hpcdl.__file__, *pytests))
    (tmp_path / "stacks-2").write_text("\n".join([idle, watchdog, busy, thread("main", "/test_it.py", *pytests)]))
    (tmp_path / "stacks-0").touch()
    expected = f"Rank 2 was here:\n{thread('main', '/test_it.py')}\n{busy}\n"
    assert all_stacks(tmp_path) == f"{expected}Rank 10 was here:\n{thread('ten', hpcdl.__file__)}\n"
