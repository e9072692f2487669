"""Which tests the plugin sends to ranks, which settings it refuses, and what it leaves to other plugins."""

import sys
from types import ModuleType
from unittest.mock import Mock

import pytest
from testing.projects import UNASKED, collect, run, run_here, use_launcher, write

from hpcdl.testing import discovery
from hpcdl.testing.requirements import counts, time_limit_s
from hpcdl_plugins import pytest_plugin, pytest_signs
from hpcdl_plugins.pytest_marks import FOLDER, ranks_of

YEAR_S = 365 * 24 * 3600


class Provider:
    @pytest.fixture
    def comm(self):
        return "theirs"


def names(session):
    return [item.name for item in session.items]


def test_ordinary_tests_come_first_and_the_others_once_for_each_count_in_ascending_order(tmp_path):
    tests = """
import unittest, pytest
@pytest.mark.ranks(3, 1)
@pytest.mark.parametrize("x", "ba")
def test_marked(x): pass
def test_z(): pass
@pytest.fixture
def indirect(comm): pass
def test_fixture(indirect): pass
@pytest.mark.ranks(5)
class TestClass:
    def test_inherits(self, comm): pass
    @pytest.mark.ranks(2)
    def test_overrides(self): pass
class TestCase(unittest.TestCase):
    @pytest.mark.ranks(2, 3)
    def test_case(self): pass
    @pytest.mark.usefixtures("comm")
    def test_case_fixture(self): pass
    def test_a(self): pass
"""
    write(tmp_path, test_it=tests, test_module="import pytest\npytestmark = pytest.mark.ranks(6)\ndef test_all(): pass")
    session = collect(tmp_path, "--strict-markers", "-o", "ranks=1,4 7")
    expected = "z a marked[b-np1] marked[a-np1] fixture[np1] case_fixture[np1] overrides[np2] case[np2] marked[b-np3] "
    expected += "marked[a-np3] case[np3] fixture[np4] case_fixture[np4] inherits[np5] all[np6] fixture[np7] "
    assert names(session) == [f"test_{name}" for name in f"{expected} case_fixture[np7]".split()]
    assert [ranks_of(item) for item in session.items] == [0, 0, *(int(name[-2]) for name in names(session)[2:])]
    assert all(f"np{ranks_of(item)}" in item.keywords for item in session.items if "case" in item.name)


def test_the_defaults_are_2_ranks_60_seconds_and_no_start_ahead(tmp_path):
    write(tmp_path, test_it="def test_it(comm): pass\ndef test_plain(): pass")
    session = collect(tmp_path)
    assert names(session) == ["test_plain", "test_it[np2]"] and time_limit_s(session.items[0]) == 60
    assert session.config.getini("ranks_ahead") is False


def test_the_mark_timeout_overrides_the_setting_and_0_is_no_limit(tmp_path):
    marks = ["skip", "timeout(0.5)", "timeout(timeout=300)", "timeout(0)"]
    tests = "".join(f"\n@pytest.mark.{mark}\ndef test_{n}(): pass" for n, mark in enumerate(marks))
    write(tmp_path, test_it=f"import pytest{tests}")
    *limits_s, none_s = map(time_limit_s, collect(tmp_path, "--strict-markers", "-o", "ranks_timeout=1.5").items)
    assert limits_s == [1.5, 0.5, 300] and YEAR_S / 52 < none_s < 3 * YEAR_S  # some systems' timers take no more
    assert [*map(time_limit_s, collect(tmp_path, "-o", "ranks_timeout=0").items)] == [none_s, 0.5, 300, none_s]


@pytest.mark.thorough
@pytest.mark.parametrize("table", ["tool.pytest.ini_options", "tool.pytest"])
@pytest.mark.parametrize(("ranks", "sizes"), [("3", [3]), ("[1, 3]", [1, 3]), ("'1 3'", [1, 3]), ("['3']", [3])])
def test_settings_in_toml_may_be_numbers_lists_or_text(tmp_path, table, ranks, sizes):
    if table == "tool.pytest" and pytest.version_tuple < (9,):
        pytest.skip("pytest 9 has introduced this table")
    settings = f"ranks = {ranks}\nranks_timeout = 300\nranks_jobs = 2\nranks_ahead = true"
    (tmp_path / "pyproject.toml").write_text(f"[{table}]\n{settings}")
    write(tmp_path, test_it="def test_it(comm): pass")
    items = collect(tmp_path, "-Werror").items
    assert [*map(ranks_of, items)] == sizes and time_limit_s(items[0]) == 300
    assert time_limit_s(collect(tmp_path, "-o", "ranks_timeout=1.5").items[0]) == 1.5


