"""The pytest plugin in other projects: ranks run what was collected, and other plugins are left alone."""

import re
from collections import Counter

import pytest
from testing.projects import run, write

pytestmark = [pytest.mark.thorough, pytest.mark.real_start]
LAUNCHES = pytest.mark.parametrize("ranks", [0, 2], ids=["started", "mpiexec"])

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
def pytest_configure(config):
    config.drawn_early = config.option.drawn
"""


def test_ranks_get_the_options_and_the_import_path_however_they_were_given(tmp_path):
    test = """
import os, pathlib, sys
import shadowed
def test_options(comm, pytestconfig, from_plugin):
    import only_on_the_path
    option = pytestconfig.option
    assert (option.path, option.color_of.name, option.pair) == ([pathlib.Path("a b")], "GREEN", ("x", "y"))
    assert option.times(2) == 6 and len({*comm.allgather(pytestconfig.drawn_early)}) == 1
    assert (pytestconfig.getini("flavor"), pytestconfig.getini("size")) == ("mint", "large")
    assert not pytestconfig.pluginmanager.hasplugin("doctest") and not option.lf and not option.cacheclear
    assert shadowed.is_first and "hypothesis" not in sys.modules
    assert not [each for each in sys.path if each.endswith("plain")]
    os.write(1, f"rank {comm.rank} is heard\\n".encode())
def test_deselected(comm):
    os.write(1, b"deselected is heard")
os.chdir("/")
"""
    main = "import sys; sys.path.insert(0, 'lib'); import pytest"
    main += "; sys.exit(pytest.main([*sys.argv[1:], '--times=3'], ['extra']))"
    write(tmp_path, extra="import pytest\n@pytest.fixture\ndef from_plugin(): pass", shadowed="is_first = False")
    write(tmp_path / "lib", only_on_the_path="", shadowed="is_first = True")
    write(tmp_path / "tests", conftest=OPTIONS, test_options=test)
    write(tmp_path / "tests/plain", test_plain="def test_plain(): pass")
    write(tmp_path / "settings")
    (tmp_path / "settings" / "other.ini").write_text("[pytest]\nsize = large\naddopts = --pair=x,y --cache-clear\n")
    words = ["tests", "-c", "settings/other.ini", "-o", "flavor=mint", "--path=a b", "-p", "no:doctest"]
    words += ["-s", "-rA", "-k", "not deselected"]
    done = run(tmp_path, *words, start=("-c", main), PYTEST_ADDOPTS="--color-of=green --lf")
    assert (done.status, done.verdicts) == (0, {"test_plain": "passed", "test_options[np2]": "passed"}), done.output
    assert sorted(re.findall(r"(\w+) is heard", done.output)) == ["0", "1"]
    assert "1 passed" not in done.output  # no rank prints a summary
    # The file is outside the rootdir, so its node ids depend on pytest's arguments, which differ on the ranks.
    assert 'classname="test_options"' in next(tmp_path.glob("report-*.xml")).read_text()


FAILURES = """
import os, pytest
if os.environ.get("PMI_RANK", os.environ.get("PMIX_RANK")) != "1":
    def test_absent(comm):
        pass
def test_subtests(comm, request):
    subtests = request.getfixturevalue("subtests") if hasattr(pytest, "Subtests") else pytest.fail("no subtests")
    with subtests.test():
        assert comm.rank == 0
def test_innocent(comm):
    pass
def test_last_failure(comm):
    assert comm.rank == 0
def test_beyond_maxfail(comm):
    pass
"""


@LAUNCHES
def test_a_test_that_a_rank_lacks_fails_and_all_ranks_stop_together_at_maxfail(tmp_path, ranks):
    write(tmp_path, test_cases=FAILURES)
    done = run(tmp_path, "--maxfail=4", ranks=ranks)
    failed = [name.partition("[")[0] for name, verdict in done.verdicts.items() if verdict.startswith("failed")]
    assert failed == ["test_absent", "test_subtests", "test_last_failure"], done.output
    verdicts = Counter(verdict.split()[0] for verdict in done.verdicts.values())
    assert (done.status, verdicts) == (1, {"passed": 1, "failed": 3}), done.output
    assert "Rank 1: this test was not collected" in done.texts["test_absent[np2]"]
    assert "_ test_absent[np2] _" in done.output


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


@pytest.mark.exhaustive
def test_fixtures_and_limits_work_on_ranks_and_a_broken_file_fails_only_its_own_tests(tmp_path):
    rank = "os.environ.get('PMI_RANK', os.environ.get('PMIX_RANK'))"
    broken = f"import os\nassert {rank} != '1', 'no library'\ndef test_broken(comm): pass"
    absent = f"import os, pytest\nif not {rank}:\n    @pytest.mark.ranks(1)\n    def test_absent(): pass"
    write(tmp_path, test_a=broken, test_b=FIXTURES, test_c=absent)
    done = run(tmp_path, "--cache-clear", "--lf", "--continue-on-collection-errors")
    passed = ("test_alone", "test_torn_down_before[np2]", "test_cache[np2]", "test_no_limit[np2]")
    failed = ("test_broken[np2]", "test_absent[np1]", "test_a")
    expected = dict.fromkeys(passed, "passed") | dict.fromkeys(failed, "failed")
    assert (done.status, done.verdicts) == (1, expected), done.output
    assert not (tmp_path / "output").exists() and "ranks ended" not in done.texts["test_broken[np2]"]
    assert "no library" in done.texts["test_broken[np2]"]


def test_where_no_test_asks_for_ranks_the_plugin_imports_nothing_even_after_an_import_error(tmp_path):
    plain = "import sys\ndef test_plain(): assert not {'hpcdl', 'numpy', 'mpi4py'} & sys.modules.keys()"
    write(tmp_path, test_plain=plain, test_broken="import absent")
    done = run(tmp_path, "--continue-on-collection-errors", PMI_RANK="0")
    assert done.verdicts["test_plain"] == "passed", done.output


def test_under_mpiexec_ranks_run_independently_and_without_a_limit_if_no_selected_test_needs_them(tmp_path):
    """A plugin like mpi-pytest starts them so: with one test of a file that has ours too."""
    tests = """
