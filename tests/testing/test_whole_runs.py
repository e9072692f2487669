"""The ranks' own list of tests, suites that start MPI, and options whose effect is on files or on the end of a run."""

import os
import re
import signal
import subprocess
import sys
import time

import pytest
from limits import HANG_S
from testing.projects import run, write

pytestmark = pytest.mark.thorough
LAUNCHES = pytest.mark.parametrize("ranks", [0, 2], ids=["started", "mpiexec"])
ROOTS = """
import random, pytest
from mpi4py import MPI
pytestmark, size = pytest.mark.ranks(2), MPI.COMM_WORLD.size
@pytest.mark.parametrize("root", range(size))
def test_root(root): assert root == 0
class TestClass:
    @pytest.mark.parametrize("peer", range(1, size))
    def test_peer(self, peer): assert peer == 1
@pytest.mark.parametrize("grid", [(size, 1)])
def test_grid(grid): assert grid == (2, 1)
@pytest.mark.parametrize("root", range(size))
@pytest.mark.parametrize("x", [[random.random()]])
def test_random(x, root): assert MPI.COMM_WORLD.allgather(x) != [x, x]
if size > 1:
    def test_further(): pass
"""
SKIPS_ALONE = """
import pytest
from mpi4py import MPI
if MPI.COMM_WORLD.size < 2:
    pytest.skip("needs two", allow_module_level=True)
def test_ordinary(): pass
@pytest.mark.ranks(2)
class TestInside:
    def test_two(self, comm): assert comm.size == 2
"""
PASSING = "root[0-np2] grid[grid0-np2] random[x0-0-np2] random[x0-1-np2] further[np2]"
VERDICTS = {f"test_{name}": "passed" for name in PASSING.split()}
VERDICTS |= {"test_root[1-np2]": "failed", "TestClass::test_peer[1-np2]": "passed"}


def test_the_cases_of_the_ranks_are_those_that_run_and_can_be_selected(tmp_path):
    write(tmp_path, test_roots=ROOTS, test_skips=SKIPS_ALONE)
    done = run(tmp_path)
    expected = VERDICTS | {"test_ordinary": "skipped", "TestInside::test_two[np2]": "passed"}
    assert (done.status, done.verdicts) == (1, expected), done.output
    assert "1 failed, 7 passed, 1 skipped in" in done.output and "[100%]" in done.output
    again = run(tmp_path, "--lf", "test_roots.py")
    assert (again.status, again.verdicts) == (1, {"test_root[1-np2]": "failed"}), again.output


@pytest.mark.exhaustive(but="function")
@pytest.mark.parametrize(
    ("words", "names"),
    [
        (["test_roots.py::test_root"], ["test_root[0-np2]", "test_root[1-np2]"]),
        (["test_roots.py::test_root[1-np2]"], ["test_root[1-np2]"]),
        (["test_roots.py::TestClass::test_peer[1-np2]"], ["TestClass::test_peer[1-np2]"]),
        (["-k", "further or test_root[1"], ["test_root[1-np2]", "test_further[np2]"]),
    ],
    ids=["function", "case", "method", "keyword"],
)
def test_arguments_select_among_the_ranks_cases(tmp_path, words, names):
    write(tmp_path, test_roots=ROOTS)
    done = run(tmp_path, *words)
    assert done.verdicts == {name: VERDICTS[name] for name in names}, done.output


DOCTESTS = """
import pytest
from mpi4py import MPI
pytestmark, size = pytest.mark.ranks(2), MPI.COMM_WORLD.size
def total():
    ">>> getfixture('comm').allreduce(1)\\n2"
def rank():
    ">>> MPI.COMM_WORLD.rank\\n0"
@pytest.mark.parametrize("root", range(size))
def test_root(root): pass
"""


@pytest.mark.exhaustive(but="selected")
@pytest.mark.parametrize(
    ("ranks", "words"), [(0, []), (0, ["-k", "np2"]), (2, [])], ids=["started", "selected", "mpiexec"]
)
def test_the_doctests_of_a_marked_module_run_once_on_its_ranks(tmp_path, ranks, words):
    write(tmp_path, test_it=DOCTESTS)
    done = run(tmp_path, "--doctest-modules", *words, ranks=ranks)
    passed = dict.fromkeys(["test_it.total[np2]", "test_root[0-np2]", "test_root[1-np2]"], "passed")
    assert done.verdicts == passed | {"test_it.rank[np2]": "failed"} and "1 failed, 3 passed" in done.output, (
        done.output
    )
    assert re.search(r"(?s)Got:\s+1\n.*Rank 1 of 2 failed", done.texts["test_it.rank[np2]"])