@pytest.mark.parametrize("value", ["5 min", "-1", "nan"])
def test_a_time_limit_that_is_no_number_of_seconds_is_refused_before_ranks_start(tmp_path, value):
    write(tmp_path, test_it="def test_it(comm): pass")
    done = run_here(tmp_path, "-o", f"ranks_timeout={value}")
    assert done.status == pytest.ExitCode.USAGE_ERROR and f"or 0 for no limit, got {value!r}" in done.output


@pytest.mark.parametrize(
    ("words", "seconds"),
    [
        (["-o", "timeout=600"], 600),
        (["-o", "timeout=600", "-o", "ranks_timeout=300"], 300),
        (["--timeout=100", "-o", "ranks_timeout=300"], 100),
    ],
    ids=["setting", "both settings", "argument"],
)
def test_the_limit_of_pytest_timeout_holds_unless_a_more_specific_one_is_given(tmp_path, words, seconds):
    write(tmp_path, test_it="import pytest\n@pytest.mark.timeout(method='thread')\ndef test_it(comm): pass")
    assert (
        time_limit_s(collect(tmp_path, *words, load=["hpcdl_plugins.pytest_plugin", "pytest_timeout"]).items[0])
        == seconds
    )


@pytest.mark.parametrize("given", [(), (0,), (2, -1), ("two",), ([2, 3],)], ids=str)
def test_counts_that_are_no_positive_numbers_are_refused(given):
    with pytest.raises(pytest.UsageError, match="ranks takes numbers of ranks") as caught:
        counts(None, pytest.mark.ranks(*given).mark)
    assert str(caught.value).endswith(f"got {given or 'nothing'}")


@pytest.mark.parametrize(
    ("jobs", "ahead", "error"),
    [
        ("2", "false", "ranks_jobs = 2 requires ranks_ahead = true"),
        ("0", "true", "ranks_jobs must be a positive integer, got '0'"),
        ("auto", "true", "ranks_jobs must be a positive integer, got 'auto'"),
    ],
)
def test_ranks_jobs_that_cannot_be_honoured_is_refused(tmp_path, jobs, ahead, error):
    write(tmp_path, test_it="def test_it(comm): pass")
    done = run_here(tmp_path, "--collect-only", "-o", f"ranks_jobs={jobs}", "-o", f"ranks_ahead={ahead}")
    assert done.status == pytest.ExitCode.USAGE_ERROR and f"ERROR: {error}\n" in done.output


def test_a_missing_launcher_is_a_usage_error_only_if_a_test_on_ranks_may_be_selected(tmp_path, monkeypatch):
    write(tmp_path, test_it="def test_ranked(comm): pass\ndef test_plain(): pass")
    monkeypatch.setenv("MPIEXEC", "nothere --fast")
    done = run_here(tmp_path)
    assert done.status == pytest.ExitCode.USAGE_ERROR and not done.verdicts
    assert "ERROR: MPIEXEC=nothere --fast names a launcher that is not here: nothere\n" in done.output
    assert run_here(tmp_path, "test_it.py::test_plain").status == pytest.ExitCode.OK
    assert run_here(tmp_path, "-k", "not ranked").status == pytest.ExitCode.OK
    assert run_here(tmp_path, *UNASKED).status == pytest.ExitCode.USAGE_ERROR