import signal
def test_ours(comm): pass
def test_theirs():
    assert signal.getitimer(signal.ITIMER_REAL) == (0, 0)
"""
    write(tmp_path, test_both=tests, test_broken="import absent")
    words = ["test_both.py::test_theirs", "test_broken.py", "--continue-on-collection-errors", "-p", "no:capture"]
    done = run(tmp_path, *words, ranks=2)
    assert done.status == 1 and done.output.count("1 passed, 1 error") == 2, done.output
    assert done.output.count("test session starts") == 2


def test_a_rank_whose_mpi_never_starts_exits_with_its_stack(tmp_path):
    conftest = "from hpcdl_plugins import pytest_plugin\npytest_plugin.START_LIMIT_S = 0.5"
    write(tmp_path, conftest=conftest, mpi4py="import time\ntime.sleep(1e6)", test_it="def test_it(comm): pass")
    done = run(tmp_path, PMI_RANK="0")
    assert done.status == 1 and "Timeout (" in done.output and "most recent call first" in done.output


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
from hypothesis import assume, given, settings, stateful, strategies as st, target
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

@given(n=st.integers(0, 10**6))
def test_targets_differ(n):
    assert world.allgather(n) == [n, n]
    target(-n if world.rank else n)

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

def test_without_examples():
    assert world.rank == 0
"""


STUCK = """
import sys, time, pytest
from hypothesis import given, strategies as st

@pytest.mark.ranks(2)
@given(n=st.just(7))
def test_other_rank_waits(n):
    sys.modules["hpcdl.testing.watch"].GRACE_S = 0.1
    assert sys.modules["mpi4py.MPI"].COMM_WORLD.rank, "rank 0 has a reason"
    time.sleep(1e6)
"""


@LAUNCHES
@pytest.mark.exhaustive
def test_unittest_and_hypothesis_run_on_ranks(tmp_path, ranks):
    write(tmp_path, test_classes=UNITTEST, test_examples=EXAMPLES, constants=f"VALUES = {[*range(1234, 1299)]}")
    write(tmp_path, test_stuck="" if ranks else STUCK)
    done = run(tmp_path, ranks=ranks)
    passed = "TestClass::test_right TestMethods::test_marked TestFixture::test_comm test_same_examples"
    passed += " test_one_rank_rejects test_targets_differ test_unequal_numbers_of_examples"
    failed = "TestClass::test_wrong_mean TestClass::test_subtest test_fails_on_one_rank test_shrinks"
    failed += " TestMachine::runTest test_without_examples"
    expected = {f"{name}[np2]": "passed" for name in passed.split()}
    expected |= {f"{name}[np2]": "failed" for name in failed.split()}
    expected |= {f"TestParameters::test_method[{k}-np2]": "passed" for k in (1, 2)}
    expected |= {"TestClass::test_expected[np2]": "xfailed", "TestMethods::test_plain": "passed"}
    if not ranks:
        expected["test_other_rank_waits[np2]"] = "failed"
        assert re.search(r"rank 0 has a reason\n.*Example: .*n=7", done.texts["test_other_rank_waits[np2]"], re.DOTALL)
    assert (done.status, done.verdicts) == (1, expected), done.output
    assert "AssertionError: other examples" not in done.output
    assert "".join(done.texts.values()).count("not all ranks finished") == (not ranks)
    assert "n=100," in done.texts["test_shrinks[np2]"]
    parts = re.split(r"(?m)^_+ (\S+) _+$", done.output.partition("short test summary")[0])
    shown = dict(zip(parts[1::2], parts[2::2], strict=True))
    assert int(re.search(r"--hypothesis-seed=(\d+)", shown["test_shrinks[np2]"])[1]) > 100  # of 2**32
    assert "hypothesis-seed" not in shown["test_without_examples[np2]"]