RERUN = """
import pytest
pytestmark = pytest.mark.ranks(2)
def test_passes(): pass
def test_fails(comm): assert comm.rank == 0
"""


@pytest.mark.exhaustive(but="started")
@pytest.mark.parametrize("ranks", [0, 2], ids=["started", "mpiexec"])
def test_a_failure_that_is_not_rerun_names_the_option(tmp_path, ranks):
    write(tmp_path, test_it=RERUN, conftest="def pytest_addoption(parser): parser.addoption('--reruns', type=int)")
    done = run(tmp_path, "--reruns=1", "-Werror::pytest.PytestWarning", ranks=ranks)
    assert "1 failed, 1 passed, 1 warning" in done.output and "--reruns and the mark flaky" in done.output, done.output


OWN_MPI = """
import logging, pathlib, time, warnings, mpi4py, pytest
mpi4py.rc.initialize = False
from mpi4py import MPI
@pytest.fixture(scope="module")
def mpi():
    assert not MPI.Is_initialized()
    MPI.Init()
    rank = MPI.COMM_WORLD.rank
    yield
    time.sleep(0.5 * rank)
    MPI.Finalize()
    pathlib.Path(f"torn-down-{rank}").touch()
    assert rank == 0, "last " + "words"
@pytest.mark.ranks(2)
class TestAll:
    def test_folder_and_log(self, mpi, comm, tmp_path, record_testsuite_property):
        comm.rank and comm.recv(source=0)
        (tmp_path / "file").touch()
        comm.rank or comm.send(None, 1)
        logging.warning("from rank %d", comm.rank)
        record_testsuite_property("rank", comm.rank)
        assert "scratch" in tmp_path.parts and all((each / "file").exists() for each in comm.allgather(tmp_path))
    def test_flag(self, mpi):
        warnings.warn("by the interpreter's flag", FutureWarning)
    def test_never_begins(self, mpi):
        pathlib.Path("begun").touch()
"""


@LAUNCHES
def test_a_suite_starts_and_finalizes_mpi_and_x_lets_it_tear_down(tmp_path, ranks):
    write(tmp_path, test_own=OWN_MPI)
    start = "-W", "error::FutureWarning", "-m", "pytest"
    done = run(tmp_path, "-x", "--basetemp=scratch", "--log-file=run.log", start=start, ranks=ranks)
    expected = {"TestAll::test_folder_and_log[np2]": "passed", "TestAll::test_flag[np2]": "failed failed"}
    assert (done.status, done.verdicts) == (1, expected), done.output
    assert "AssertionError: last words" in done.output and "1 failed, 1 passed, 1 error" in done.output
    assert sorted(file.name for file in tmp_path.glob("torn-down-*")) == ["torn-down-0", "torn-down-1"]
    assert not (tmp_path / "begun").exists()
    assert sorted(re.findall(r"from rank (\d)", (tmp_path / "run.log").read_text())) == ["0", "1"]
    assert re.findall(r'name="rank" value="(\d)"', next(tmp_path.glob("report-*.xml")).read_text()) == ["0", "1"]


@pytest.mark.exhaustive
def test_under_mpiexec_a_conftest_may_finalize_mpi_and_all_ranks_get_the_status(tmp_path):
    conftest = "def pytest_sessionfinish():\n    from mpi4py import MPI\n    MPI.COMM_WORLD.Barrier(), MPI.Finalize()"
    write(tmp_path, conftest=conftest, test_it="def test_it(comm): assert comm.rank == 0")
    main = "import os, sys, pytest; os.write(1, b'status=%d;' % pytest.main(sys.argv[1:]))"
    done = run(tmp_path, start=("-c", main), ranks=2)
    assert re.findall(r"status=(\d+);", done.output) == ["1", "1"] and "1 failed" in done.output, done.output


