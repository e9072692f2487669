"""Ordinary tests have the outcome that they have without the plugin, whatever becomes of the ranks."""

import pytest
from testing.projects import run, write

pytestmark = pytest.mark.thorough
DATABASE = """
import os, sqlite3
name = f"{__name__}.db"
if os.path.exists(name):
    os.remove(name)
database = sqlite3.connect(name)
database.execute("create table t (x)")
"""
INSERT = "def test_{}(): database.execute('insert into t values (1)')\n"
SERIAL = "from mpi4py import MPI\npiece = MPI.COMM_WORLD.scatter([[1, 2]])\ndef test_serial(): assert sum(piece) == 3\n"
MARKED = "import pytest\n@pytest.mark.ranks(2)\ndef test_{}(): pass\n"


@pytest.mark.parametrize("folder", ["unit", "tests"])
def test_ranks_import_no_file_of_ordinary_tests_and_no_conftest_of_those_alone(tmp_path, folder):
    """The ranks look for the ignored file in its folder, which also has ordinary ones."""
    conftest = "from mpi4py import MPI\ncollect_ignore = ['test_hidden.py'] * (MPI.COMM_WORLD.size == 1)"
    write(tmp_path / "mpi", conftest=conftest, test_it=MARKED.format("it"), test_hidden=MARKED.format("hidden"))
    write(tmp_path / "mpi", test_database=DATABASE + INSERT.format("insert"), test_serial=SERIAL)
    write(tmp_path, test_empty="open('log', 'x')")
    fixture = "import pytest\n@pytest.fixture\ndef insert(): database.execute('insert into t values (1)')"
    write(tmp_path / folder, conftest=DATABASE + fixture, test_unit="def test_unit(insert): pass")
    done = run(tmp_path)
    names = ["test_insert", "test_serial", "test_unit", "test_it[np2]", "test_hidden[np2]"]
    assert (done.status, done.verdicts) == (0, dict.fromkeys(names, "passed")), done.output


ON_RANK_1 = "import os, sys, pytest\nfrom mpi4py import MPI\nif MPI.COMM_WORLD.rank == 1: {}\n"
FAILURES = {
    "error": ON_RANK_1.format("raise OSError"),
    "crash": ON_RANK_1.format("os._exit(3)"),
    "exit": ON_RANK_1.format("sys.exit(3)"),
    "pytest_exit": ON_RANK_1.format("pytest.exit('enough', 3)"),
    "hang": "from hpcdl.testing import watch\nwatch.GRACE_S = 0.3\n" + SERIAL,
}


@pytest.mark.exhaustive(but=["error", "hang"])
@pytest.mark.parametrize("failure", FAILURES)
def test_a_listing_job_that_fails_names_the_file_and_the_ordinary_tests_run(tmp_path, failure):
    write(tmp_path, test_broken=FAILURES[failure] + MARKED.format("it"), test_plain="def test_plain(): pass")
    done = run(tmp_path, "-x", "--tb=short")
    assert done.status != 0 and done.verdicts["test_plain"] == "passed", done.output
    assert "collecting test_broken.py" in done.output and "KeyError" not in done.output, done.output
    assert failure != "hang" or "ValueError: expecting 2 items" in done.output, done.output


def test_an_error_of_the_ranks_fails_the_run_also_if_only_ordinary_tests_are_left(tmp_path):
    hidden = "if False: pytest.mark.ranks(2)"
    write(tmp_path, test_broken=FAILURES["error"] + hidden, test_plain="def test_plain(): pass")
    done = run(tmp_path)
    assert done.status == pytest.ExitCode.INTERRUPTED, done.output
    assert done.verdicts == {"test_plain": "passed", "test_broken": "failed"}