def test_a_request_for_ranks_that_collection_did_not_see_fails_its_test(tmp_path):
    conftest = "import pytest\ndef pytest_collection_modifyitems(items): items[0].add_marker(pytest.mark.ranks(2, 3))"
    tests = """
import pytest
def test_by_hook(): open("ran", "w").close()
@pytest.mark.parametrize("n", [1, pytest.param(2, marks=pytest.mark.ranks(1))])
def test_parameter(n): pass
@pytest.fixture
def marks(request):
    request.applymarker(pytest.mark.ranks(2))
def test_by_fixture(marks): pass
def test_dynamic(request):
    request.getfixturevalue("comm")
"""
    write(tmp_path, conftest=conftest, test_it=tests)
    done = run_here(tmp_path, *UNASKED)
    failed = dict.fromkeys(["test_by_hook", "test_parameter[2]", "test_by_fixture", "test_dynamic"], "failed")
    assert (done.status, done.verdicts) == (1, {"test_parameter[1]": "passed", **failed})
    assert "test_by_hook cannot run on 2 or 3 ranks" in done.output and not (tmp_path / "ran").exists()
    assert "test_dynamic is not known to need ranks" in done.output


def test_a_test_on_ranks_that_a_hook_creates_is_refused(tmp_path):
    conftest = """
def pytest_collection_modifyitems(items):
    items += [type(each).from_parent(each.parent, name="test_it[again]", originalname="test_it", callspec=each.callspec)
              for each in items]
"""
    write(tmp_path, conftest=conftest, test_it="def test_it(comm): pass")
    done = run_here(tmp_path, *UNASKED)
    assert done.status == pytest.ExitCode.USAGE_ERROR and "test_it[again] was created after" in done.output, done.output


@pytest.mark.parametrize(
    "order",
    [("other", "hpcdl_plugins.pytest_plugin"), ("hpcdl_plugins.pytest_plugin", "other")],
    ids=["before", "after"],
)
def test_another_plugin_keeps_its_fixture_its_mark_and_its_ini_key(tmp_path, order):
    other = """
import pytest
def pytest_addoption(parser):
    parser.addini("ranks", "", "linelist", ["theirs"])
def pytest_configure(config):
    config.addinivalue_line("markers", "ranks(name): of a league")
@pytest.fixture(name="comm", scope="session")
def their_fixture():
    return "theirs"
"""
    tests = """
import pytest
def test_fixture(comm, pytestconfig):
    assert comm == "theirs" and pytestconfig.getini("ranks") == ["theirs"]
@pytest.mark.ranks(2)
def test_mark_and_fixture(comm): pass
"""
    write(tmp_path, other=other, test_it=tests)
    done = run_here(tmp_path, load=order)
    assert done.verdicts == {"test_fixture": "passed", "test_mark_and_fixture": "passed"}, done.output


@pytest.mark.parametrize("line", ["ranks", "ranks: of a league", "ranks (name): of a league"])
def test_a_mark_that_the_project_has_registered_starts_ranks_only_with_numbers(tmp_path, line):
    tests = """
import pytest
@pytest.mark.ranks(1, "gold")
def test_word(): pass
@pytest.mark.ranks
def test_bare(): pass
@pytest.mark.ranks(3)
def test_number(): pass
@pytest.mark.ranks(3)
def test_our_fixture(comm): pass
"""
    write(tmp_path, test_it=tests)
    found = names(collect(tmp_path, "-o", f"markers={line}"))
    assert found == ["test_word", "test_bare", "test_number[np3]", "test_our_fixture[np3]"]


@pytest.mark.thorough
def test_a_mark_without_numbers_is_an_error_unless_the_project_has_registered_it(tmp_path):
    write(tmp_path, test_it="import pytest\n@pytest.mark.ranks('gold')\ndef test_it(): pass")
    done = run_here(tmp_path, "-o", "markers=ranks_first: another mark\nslow: needs many ranks")
    assert done.status != 0 and "ranks takes numbers of ranks" in done.output


def test_with_a_fixture_comm_of_the_project_only_the_mark_starts_ranks(tmp_path):
    tests = "import pytest\ndef test_plain(comm): pass\n@pytest.mark.ranks(3)\ndef test_marked(comm): pass"
    write(tmp_path, test_it=tests, conftest="import pytest\n@pytest.fixture\ndef comm(): pass")
    assert names(collect(tmp_path)) == ["test_plain", "test_marked[np3]"]


