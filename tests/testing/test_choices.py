"""However tests are chosen, those run that plain pytest runs, with one job to list them and one to run them.

The oracle is pytest without the plugin, on the same files, in which `size` is 2 as it is on the ranks.
"""

import json
import random
import re
import shlex
from importlib.util import find_spec

import pytest
from testing import table
from testing.projects import UNASKED, run, run_here, use_launcher, write

from hpcdl.testing.launch import environment, mpiexec

HEAD = """
import os, unittest, pytest
class World:
    size = 2 if {"ORACLE", "PMI_RANK", "PMIX_RANK"} & os.environ.keys() else 1
size = World.size
"""
ORDINARY = "def test_ordinary(): pass\n"
PAIR = "def test_right({0}): assert size == 2\ndef test_wrong({0}): assert size == 1\n".format
CLASS = "@pytest.mark.ranks(2)\nclass TestIt({}):\n    " + PAIR("self").replace("\ndef", "\n    def")
KINDS = {
    "function": (PAIR("").replace("def ", "@pytest.mark.ranks(2)\ndef "), "test_it.py::"),
    "method": (CLASS.format(""), "test_it.py::TestIt::"),
    "unittest": (CLASS.format("unittest.TestCase"), "test_it.py::TestIt::"),
}
CHOICES = {
    # The arguments, in which @ is the beginning of the tests' node ids, and the number of jobs.
    "suite": ("", 2),
    "file": ("test_it.py", 2),
    "other_file": ("test_other.py", 0),
    "class": ("test_it.py::TestIt", 2),
    "name": ("@test_wrong", 2),
    "id": ("@test_wrong[np2]", 2),
    "ordinary_id": ("test_it.py::test_ordinary", 0),
    "k": ("-k wrong", 2),
    "k_ordinary": ("-k ordinary", 1),
    "m": ("-m ranks", 2),
    "m_ordinary": ("-m 'not ranks'", 0),
    "lf": ("--lf @test_wrong[np2]", 2),
    "lf_ordinary": ("--lf test_it.py::test_ordinary", 1),
    "list": ("--collect-only", 1),
    "list_name": ("--collect-only @test_wrong", 1),
    "xdist": ("-n 1", 3),  # each test has its own job
    "xdist_ordinary": ("-n 1 -m 'not ranks'", 0),
}
SIZED = """
@pytest.mark.ranks(2)
@pytest.mark.parametrize("root", [pytest.param(n, marks=[pytest.mark.far] * n) for n in range(size)])
def test_root(root): assert root == 0
@pytest.mark.ranks(2)
class TestIt:
    @pytest.mark.parametrize("peer", range(1, size))
    def test_peer(self, peer): pass
if size > 1:
    @pytest.mark.ranks(2)
    def test_further(): pass
"""
SIZED_CHOICES = {
    "suite": ("", 2),
    "list": ("--collect-only", 1),
    "name": ("test_it.py::test_root", 2),
    "id": ("test_it.py::test_root[1-np2]", 2),
    "wrong_id": ("test_it.py::test_root[2-np2]", 1),
    "wrong_name": ("test_it.py::test_mistyped", 1),
    "method_id": ("test_it.py::TestIt::test_peer[1-np2]", 2),
    "module": ("--pyargs test_it::test_root", 2),
    "module_class": ("--pyargs test_it::TestIt", 2),
    "module_id": ("--pyargs test_it::test_root[1-np2]", 2),
    "conditional_name": ("test_it.py::test_further", 2),
    "k": ("-k test_root", 2),
    "k_id": ("-k 'test_root and not 0'", 2),
    "k_conditional": ("-k 'ordinary or further'", 2),
    "k_other_file": ("-k 'further or elsewhere'", 2),
    "k_nothing": ("-k mistyped", 1),
    "m": ("-m far", 2),
    "m_ordinary": ("-m 'not ranks'", 0),
    "deselect": ("-k test_root --deselect test_it.py::test_root[0", 2),
    "lf": ("--lf test_it.py::test_root[0-np2]", 2),
    "lf_id": ("--lf test_it.py::test_root[1-np2]", 2),
    "lf_file": ("--lf test_it.py", 2),  # after an error in its collection
    "xdist": ("-n 1 -k 'test_root or peer'", 4),
}
SKIPS_ALONE = """
if size < 2:
    pytest.skip("needs two", allow_module_level=True)
@pytest.mark.ranks(2)
class TestIt:
    def test_right(self): pass
    def test_wrong(self): assert 0
"""
SKIPS_CHOICES = {
    "suite": ("", 2),
    "id": ("test_it.py::TestIt::test_wrong[np2]", 2),
    "k": ("-k wrong", 2),
    "list": ("--collect-only", 1),
}
HOOKS = """
import pytest
def check(item):
    assert isinstance(item, pytest.Function) and item.function.__name__ == item.originalname
    assert item.module.__file__ == str(item.path) and (item.cls is None) == ("TestIt" not in item.nodeid)
def pytest_itemcollected(item): check(item)
@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_protocol(item):
    check(item)
    yield
def pytest_collection_modifyitems(items):
    for item in items:
        check(item)
"""
EDITOR = """
def pytest_sessionfinish(exitstatus):
    with open("statuses", "a") as file: file.write(f"{int(exitstatus)} ")
"""


