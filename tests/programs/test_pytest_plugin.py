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