def test_only_a_fixture_named_comm_replaces_ours(tmp_path):
    write(tmp_path, test_it="def test_it(comm): pass", other="def comm(): pass")
    assert names(collect(tmp_path, plugins=[Provider()])) == ["test_it"]
    assert names(collect(tmp_path, load=["other", "hpcdl_plugins.pytest_plugin"])) == ["test_it[np2]"]


def test_a_fixture_of_a_plugin_object_is_refused_for_tests_on_ranks_only(tmp_path, monkeypatch):
    class Local:
        @pytest.fixture
        def count(self):  # which is also a method of every plugin's name
            return 1

    fixture = "import pytest\n@pytest.fixture\ndef count(): pass"
    write(tmp_path, test_it="def test_plain(count): pass\ndef test_ranked(comm, count): pass", by_name=fixture)
    module, main = ModuleType("module"), ModuleType("__main__")
    module.count = main.count = pytest.fixture(name="count")(lambda: 1)
    monkeypatch.setitem(sys.modules, "__main__", main)
    for plugin in (Local(), main):
        done = run_here(tmp_path, "--collect-only", plugins=[plugin])
        assert done.status == pytest.ExitCode.USAGE_ERROR
        assert "test_ranked[np2] runs on ranks, which cannot get the fixture 'count'" in done.output
    assert len(collect(tmp_path, plugins=["by_name", module]).items) == 2


@pytest.mark.parametrize("name", ["PMI_RANK", "PMIX_RANK", "OMPI_COMM_WORLD_RANK", "MV2_COMM_WORLD_RANK", FOLDER])
def test_each_launchers_variable_makes_a_rank_and_a_batch_script_is_none(monkeypatch, name):
    with monkeypatch.context() as patch:
        patch.setenv("SLURM_PROCID", "0")
        assert not pytest_plugin.is_rank()
        patch.setenv(name, "0")
        assert pytest_plugin.is_rank()


BROKEN = "import absent\n"
SKIPPED = "import pytest\npytest.importorskip('absent')\n"
TAKES_COMM = "def test_it(\n    x, comm\n): pass\n"
NEEDS_MPI = {
    "mark": {"test_it": f"{BROKEN}pytestmark = pytest.mark.ranks(2)"},
    "fixture": {"test_it": BROKEN + TAKES_COMM},
    "skipped": {"test_it": SKIPPED + TAKES_COMM},
    "conftest above": {"test_it": BROKEN, "../conftest": "def folder(comm): pass"},
    "broken conftest": {"conftest": BROKEN, "deeper/test_it": TAKES_COMM},
    "broken without mpi4py": {"test_it": BROKEN + TAKES_COMM},
}
NEEDS_NO_MPI = {
    "similar words": {"test_it": f"{BROKEN}@pytest.mark.ranks_first\ndef test_it(command, telecomm): comm = 1"},
    "their fixture": {"test_it": BROKEN + TAKES_COMM},
    "skipped without mpi4py": {"test_it": SKIPPED + TAKES_COMM},
    "readable": {"test_it": "def helper(comm): pass"},
}


@pytest.mark.thorough
@pytest.mark.parametrize("case", [*NEEDS_MPI, *NEEDS_NO_MPI])
def test_a_rank_that_cannot_collect_a_file_starts_mpi_only_if_the_others_may_wait_for_it(tmp_path, monkeypatch, case):
    (tmp_path / "folder/deeper").mkdir(parents=True)
    write(tmp_path / "folder", **(NEEDS_MPI | NEEDS_NO_MPI)[case])
    with monkeypatch.context() as patch:
        patch.setattr(pytest_plugin, "role", start := Mock())
        patch.setenv("PMI_RANK", "0")
        if "without mpi4py" in case:
            patch.setitem(sys.modules, "mpi4py", None)
        run_here(tmp_path, plugins=[Provider()] if case == "their fixture" else [])
    assert start.called == (case in NEEDS_MPI)