@pytest.mark.real_start
@pytest.mark.exhaustive
def test_ctrl_c_reaches_the_ranks_which_tear_down(tmp_path):
    tests = """
import pathlib, time, pytest
@pytest.fixture
def server(comm):
    yield
    pathlib.Path(f"torn-down-{comm.rank}").touch()
def test_it(comm, server):
    pathlib.Path(f"running-{comm.rank}").touch()
    time.sleep(1e6)
"""
    write(tmp_path, test_it=tests)
    main = (
        "import signal, sys, pytest; signal.signal(signal.SIGINT, signal.default_int_handler); sys.exit(pytest.main())"
    )
    command = [sys.executable, "-c", main, "-p", "no:hypothesispytest", "-o", f"ranks_timeout={HANG_S}"]
    with subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"PYTEST_ADDOPTS": ""}) as process:
        while len([*tmp_path.glob("running-*")]) < 2 and process.poll() is None:
            time.sleep(0.05)
        process.send_signal(signal.SIGINT)
        assert process.wait(HANG_S) == pytest.ExitCode.INTERRUPTED
    assert len([*tmp_path.glob("torn-down-*")]) == 2


FIREWALL = """
import os, socket, mpi4py
mpi4py.rc.thread_level = os.environ["LEVEL"]
def refuse(*_): raise ConnectionRefusedError
if "1" in (os.environ.get("PMI_RANK"), os.environ.get("PMIX_RANK")):
    socket.create_connection = refuse
"""
WITHOUT_TCP = """
import time, pytest
from mpi4py import MPI
pytestmark = pytest.mark.ranks(3)
def test_long_report(comm):
    print("x" * 300_000)
    assert comm.rank != 1, "rank 1 has " + "a reason"
def test_slow(comm):
    time.sleep(comm.rank / 2)
    assert comm.allreduce(1) == 3
@pytest.fixture(scope="session")
def finalizes():
    rank = MPI.COMM_WORLD.rank
    yield
    MPI.Finalize()
    assert MPI.Is_finalized() and rank != 2, f"last words of {rank}"
def test_last(finalizes): pass
"""


@pytest.mark.parametrize(("ranks", "level"), [(0, "single"), (3, "multiple")], ids=["started", "mpiexec"])
@pytest.mark.exhaustive
def test_ranks_that_cannot_connect_to_rank_0_report_by_mpi(tmp_path, ranks, level):
    write(tmp_path, conftest=FIREWALL, test_it=WITHOUT_TCP)
    done = run(tmp_path, "--show-capture=no", ranks=ranks, LEVEL=level)
    expected = {"test_long_report[np3]": "failed", "test_slow[np3]": "passed", "test_last[np3]": "failed"}
    assert (done.status, done.verdicts) == (1, expected), done.output
    assert "rank 1 has a reason" in done.output and re.findall(
        r"Error: last words of (\d)", done.texts["test_last[np3]"]
    ) == ["2"]


PATCHES = """
import time, pytest
@pytest.fixture(scope="module", params=["os.write", "json.dumps", "json.loads"])
def patched(request):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(request.param, lambda *_, **__: "0")
        yield
def test_fails(comm, patched):
    assert comm.rank == 0
def test_passes(comm, patched): pass
def test_all_files_exist(comm, monkeypatch):
    monkeypatch.setattr("pathlib.Path.exists", lambda *_, **__: True)
    time.sleep(1.5)
"""


@LAUNCHES
@pytest.mark.exhaustive(only="mpiexec")
def test_functions_that_a_test_has_replaced_do_not_change_its_verdict(tmp_path, ranks):
    write(tmp_path, test_it=PATCHES)
    done = run(tmp_path, ranks=ranks)
    expected = {"test_all_files_exist[np2]": "passed"}
    for name in ("os.write", "json.dumps", "json.loads"):
        expected |= {f"test_fails[{name}-np2]": "failed", f"test_passes[{name}-np2]": "passed"}
    assert (done.status, done.verdicts) == (1, expected), done.output


@LAUNCHES
def test_a_status_that_a_conftest_sets_on_one_rank_fails_the_run(tmp_path, ranks):
    conftest = """
import os
def pytest_sessionfinish(session):
    if "1" in (os.environ.get("PMI_RANK"), os.environ.get("PMIX_RANK")):
        session.exitstatus = 1
"""
    write(tmp_path, conftest=conftest, test_it="def test_it(comm): pass")
    done = run(tmp_path, ranks=ranks)
    assert done.status == 1 and [*done.verdicts] == ["test_it[np2]"], done.output