def outcome(folder, files, arguments, monkeypatch, *, is_oracle=False):
    """Return the status, the verdicts and the listed tests of a run, without the ranks' part of the ids."""
    conftest = HOOKS + HEAD + files.get("ignoring", "")
    write(folder, conftest=conftest, editor=EDITOR, **{name: HEAD + text for name, text in files.items()})
    (folder / "pytest.ini").write_text("[pytest]\nmarkers = far\n" + "    ranks\n" * is_oracle)
    words = shlex.split(without_size(arguments) if is_oracle else arguments)
    if "--lf" in words:  # what follows is the last run's failure
        (folder / ".pytest_cache/v/cache").mkdir(parents=True)
        (folder / ".pytest_cache/v/cache/lastfailed").write_text(json.dumps({words.pop(): True}))
    with monkeypatch.context() as patch:
        if is_oracle:
            patch.setenv("ORACLE", "1")
            done = run_here(folder, "-q", *words[2 * ("-n" in words) :], load=())
        elif "-n" in words:
            done = run(folder, "-q", "-p", "xdist", "-p", "hpcdl", *words, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
        else:
            done = run_here(
                folder, "-q", *words, load=["hpcdl_plugins.pytest_plugin", *["editor"] * ("--collect-only" in words)]
            )
    verdicts = {without_size(name): verdict for name, verdict in done.verdicts.items()}
    listed = sorted(re.findall(r"(?m)^test_\w+\.py::\S+$", without_size(done.output)))
    return (done.status, verdicts, listed), done.output


def without_size(text):
    return text.replace("[np2]", "").replace("-np2]", "]")


def compare(folder, monkeypatch, files, arguments, jobs):
    if "-n" in arguments.split() and not find_spec("xdist"):
        pytest.skip("pytest-xdist is not installed; tests/tools/ci/suite.sh oldest has it")
    launches = folder / "launches"
    launches.touch()
    for name, value in environment().items():  # Open MPI's, which a launcher with another name does not get
        monkeypatch.setenv(name, value)
    use_launcher(folder, monkeypatch, f'echo "$2" >> "{launches}"\nexec {shlex.join(mpiexec())} "$@"')
    result, output = outcome(folder / "ours", files, arguments, monkeypatch)
    expected, _ = outcome(folder / "plain", files, arguments, monkeypatch, is_oracle=True)
    assert (result, len(launches.read_text().split())) == (expected, jobs), output
    if "--collect-only" in arguments:
        assert (folder / "ours/statuses").read_text() == "0 "


def cell(*values, jobs, is_in_ci):
    """Cells without jobs are cheap."""
    tier = pytest.mark.thorough if is_in_ci or not jobs else pytest.mark.exhaustive
    return pytest.param(*values, marks=tier, id="-".join(values))


@pytest.mark.parametrize(
    ("kind", "choice"),
    [
        cell(kind, choice, jobs=jobs, is_in_ci=(kind, choice) == ("unittest", "name"))
        for kind in KINDS
        for choice, (_, jobs) in CHOICES.items()
        if (kind, choice) != ("function", "class")
    ],
)
def test_tests_that_exist_in_every_process(tmp_path, monkeypatch, kind, choice):
    tests, prefix = KINDS[kind]
    arguments, jobs = CHOICES[choice]
    files = {"test_it": tests + ORDINARY, "test_other": "def test_alone(): pass"}
    compare(tmp_path, monkeypatch, files, arguments.replace("@", prefix), jobs)


@pytest.mark.parametrize(
    "choice",
    [
        cell(choice, jobs=jobs, is_in_ci=choice in ("k_other_file", "module_id", "lf_file", "conditional_name"))
        for choice, (_, jobs) in SIZED_CHOICES.items()
    ],
)
def test_cases_that_only_the_ranks_have(tmp_path, monkeypatch, choice):
    files = {"test_it": SIZED + ORDINARY, "test_other": "@pytest.mark.ranks(2)\ndef test_elsewhere(): pass"}
    compare(tmp_path, monkeypatch, files, *SIZED_CHOICES[choice])


@pytest.mark.parametrize(
    "choice", [cell(choice, jobs=jobs, is_in_ci=choice == "list") for choice, (_, jobs) in SKIPS_CHOICES.items()]
)
def test_a_file_that_skips_itself_on_one_process(tmp_path, monkeypatch, choice):
    compare(tmp_path, monkeypatch, {"test_it": SKIPS_ALONE, "test_other": ORDINARY}, *SKIPS_CHOICES[choice])


MARK = "pytestmark = pytest.mark.ranks(2)\n"
IGNORING = "collect_ignore = ['test_it.py'] * (size == 1)"
HIDDEN = {
    "imported": {"test_it": f"{MARK}if size > 1:\n    from rank_cases import *", "rank_cases": CLASS.format("")},
    "imported beside an ordinary test": {
        "test_it": f"{ORDINARY}if size > 1:\n    from rank_cases import TestIt\n    pytest.mark.ranks(2)(TestIt)",
        "rank_cases": CLASS.format(""),
    },
    "ignored": {"test_it": CLASS.format(""), "ignoring": IGNORING},
}
HIDDEN_IN_CI = [("ignored", "list"), ("imported", "id"), ("imported beside an ordinary test", "k")]
HIDDEN_CHOICES = {
    "suite": ("", 2),
    "list": ("--collect-only", 1),
    "k": ("-x -k wrong", 2),
    "id": ("test_it.py::TestIt::test_wrong[np2]", 2),
    "wrong_id": ("test_it.py::TestIt::test_mistyped[np2]", 1),
    "other_file": ("test_other.py", 2),
}


@pytest.mark.parametrize(
    ("kind", "choice"),
    [
        cell(kind, choice, jobs=jobs, is_in_ci=(kind, choice) in HIDDEN_IN_CI)
        for kind in HIDDEN
        for choice, (_, jobs) in HIDDEN_CHOICES.items()
    ],
)
def test_a_file_in_which_one_process_sees_no_test_on_ranks(tmp_path, monkeypatch, kind, choice):
    files = HIDDEN[kind] | {"test_other": "@pytest.mark.ranks(2)\ndef test_elsewhere(): pass"}
    compare(tmp_path, monkeypatch, files, *HIDDEN_CHOICES[choice])


@pytest.mark.exhaustive
def test_the_job_of_each_number_of_ranks_looks_for_hidden_files(tmp_path):
    conftest = "from mpi4py import MPI\ncollect_ignore = ['test_it.py'] * (MPI.COMM_WORLD.size < 3)"
    write(tmp_path, conftest=conftest, test_it=FAILS_ON_3, test_other="def test_other(comm): pass")
    assert "test_it.py::test_it[np3]" in run(tmp_path, "--collect-only", "-q", "-o", "ranks=1 2 3").output


@pytest.mark.exhaustive
def test_an_error_in_a_file_that_only_the_ranks_import_fails_the_run(tmp_path):
    write(tmp_path, conftest=HEAD + IGNORING, test_it=f"import absent\n{MARK}", test_other="def test_it(comm): pass")
    done = run_here(tmp_path)
    assert done.status == pytest.ExitCode.INTERRUPTED and "No module named 'absent'" in done.output, done.output


@pytest.mark.thorough
def test_the_ranks_pass_over_the_files_of_others_that_they_cannot_import_and_those_that_are_ignored(tmp_path):
    files = {
        "test_empty": "",
        "test_it": "@pytest.mark.ranks(2)\ndef test_it(): pass",
        "test_alone": f"assert size == 1\n{ORDINARY}",
        "test_exits": f"if size > 1: raise SystemExit\n{ORDINARY}",
        "test_ends": f"if size > 1: pytest.exit('alone')\n{ORDINARY}",
        "test_seven": "assert size == 1\n@pytest.mark.ranks(7)\ndef test_seven(): pass",
        "test_ignored": "os._exit(1)",
    }
    write(tmp_path, **{name: HEAD + text for name, text in files.items()})
    write(tmp_path / "serial", conftest=f"{HEAD}assert size == 1", test_later="# no tests yet")
    done = run_here(tmp_path, "--collect-only", "-qx", "-k", "not np7", "--ignore=test_ignored.py")
    assert done.status == 0 and "4/5 tests collected" in done.output and "warning" not in done.output, done.output


WORLD = "from mpi4py import MPI\nsize = MPI.COMM_WORLD.size\n"
FAILS_ON_3 = "import pytest\n@pytest.mark.ranks(3)\ndef test_it(comm): assert comm.rank < 2"
UNSEEN = {
    "imported": {"test_a": f"{WORLD}import pytest\n{MARK}if size > 1:\n    from cases import *", "cases": FAILS_ON_3},
    "file": {"conftest": f"{WORLD}collect_ignore = ['test_a.py'] * (size == 1)", "test_a": FAILS_ON_3},
    "folder": {"conftest": f"{WORLD}collect_ignore = ['mpi'] * (size == 1)", "mpi/test_a": FAILS_ON_3},
}


@pytest.mark.thorough
@pytest.mark.exhaustive(but="imported")
@pytest.mark.parametrize("way", UNSEEN)
def test_tests_on_ranks_run_although_one_process_collects_none(tmp_path, way):
    (tmp_path / "mpi").mkdir()
    write(tmp_path, **UNSEEN[way])
    done = run(tmp_path)
    assert (done.status, done.verdicts.get("test_it[np3]")) == (1, "failed"), done.output


@pytest.mark.exhaustive
def test_an_error_in_a_module_of_tests_that_only_the_ranks_import_fails_the_run(tmp_path):
    write(tmp_path, **UNSEEN["imported"] | {"cases": f"import absent\n{FAILS_ON_3}"})
    done = run(tmp_path)
    assert done.status == pytest.ExitCode.INTERRUPTED and "No module named 'absent'" in done.output, done.output


ON_3 = "@pytest.mark.ranks(3)\ndef test_other(): pass\n"
"""It puts a file among those that ranks import, and `-k` leaves it out of the job that runs the tests."""
SCALED = """
import library
@pytest.mark.ranks(2)
@pytest.mark.parametrize("name", sorted(library.SCALES))
def test_scale(name): assert library.SCALES[name] == 1
"""
REGISTRIES = {
    # What test_a does to the library.
    "adds": "SCALES['tree'] = 5",
    "replaces": "SCALES = {'tree': 5}",
}


@pytest.mark.thorough
@pytest.mark.exhaustive(but="replaces")
@pytest.mark.parametrize("way", REGISTRIES)
def test_a_case_that_exists_because_another_file_was_imported_runs(tmp_path, monkeypatch, way):
    files = {"library": "SCALES = {'ring': 1}", "test_a": f"import library\nlibrary.{REGISTRIES[way]}\n{ON_3}"}
    compare(tmp_path, monkeypatch, files | {"test_b": SCALED}, "-k 'not test_other'", jobs=3)


HALF_CHANGED = {
    # The arguments of parametrize, of which test_a changes only the value or only the id.
    "value": '[*library.SCALES.values()], ids=["first"]',
    "id": "[1], ids=[*library.SCALES]",
}


@pytest.mark.thorough
@pytest.mark.parametrize("part", HALF_CHANGED)
def test_a_case_runs_with_the_value_and_the_id_that_another_file_has_given_it(tmp_path, monkeypatch, part):
    marks = f'@pytest.mark.ranks(2)\n@pytest.mark.parametrize("scale", {HALF_CHANGED[part]})'
    test = 'def test_scale(scale, request): assert scale == 1 and "tree" not in request.node.name'
    files = {"library": "SCALES = {'ring': 1}", "test_a": f"import library\nlibrary.SCALES = {{'tree': 5}}\n{ON_3}"}
    compare(
        tmp_path, monkeypatch, files | {"test_b": f"import library\n{marks}\n{test}"}, "-k 'not test_other'", jobs=3
    )


@pytest.mark.thorough
def test_all_ranks_import_the_other_files_if_one_of_them_needs_those(tmp_path):
    needs = f"{WORLD}import sys\nassert MPI.COMM_WORLD.rank == 0 or 'test_a' in sys.modules\ndef test_it(comm): pass"
    write(tmp_path, test_a=f"import pytest\n{ON_3}", test_b=needs)
    done = run(tmp_path, "-k", "not test_other")
    assert done.verdicts == {"test_it[np2]": "passed"}, done.output


ONLY_ON_RANKS = f"{HEAD}if size > 1:\n    import absent"
BROKEN = {
    "conftest": {"sub/conftest": ONLY_ON_RANKS, "sub/test_a": f"import pytest\n{MARK}"},
    "file without tests": {"test_a": f"{ONLY_ON_RANKS}\n{MARK}", "test_b": "def test_it(comm): pass"},
}


@pytest.mark.thorough
@pytest.mark.parametrize("place", BROKEN)
def test_an_error_of_the_ranks_fails_the_listing_where_it_may_hide_their_tests(tmp_path, place):
    (tmp_path / "sub").mkdir()
    write(tmp_path, **BROKEN[place])
    done = run_here(tmp_path, "--collect-only")
    assert done.status == pytest.ExitCode.INTERRUPTED and "No module named 'absent'" in done.output, done.output


@pytest.mark.thorough
def test_a_file_that_two_arguments_include_is_listed_once(tmp_path):
    """This is for `suite.sh oldest`: from version 9 on, pytest sees to it itself."""
    write(tmp_path, test_it="def test_it(comm): pass")
    done = run_here(tmp_path, "--collect-only", "-q", ".", "test_it.py")
    assert done.output.count("test_it.py::test_it[np2]") == 1, done.output


RESIZED = """
pytestmark = pytest.mark.ranks(2)
@pytest.mark.parametrize("length", [4 * size + 1, 4 * size + 2])
def test_other_ids(length): assert length < 9
@pytest.mark.parametrize("peer", range(1, size))
def test_empty(peer): assert 0
@pytest.mark.parametrize("length", [n for n in (2, 3, 4) if n % size == 0])
def test_fewer(length): assert length == 2
@pytest.mark.parametrize("root", range(size))
@pytest.mark.parametrize("kind", ["a", pytest.param("b", marks=pytest.mark.far)])
def test_product(kind, root): assert root == 0
@pytest.fixture(params=range(size))
def owner(request): return request.param
class TestIt:
    def test_fixture(self, owner): assert owner == 0
"""
FURTHER = "if size > 1:\n    @pytest.mark.ranks(2)\n    def test_further(): assert 0\n"
SUITES = {
    **{kind: {"test_it": HEAD + tests + ORDINARY} for kind, (tests, _) in KINDS.items()},
    "sized": {"test_it": HEAD + SIZED + ORDINARY},
    "resized": {"test_it": HEAD + RESIZED, "test_other": HEAD + ORDINARY + FURTHER},
    "skips": {"test_it": HEAD + SKIPS_ALONE},
    "options": {"test_it": table.source(body=table.SUITE)},
    "pairs": {f"test_{name}": text for name, text in table.all_pairs().items()},
}


def listed_ids(folder, files, *words):
    write(folder, **files)
    (folder / "pytest.ini").write_text("[pytest]\nmarkers = far")
    return re.findall(r"(?m)^test_\w+\.py::\S+$", run_here(folder, "--collect-only", "-q", *words).output)


def failures(folder, *words, **options):
    """Return the ids of a run's failures, without the ranks' part, and its output."""
    done = run_here(folder, "-q", "-rfE", *words, **options)
    failed = {*re.findall(r"(?m)^(?:FAILED|ERROR) (\S+)", without_size(done.output))}
    assert done.status == bool(failed), done.output
    return failed, done.output


@pytest.mark.thorough
@pytest.mark.exhaustive(but="resized-2")
@pytest.mark.parametrize("shards", [1, 2, 3])
@pytest.mark.parametrize("suite", SUITES)
def test_the_listed_ids_report_every_failure_together_or_in_shards(tmp_path, monkeypatch, suite, shards):
    ids = listed_ids(tmp_path, SUITES[suite])
    with monkeypatch.context() as patch:
        patch.setenv("ORACLE", "1")
        expected, _ = failures(tmp_path, "-o", "markers=far\nranks", load=())
    random.Random(shards).shuffle(ids)
    # With --ff, a run also looks for the failures of the one before it.
    runs = [failures(tmp_path, "--ff", *shard) for first in range(shards) if (shard := ids[first::shards])]
    assert expected and {name for failed, _ in runs for name in failed} == expected, [output for _, output in runs]


SHARDING = """
def pytest_addoption(parser): parser.addoption("--shard", type=int)
def pytest_collection_modifyitems(config, items):  # by position, as pytest-split
    if config.option.shard is not None:
        items[:] = items[config.option.shard :: 3]
"""


@pytest.mark.exhaustive
def test_shards_by_position_report_every_failure(tmp_path, monkeypatch):
    listed_ids(tmp_path, SUITES["resized"] | {"conftest": SHARDING})
    with monkeypatch.context() as patch:
        patch.setenv("ORACLE", "1")
        expected, _ = failures(tmp_path, "-o", "markers=far\nranks", load=())
    runs = [failures(tmp_path, f"--shard={shard}") for shard in range(3)]
    assert sorted(name for failed, _ in runs for name in failed) == sorted(expected)


OBSERVER = """
def pytest_collection_modifyitems(items):
    for item in items:
        print("seen", item.name, item.callspec.params.get("root"), "comm" in item.fixturenames, item.location[1] > 1)
"""
ROOTS = """
@pytest.mark.parametrize("root", range(size))
def test_root(comm, root): pass
@pytest.mark.parametrize("root", [(0, 0), pytest.param((size, 1), marks=[pytest.mark.skip] * (size == 1))])
def test_grid(comm, root): pass
if size > 1:
    @pytest.mark.parametrize("root", [[7]])
    def test_further(comm, root): pass
"""


@pytest.mark.thorough
def test_hooks_see_the_ranks_cases_with_their_values_and_the_terminal_counts_them(tmp_path):
    write(tmp_path, conftest=OBSERVER, test_it=HEAD + ROOTS)
    done = run_here(tmp_path, "--collect-only", "-m", "not skip")
    seen = ["test_root[0-np2] 0", "test_root[1-np2] 1", "test_grid[root0-np2] (0, 0)", "test_grid[root1-np2] (2, 1)"]
    seen.append("test_further[root0-np2] [7]")
    assert re.findall(r"seen (.*) True True", done.output) == seen and "collected 5 items" in done.output, done.output


@pytest.mark.thorough
def test_without_a_listing_a_job_that_finds_further_cases_fails(tmp_path):
    write(tmp_path, test_it=HEAD + ROOTS.partition("\nif size")[0], test_other=HEAD + KINDS["function"][0] + FURTHER)
    done = run_here(tmp_path, *UNASKED)
    assert done.status == pytest.ExitCode.INTERRUPTED and "Remove the setting ranks_collect" in done.output, done.output
    assert "test_root than were listed: 2, not 1" in done.output and "test_further than were listed" in done.output


LINTER = """
import pytest
class Lint(pytest.Item):
    def runtest(self): assert 0
def pytest_collection_modifyitems(session, items): items.append(Lint.from_parent(session, name="lint"))
"""


@pytest.mark.thorough
def test_under_the_users_launcher_the_tests_that_a_hook_adds_run(tmp_path):
    write(tmp_path, conftest=LINTER, test_it="def test_it(comm): pass")
    done = run(tmp_path, "-p", "hpcdl", ranks=2, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    assert (done.status, done.verdicts) == (1, {"test_it[np2]": "passed", "lint": "failed"}), done.output