def test_a_rank_that_needs_no_others_prints_all_its_output_in_order(tmp_path, monkeypatch):
    write(tmp_path, test_it="def test_it(): print('running')", controller="def pytest_collection(): return True")
    with monkeypatch.context() as patch:
        patch.setenv("PMI_RANK", "1")
        output = run_here(tmp_path, "-s").output
        uncollected = run_here(tmp_path, "-p", "controller").output  # as the controller of pytest-xdist
        assert run_here(tmp_path, "-p", "no:terminal").status == 0
    assert output.count("session starts") == 1
    assert output.index("session starts") < output.index("running") < output.index("1 passed")
    assert "session starts" in uncollected


MUTING = {
    "unregisters": "pytest_configure(config): config.pluginmanager.unregister(name='terminalreporter')",
    "redirects": "pytest_collection(session): session.config.get_terminal_writer()._file = io.StringIO()",
}


@pytest.mark.parametrize("way", MUTING)
def test_a_rank_that_the_project_mutes_runs_and_stays_muted(tmp_path, monkeypatch, way):
    conftest = f"import io, pytest\n@pytest.hookimpl(trylast={way == 'unregisters'})\ndef {MUTING[way]}"
    write(tmp_path, conftest=conftest, test_it="def test_it(): pass")
    with monkeypatch.context() as patch:
        patch.setenv("PMI_RANK", "1")
        done = run_here(tmp_path)
    assert (done.status, done.verdicts) == (0, {"test_it": "passed"}) and "passed" not in done.output


OLD_PLUGGY = """
import pytest
def hookimpl(function=None, hookwrapper=False, optionalhook=False, tryfirst=False, trylast=False, specname=None):
    return real(function, hookwrapper, optionalhook, tryfirst, trylast, specname)
real, pytest.hookimpl = pytest.hookimpl, hookimpl
"""


