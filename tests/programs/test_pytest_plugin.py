"""The pytest plugin in other projects: ranks run what was collected, and other plugins are left alone."""

import os
import re
import subprocess
import sys

import pytest
from limits import HANG_S

from hpcdl.testing import run_ranks

pytestmark = pytest.mark.thorough


def write(folder, **files):
    for name, text in files.items():
        (folder / f"{name}.py").write_text(text)


def run(folder, *words, start=("-m", "pytest"), **variables):
    command, env = [sys.executable, *start, "-rA", *words], os.environ | {"COLUMNS": "200"} | variables
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=HANG_S)


def verdicts(done):
    """The summary of -rA by test name."""
    found = re.findall(r"^(PASSED|FAILED|ERROR|XFAIL) \S*?::(.+?)(?: - .*)?$", done.stdout, re.MULTILINE)
    assert found, done.stdout + done.stderr
    return {name: verdict for verdict, name in found}


OPTIONS = """
import enum, pathlib, random
class Color(enum.Enum):
    RED, GREEN = "red", "green"
def pytest_addoption(parser):
    parser.addoption("--path", type=pathlib.Path, action="append")
    parser.addoption("--color-of", type=Color, default=Color.RED)
    parser.addoption("--times", type=lambda text: lambda x: int(text) * x, default="1")
    parser.addoption("--pair", type=lambda text: tuple(text.split(",")))
    parser.addoption("--drawn", default=random.random())
    parser.addini("flavor", "", default="plain")
    parser.addini("size", "", default="small")
"""


def test_ranks_get_the_options_however_they_were_given(tmp_path):
    test = """
import os, pathlib
import only_on_the_path
def test_options(comm, pytestconfig, from_plugin):
    option = pytestconfig.option
    assert (option.path, option.color_of.name, option.pair) == ([pathlib.Path("a b")], "GREEN", ("x", "y"))
    assert option.times(2) == 6 and len({*comm.allgather(option.drawn)}) == 1
    assert (pytestconfig.getini("flavor"), pytestconfig.getini("size")) == ("mint", "large")
    assert not pytestconfig.pluginmanager.hasplugin("doctest")
os.chdir("/")
"""
    main = "import sys, pytest; sys.path.append('lib'); sys.exit(pytest.main([*sys.argv[1:], '--times=3'], ['extra']))"
    extra = "import pytest\n@pytest.fixture\ndef from_plugin(): pass"
    for name in ("lib", "tests", "settings"):
        (tmp_path / name).mkdir()
    write(tmp_path, extra=extra)
    write(tmp_path / "lib", only_on_the_path="")
    write(tmp_path / "tests", conftest=OPTIONS, test_options=test)
    (tmp_path / "settings" / "other.ini").write_text("[pytest]\nsize = large\naddopts = --pair=x,y\n")
    words = ["tests", "-c", "settings/other.ini", "-o", "flavor=mint", "--path=a b", "-p", "no:doctest"]
    done = run(tmp_path, *words, start=("-c", main), PYTEST_ADDOPTS="--color-of=green")
    assert verdicts(done) == {"test_options[np2]": "PASSED"}, done.stdout


PARAMETERS = """
import os, random, threading, pytest
import numpy as np
def shuffled(values):
    return random.sample(values, len(values))
def times(n):
    return lambda x: n * x
def alike(comm, value):
    assert comm.allgather(value) == [value] * comm.size
@pytest.mark.parametrize("pair", {(word, 1) for word in "abcde"})
def test_set(comm, pair):
    alike(comm, pair)
@pytest.mark.parametrize("x", [random.random() for _ in range(2)])
def test_random(comm, x, request):
    assert repr(x) in request.node.name
@pytest.mark.parametrize("array", [np.random.rand(3)])
def test_array(comm, array):
    alike(comm, array.tolist())
@pytest.mark.parametrize("f", shuffled([times(n) for n in range(5)]))
def test_functions(comm, f):
    alike(comm, f(1))
@pytest.mark.parametrize("n", shuffled([[1], [2], [3], pytest.param([4], marks=pytest.mark.xfail(strict=True))]))
def test_marks(comm, n):
    assert n != [4]
@pytest.mark.parametrize("own", [(os.getpid(), threading.Lock())])
def test_unpicklable(comm, own):
    pass
if os.environ.get("PMI_RANK", os.environ.get("PMIX_RANK")) != "1":
    def test_absent(comm):
        pass
def test_subtests(comm, request):
    subtests = request.getfixturevalue("subtests") if hasattr(pytest, "Subtests") else pytest.fail("no subtests")
    for number in range(5):
        with subtests.test(number=number):
            assert comm.rank == 0
def test_innocent(comm):
    pass
"""