@pytest.mark.exhaustive
def test_a_test_that_is_defined_only_on_more_ranks_than_its_neighbours_have_runs(tmp_path):
    tests = """
import pytest
from mpi4py import MPI
@pytest.mark.ranks(1)
def test_a(): pass
if MPI.COMM_WORLD.size > 1:
    @pytest.mark.ranks(2)
    def test_b(): assert False
"""
    write(tmp_path, test_it=tests)
    done = run(tmp_path)
    assert (done.status, done.verdicts) == (1, {"test_a[np1]": "passed", "test_b[np2]": "failed"}), done.output


@pytest.mark.exhaustive
def test_a_pytestmark_names_the_number_on_which_a_file_does_not_skip_itself(tmp_path):
    tests = """
import pytest
from mpi4py import MPI
pytestmark = pytest.mark.ranks(3)
if MPI.COMM_WORLD.size != 3:
    pytest.skip("needs three", allow_module_level=True)
def test_it(): assert False
"""
    write(tmp_path, test_it=tests)
    done = run(tmp_path)
    assert (done.status, done.verdicts) == (1, {"test_it[np3]": "failed"}), done.output


def test_under_mpiexec_last_failed_needs_no_shared_cache(tmp_path):
    write(tmp_path, test_a="def test_plain(): assert False", test_b="def test_ranked(comm): pass")
    (tmp_path / "cache-0/v/cache").mkdir(parents=True)
    (tmp_path / "cache-0/v/cache/lastfailed").write_text('{"test_a.py::test_plain": true}')
    main = "import os, sys, pytest; rank = os.environ.get('PMI_RANK') or os.environ['PMIX_RANK']; "
    main += "sys.exit(pytest.main([*sys.argv[1:], '-o', f'cache_dir=cache-{rank}']))"
    done = run(tmp_path, "--lf", start=("-c", main), ranks=2)
    assert (done.status, done.verdicts) == (1, {"test_plain": "failed"}), done.output
    assert "Rank 1 failed there, too" in done.output


def test_under_mpiexec_rank_0_has_no_limit_for_its_summary_but_one_for_the_others_end(tmp_path):
    conftest = """
import os, signal
def pytest_sessionfinish(session):
    link = session.config.pluginmanager.getplugin("hpcdl-ranks").link
    def show(): link.rank or os.write(1, b"left=%d;" % signal.getitimer(signal.ITIMER_REAL)[0])
    link.decide_on_root = lambda *arguments, decide=link.decide_on_root: show() or decide(*arguments)
    show()
"""
    write(tmp_path, conftest=conftest, test_it="def test_it(comm): pass")
    done = run(tmp_path, ranks=2)
    summary_s, meeting_s = map(int, re.findall(r"left=(\d+);", done.output))
    assert done.status == 0 and 0 < meeting_s < 3600 < summary_s, done.output


def test_a_rank_tries_the_addresses_of_its_own_node_last(tmp_path):
    program = """
import socket
from mpi4py import MPI
from hpcdl.testing import link
comm, tried = MPI.COMM_WORLD, []
link.addresses = lambda: ["127.0.0.1", f"127.0.0.{2 + comm.rank}"]  # the first is on all nodes, as docker's is
def connect(address, *rest, connect=socket.create_connection):
    tried.append(address[0])
    return connect(address, *rest)
socket.create_connection = connect
link.Link(comm, is_one_node=False)
comm.rank and print(f"tried {tried}")
"""
    done = run(tmp_path, start=("-c", program), ranks=2)
    assert done.status == 0 and "tried ['127.0.0.2']" in done.output, done.output


def test_a_test_may_go_on_for_long_after_a_failed_subtest(tmp_path):
    tests = """
import time, unittest, pytest
from mpi4py import MPI
from hpcdl.testing import watch
watch.GRACE_S = 900
@pytest.fixture(autouse=True)
def slow_teardown(comm):
    yield
    time.sleep(2.5 * (comm.rank == 0))
class TestIt(unittest.TestCase):
    def test_it(self):
        with self.subTest():
            self.fail("in the subtest")
        clock = watch.now
        watch.now = lambda: clock() + 1000  # the grace period passes
        time.sleep(1.5 * (MPI.COMM_WORLD.rank == 1))
"""
    write(tmp_path, test_it=tests)
    done = run(tmp_path, "-o", "ranks_timeout=20000")
    assert done.status == 1 and "in the subtest" in done.output, done.output
    assert "not all ranks finished it" not in done.output, done.output