@pytest.mark.thorough
def test_beside_a_pluggy_without_wrappers_only_the_tests_on_ranks_fail(tmp_path):
    """The decorator has the signature of pluggy 1.0."""
    tests = (
        "import pytest\ndef test_plain(): pass\ndef test_comm(comm): pass\n@pytest.mark.ranks(2)\ndef test_it(): pass"
    )
    write(tmp_path, old_pluggy=OLD_PLUGGY, test_it=tests)
    done = run(tmp_path, "-p", "old_pluggy", "-p", "hpcdl", PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    assert done.verdicts == {"test_plain": "passed", "test_comm": "failed", "test_it": "failed"}, done.output
    assert "pluggy 1.2 or newer" in done.texts["test_comm"] and "pluggy 1.2 or newer" in done.texts["test_it"]


@pytest.mark.thorough
@pytest.mark.parametrize(
    "source",
    [
        "@pytest.mark.parametrize('comm', [1])\ndef test_it(comm): pass",
        "@pytest.mark.parametrize('x, comm', [(1, 1)])\ndef test_it(x, comm): pass",
        "from fixtures import comm\ndef test_it(comm): pass",
    ],
    ids=["parameter", "second parameter", "imported fixture"],
)
def test_a_suite_with_its_own_comm_launches_no_ranks(tmp_path, monkeypatch, source):
    write(tmp_path, test_it=f"import pytest\n{source}", fixtures="import pytest\n@pytest.fixture\ndef comm(): pass")
    use_launcher(tmp_path, monkeypatch, "touch launched")
    done = run_here(tmp_path)
    assert [*done.verdicts.values()] == ["passed"] and not (tmp_path / "launched").exists(), done.output


UNMARKED = {
    # A file without the mark, and whether a warning says that it needs one.
    "hidden": ("if False:\n    def test_it(comm): pass", True),
    "hidden method": ("class TestIt:\n    if False:\n        def test_it(self, comm): pass", True),
    "skipped": ("import pytest\npytest.importorskip('absent')\ndef test_it(comm): pass", False),
    "skips itself": ("import pytest\npytest.skip('', allow_module_level=True)\ndef test_it(comm): pass", True),
    "ignored": ("def test_it(comm): pass", True),
    "own parameter": (
        "import pytest\nclass TestIt:\n    @pytest.mark.parametrize('comm', [1])\n    def test_it(self, comm): pass",
        False,
    ),
}


@pytest.mark.parametrize("case", UNMARKED)
def test_a_file_without_the_mark_and_without_a_collected_test_on_ranks_launches_none(tmp_path, monkeypatch, case):
    source, warns = UNMARKED[case]
    write(tmp_path, test_it=source, conftest=f"collect_ignore = ['test_it.py'] * {case == 'ignored'}")
    monkeypatch.setattr(pytest_signs, "has_loaded_mpi", lambda: True)
    use_launcher(tmp_path, monkeypatch, "touch launched")
    done = run_here(tmp_path, "--collect-only")
    assert not (tmp_path / "launched").exists() and ("add pytestmark = " in done.output) == warns, done.output


def test_no_warning_asks_for_a_mark_in_a_file_that_ranks_import(tmp_path, monkeypatch):
    write(tmp_path, test_it="def test_seen(comm): pass\nif False:\n    def test_hidden(comm): pass")
    monkeypatch.setattr(pytest_signs, "has_loaded_mpi", lambda: True)
    use_launcher(tmp_path, monkeypatch, "touch launched")
    done = run_here(tmp_path, "--collect-only")
    assert (tmp_path / "launched").exists() and "add pytestmark = " not in done.output, done.output


@pytest.mark.thorough
@pytest.mark.parametrize("launcher", ["missing", "broken"])
def test_where_mpi_cannot_start_a_listing_says_so_and_a_run_fails(tmp_path, monkeypatch, launcher):
    skips = "import pytest\npytest.skip('alone', allow_module_level=True)\n@pytest.mark.ranks(3)\ndef test_it(): pass"
    marked = "import pytest\ndef test_plain(): pass\n@pytest.mark.ranks(2)\ndef test_ranked(): pass"
    write(tmp_path, test_skips=skips, test_marked=marked)
    use_launcher(tmp_path, monkeypatch, "echo nothere; exit 1")
    if launcher == "missing":
        monkeypatch.setenv("MPIEXEC", "nothere")
    done = run_here(tmp_path, "--collect-only", "-q", "-o", "filterwarnings=error")
    assert done.status == 0 and "test_marked.py::test_ranked[np2]" in done.output, done.output
    assert "2 ranks could not be asked" in done.output and "nothere" in done.output
    if launcher == "broken":
        assert run_here(tmp_path, "test_marked.py", "-k", "plain").verdicts == {"test_plain": "passed", "np2": "failed"}
    for words in ["test_marked.py"], ["test_skips.py"], ["test_marked.py", "-k", "plain or other"]:
        done = run_here(tmp_path, *words)
        assert done.status not in (0, pytest.ExitCode.NO_TESTS_COLLECTED) and "nothere" in done.output, done.output
    assert run_here(tmp_path, "-m", "not ranks").status == 0
    write(tmp_path, test_unmarked="def test_it(comm): pass")
    assert launcher == "missing" or "add 'not np2' to -k" in run_here(tmp_path, "-k", "plain").output
    assert run_here(tmp_path, "-k", "plain and not np2 and not np3").status == 0


HIDDEN_TEST = "if False:\n    @ranks(4)\n    def test_a(comm): pass\n"
SKIP = "pytest.skip('', allow_module_level=True)\n"
ASKED = {
    # A file's source, the arguments, and the numbers of ranks that are asked for its tests.
    "each number": ("@ranks(3, 1)\ndef test_a(): pass\ndef test_b(comm): pass", [], "1 2 3"),
    "the setting": ("@ranks(3)\ndef test_a(): pass", ["-o", "ranks=3 5"], "3 5"),
    "keyword": ("@ranks(2, 64)\ndef test_a(): pass", ["-k", "np2"], "2"),
    "unknown keyword": ("@ranks(2)\ndef test_a(): pass", ["-k", "other"], "2"),
    "mark": ("@pytest.mark.skip\n@ranks(64)\ndef test_a(): pass\ndef test_b(comm): pass", ["-m", "not skip"], "2"),
    "deselected": ("@ranks(64)\ndef test_a(): pass", ["--deselect", "test_it.py::test_a"], "2"),
    "name": ("@ranks(3)\ndef test_a(): pass\n@ranks(4)\ndef test_b(): pass", ["test_it.py::test_a"], "3"),
    "id": ("@ranks(3, 4)\ndef test_a(): pass", ["test_it.py::test_a[7-np4]"], "4"),
    "undefined": (HIDDEN_TEST, [], "2"),
    "undefined id": ("if False:\n    def test_a(comm): pass", ["test_it.py::test_a[np5]"], "5"),
    "undefined, not ranks": (HIDDEN_TEST, ["-m", "not ranks"], ""),
    "pytestmark": (f"pytestmark = ranks(4)\n{HIDDEN_TEST}", [], "2 4"),
    "pytestmark, not its number": (f"pytestmark = ranks(4)\n{HIDDEN_TEST}", ["-k", "not np4"], "2"),
    "pytestmark before a skip": (f"N = 3\npytestmark = [pytest.mark.skip, ranks(N + 1)]\n{SKIP}", [], "2 4"),
    "pytestmark before an error": ("pytestmark = ranks(4)\nimport absent", [], "2 4"),
    "imported pytestmark": ("from conftest import three as pytestmark", [], "2 3"),
    "imported marks": (f"from conftest import *\n{SKIP}", [], ""),
    "in a string": ("'@ranks(64)'  # @ranks(32)\ndef test_a(): pass", [], "2"),
    "another plugin's mark": ("@ranks('gold')\ndef test_a(): pass", ["-o", "markers=ranks"], ""),
    "fixtures": ("def test_a(comm): pass", ["--fixtures"], ""),
}


@pytest.mark.thorough
@pytest.mark.parametrize("case", ASKED)
def test_each_number_of_ranks_that_may_have_selected_tests_is_asked_once_for_all_files(tmp_path, monkeypatch, case):
    source, words, sizes = ASKED[case]
    source = "import pytest\n" + source.replace("ranks(", "pytest.mark.ranks(")
    conftest = "import pytest\nthree, many = pytest.mark.ranks(3), pytest.mark.ranks(64)"
    write(tmp_path, conftest=conftest, test_it=source, test_other="" if words else source)
    (tmp_path / "asked").touch()
    use_launcher(tmp_path, monkeypatch, 'echo "$2" >> asked')
    done = run_here(tmp_path, "--collect-only", *words)
    assert (tmp_path / "asked").read_text().split() == sizes.split(), done.output


MARKED = "import pytest\n@pytest.mark.ranks(3)\ndef test_it(): pass"
UNSEEN = {
    # The files, the arguments, and the numbers of ranks that are asked.
    "ignored": ({"conftest": "collect_ignore = ['sub']", "sub/test_a": MARKED}, [], "2"),
    "unmarked": ({"conftest": "collect_ignore = ['sub']", "sub/test_a": "def test_it(comm): pass"}, [], ""),
    "not ranks": ({"conftest": "collect_ignore = ['sub']", "sub/test_a": MARKED}, ["-m", "not ranks"], ""),
    "not named": ({"conftest": "collect_ignore = ['sub']", "sub/test_a": MARKED, "test_b": ""}, ["test_b.py"], ""),
    "by an option": ({"sub/test_a": MARKED}, ["--ignore=sub/"], ""),
    "by a pattern": ({"sub/test_a": MARKED}, ["--ignore-glob=*_a.py"], ""),
    "by a setting": ({"sub/test_a": MARKED}, ["-o", "norecursedirs=s*"], ""),
}


@pytest.mark.thorough
@pytest.mark.parametrize("has_loaded_mpi", [False, True])
@pytest.mark.parametrize("case", UNSEEN)
def test_a_project_that_has_loaded_mpi_is_asked_for_the_files_that_it_ignores(
    tmp_path, monkeypatch, case, has_loaded_mpi
):
    files, words, sizes = UNSEEN[case]
    (tmp_path / "sub").mkdir()
    write(tmp_path, **files)
    (tmp_path / "asked").touch()
    use_launcher(tmp_path, monkeypatch, 'echo "$2" >> asked')
    monkeypatch.setattr(discovery, "has_loaded_mpi", lambda: has_loaded_mpi)
    done = run_here(tmp_path, "--collect-only", *words)
    assert (tmp_path / "asked").read_text().split() == sizes.split() * has_loaded_mpi, done.output