@pytest.mark.parametrize("own_launcher", [False, True])
def test_all_ranks_run_the_collected_parameters_and_no_failure_is_lost(tmp_path, own_launcher):
    write(tmp_path, test_cases=PARAMETERS)
    if own_launcher:
        done = run_ranks(
            2,
            "-m",
            "pytest",
            "-rA",
            "--color=no",
            "--maxfail=4",
            cwd=tmp_path,
            env={"COLUMNS": "200"},
            timeout_s=HANG_S,
        )
    else:
        done = run(tmp_path, "--maxfail=4")
    told = verdicts(done)
    failed = {name.partition("[")[0] for name, verdict in told.items() if verdict == "FAILED"}
    assert failed == {"test_unpicklable", "test_absent", "test_subtests"}, done.stdout
    assert [*told.values()].count("PASSED") == 17 and [*told.values()].count("XFAIL") == 1, done.stdout
    assert "the parameter 'own' has another value" in done.stdout and "was not collected" in done.stdout


FIXTURES = """
import os, time, pytest
@pytest.fixture(scope="session", autouse=True)
def folder():
    first = os.environ.get("PMI_RANK", os.environ.get("PMIX_RANK", "0")) == "0"
    first and os.mkdir("output")
    yield
    first and os.rmdir("output")
def test_torn_down_before(comm): pass
def test_cache(comm, cache):
    assert cache.get("my/key", None) == 7
@pytest.mark.timeout(0)
def test_no_limit(comm):
    time.sleep(0.01)
def test_alone(cache):
    cache.set("my/key", 7)
"""


def test_fixtures_and_limits_work_on_ranks_and_a_broken_file_fails_only_its_own_tests(tmp_path):
    broken = "import os\nassert os.environ.get('PMI_RANK', os.environ.get('PMIX_RANK')) != '1', 'no library'\n"
    write(tmp_path, test_a=f"{broken}def test_broken(comm): pass", test_b=FIXTURES)
    done = run(tmp_path, "--cache-clear", "--lf")
    passed = ("test_alone", "test_torn_down_before[np2]", "test_cache[np2]", "test_no_limit[np2]")
    assert verdicts(done) == {"test_broken[np2]": "FAILED", **dict.fromkeys(passed, "PASSED")}, done.stdout
    assert "no library" in done.stdout


OTHER_PLUGIN = """
import pytest
def pytest_addoption(parser):
    parser.addini("ranks", "", "linelist", ["theirs"])
def pytest_configure(config):
    config.addinivalue_line("markers", "ranks(name): of a league")
@pytest.fixture(name="comm", scope="session")
def their_fixture():
    return "theirs"
"""


@pytest.mark.parametrize("order", [("other", "hpcdl_pytest"), ("hpcdl_pytest", "other")])
def test_another_plugin_keeps_its_fixture_its_mark_and_its_ini_key(tmp_path, order):
    test = """
import sys, pytest
def test_fixture(comm, pytestconfig):
    assert comm == "theirs" and pytestconfig.getini("ranks") == ["theirs"]
@pytest.mark.ranks("gold")
def test_mark():
    assert not {"mpi4py", "hpcdl"} & sys.modules.keys()
"""
    write(tmp_path, other=OTHER_PLUGIN, test_theirs=test)
    done = run(tmp_path, "-p", order[0], "-p", order[1], PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    assert verdicts(done) == {"test_fixture": "PASSED", "test_mark": "PASSED"}, done.stdout


def test_a_plugin_that_starts_ranks_of_its_own_works_beside_ours(tmp_path):
    """Like mpi-pytest, it refuses unmarked tests under MPI once it has seen its mark."""
    plugin = """
import pytest
from hpcdl.testing import run_ranks
from hpcdl_pytest import is_rank
def pytest_collection_modifyitems(config, items):
    config.in_use = any(item.get_closest_marker("parallel") for item in items)
def pytest_runtest_setup(item):
    if not item.get_closest_marker("parallel"):
        assert not (item.config.in_use and is_rank())
    elif not is_rank():
        item.obj = lambda: each_rank_reports(run_ranks(2, "-m", "pytest", item.nodeid))
def each_rank_reports(done):
    assert done.stdout.count("1 passed") == 2, done.stdout
"""
    test = "import pytest\n@pytest.mark.parallel\ndef test_theirs(): pass\ndef test_ours(comm): pass"
    write(tmp_path, conftest=plugin, test_both=test)
    assert verdicts(run(tmp_path)) == {"test_theirs": "PASSED", "test_ours[np2]": "PASSED"}


def test_an_import_error_in_a_project_without_our_mark_starts_no_mpi(tmp_path):
    conftest = "import sys\ndef pytest_unconfigure(): print('MPI started:', 'mpi4py' in sys.modules)"
    write(tmp_path, conftest=conftest, test_broken="import absent")
    assert "MPI started: False" in run(tmp_path, PMI_RANK="0").stdout


UNITTEST = """
import unittest, pytest
from mpi4py import MPI
world = MPI.COMM_WORLD

@pytest.mark.ranks(2)
class TestClass(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.ranks = world.allgather(world.rank)
    def setUp(self):
        self.total = world.allreduce(1)
    def test_right(self):
        self.assertEqual((self.ranks, self.total, self._testMethodName), ([0, 1], 2, "test_right"))
    def test_wrong_mean(self):
        self.assertEqual(world.allreduce(6) / 2, 3)
    def test_subtest(self):
        for rank in range(2):
            with self.subTest(rank=rank):
                self.assertFalse(rank == world.rank == 1)
    @unittest.expectedFailure
    def test_expected(self):
        self.assertEqual(self.total, 1)

class TestMethods(unittest.TestCase):
    @pytest.mark.ranks(2)
    def test_marked(self):
        self.assertEqual(world.size, 2)
    def test_plain(self):
        pass

class TestFixture(unittest.TestCase):
    @pytest.fixture(autouse=True)
    def take(self, comm):
        self.comm = comm
    def test_comm(self):
        self.assertEqual(self.comm.allreduce(1), 2)
"""
EXAMPLES = """
import pytest
from hypothesis import assume, given, settings, stateful, strategies as st
from mpi4py import MPI
world, pytestmark = MPI.COMM_WORLD, pytest.mark.ranks(2)
if world.rank:
    import constants

@given(n=st.integers())
def test_same_examples(n):
    assert world.allgather(n) == [n, n]

@given(n=st.integers(0, 1000))
def test_fails_on_one_rank(n):
    assert world.allgather(n) == [n, n], "other examples"
    assert world.rank == 0 or n < 100

@given(n=st.integers(0, 1000))
def test_shrinks(n):
    assert world.allreduce(n) < 200

@given(n=st.integers())
def test_one_rank_rejects(n):
    assert world.allgather(n) == [n, n]
    assume(world.rank or n % 3)

@settings(max_examples=5 + 5 * world.rank)
@given(n=st.integers())
def test_unequal_numbers_of_examples(n):
    pass

class TestParameters:
    @pytest.mark.parametrize("k", [1, 2])
    @settings(max_examples=2)
    @given(n=st.integers())
    def test_method(self, k, n):
        pass

@settings(stateful_step_count=1)
class Machine(stateful.RuleBasedStateMachine):
    @stateful.rule(n=st.integers(0, 1000))
    def fails_on_one_rank(self, n):
        assert world.allgather(n) == [n, n], "other examples"
        assert world.rank == 0 or n < 100

TestMachine = Machine.TestCase
"""


@pytest.mark.parametrize("own_launcher", [False, True])
@pytest.mark.exhaustive(only="True")
def test_unittest_and_hypothesis_run_on_ranks(tmp_path, own_launcher):
    write(tmp_path, test_classes=UNITTEST, test_examples=EXAMPLES, constants=f"VALUES = {[*range(1234, 1299)]}")
    if own_launcher:
        done = run_ranks(2, "-m", "pytest", "-rA", "--color=no", cwd=tmp_path, env={"COLUMNS": "200"}, timeout_s=HANG_S)
    else:
        done = run(tmp_path)
    passed = "TestClass::test_right TestMethods::test_marked TestFixture::test_comm test_same_examples"
    passed += " test_one_rank_rejects test_unequal_numbers_of_examples"
    failed = "TestClass::test_wrong_mean TestClass::test_subtest test_fails_on_one_rank test_shrinks"
    failed += " TestMachine::runTest"
    expected = {f"{name}[np2]": "PASSED" for name in passed.split()}
    expected |= {f"{name}[np2]": "FAILED" for name in failed.split()}
    expected |= {f"TestParameters::test_method[{k}-np2]": "PASSED" for k in (1, 2)}
    expected |= {"TestClass::test_expected[np2]": "XFAIL", "TestMethods::test_plain": "PASSED"}
    assert verdicts(done) == expected, done.stdout
    assert "n=100," in done.stdout and "--hypothesis-seed=" in done.stdout
    assert "AssertionError: other examples" not in done.stdout and "not all ranks finished" not in done.stdout


def test_a_mark_that_cannot_be_honoured_fails_its_test(tmp_path):
    conftest = "def pytest_collection_modifyitems(items): items[0].add_marker(__import__('pytest').mark.ranks(2))"
    test = """
import pytest
def test_by_hook(): pass
@pytest.mark.parametrize("n", [1, pytest.param(2, marks=pytest.mark.ranks(2))])
def test_parameter(n): pass
@pytest.fixture
def marks(request):
    request.applymarker(pytest.mark.ranks(2))
def test_by_fixture(marks): pass
"""
    write(tmp_path, conftest=conftest, test_late=test)
    done = run(tmp_path)
    failed = dict.fromkeys(["test_by_hook", "test_parameter[2]", "test_by_fixture"], "FAILED")
    assert verdicts(done) == {"test_parameter[1]": "PASSED", **failed}
    assert "test_by_hook cannot run on 2 ranks" in done.stdout


SKIPS = """
import sys, time, numpy, pytest, hpcdl
pytestmark = pytest.mark.timeout(0)
if rank := sys.modules.get("hpcdl.testing.rank"):
    rank.GRACE_S, rank.PROBE_S = 2, 0.1
def test_skipped_late(comm):
    time.sleep(3 * comm.rank)
    pytest.skip("everywhere")
def test_others_wait(comm):
    if comm.rank == 0:
        pytest.skip("no data here")
    WAIT
"""


@pytest.mark.parametrize("wait", ["comm.barrier()", "hpcdl.allreduce(numpy.ones(1), comm)"], ids=["mpi4py", "hpcdl"])
@pytest.mark.exhaustive(only="mpi4py")
def test_a_skip_on_one_rank_fails_without_a_timeout_and_a_slow_rank_may_still_skip(tmp_path, wait):
    write(tmp_path, test_skips=SKIPS.replace("WAIT", wait))
    done = run(tmp_path)
    assert verdicts(done) == {"test_others_wait[np2]": "FAILED"} and "1 skipped" in done.stdout, done.stdout
    assert "Rank 0 of 2 skipped (call)" in done.stdout and "no data here" in done.stdout
