"""A listing job leaves the ordinary tests what they need, and removes its own temporary files."""

import pytest
from testing.projects import run, write

pytestmark = pytest.mark.thorough
CONFTEST = """
import atexit, os, pytest, shutil, subprocess, tempfile
from mpi4py import MPI
assert all(type(each) is type(len) for each in (os.remove, os.unlink, os.rmdir, os.mkdir))

for name in "exit", "finish", "unconfigure", "by_program":
    os.makedirs(f"kept/{name}", exist_ok=True)
def remove(name): shutil.rmtree(f"kept/{name}", ignore_errors=True)
atexit.register(remove, "exit")
@pytest.hookimpl(tryfirst=True)
def pytest_sessionfinish():
    remove("finish")
    subprocess.call(["rm", "-rf", "kept/by_program"])
def pytest_unconfigure(): remove("unconfigure")

os.makedirs("own", exist_ok=True)
if MPI.COMM_WORLD.size > 1:
    atexit.register(shutil.rmtree, tempfile.mkdtemp(dir="own"))
    atexit.register(os.remove, tempfile.mkstemp(dir="own")[1])
    atexit.register(open, "cleaned up", "w")
"""
TESTS = """
import os
def test_ordinary():
    assert sorted(os.listdir("kept")) == ["by_program", "exit", "finish", "unconfigure"] and not os.listdir("own")
def test_it(comm): pass
"""


def test_the_ordinary_tests_find_their_files_and_none_of_the_listing_jobs(tmp_path):
    write(tmp_path, conftest=CONFTEST, test_it=TESTS)
    done = run(tmp_path)
    assert (done.status, done.verdicts) == (0, {"test_ordinary": "passed", "test_it[np2]": "passed"}), done.output
    assert [*tmp_path.glob("kept/*"), *tmp_path.glob("own/*")] == []


def test_a_listing_job_cleans_up_if_no_ordinary_test_is_to_run(tmp_path):
    write(tmp_path, conftest=CONFTEST, test_it=TESTS)
    done = run(tmp_path, "--collect-only")
    assert done.status == 0 and (tmp_path / "cleaned up").exists(), done.output


PLUGIN = """
import atexit, os, shutil
os.makedirs("scratch", exist_ok=True)
atexit.register(shutil.rmtree, "scratch", ignore_errors=True)
"""
WRITES = "def test_ordinary(): open('scratch/result', 'w').close()\ndef test_it(comm): pass"


@pytest.mark.exhaustive
def test_a_plugin_that_is_loaded_before_ours_removes_no_folder_either(tmp_path):
    write(tmp_path, plugin=PLUGIN, test_it=WRITES)
    done = run(tmp_path, "-p", "plugin", PYTHONPATH=str(tmp_path))
    assert (done.status, done.verdicts) == (0, {"test_ordinary": "passed", "test_it[np2]": "passed"}), done.output


FAILS_ON_RANKS = "from mpi4py import MPI\n{}assert MPI.COMM_WORLD.size == 1, 'the ' + 'reason'\n"
FAILURES = {
    "import": PLUGIN + FAILS_ON_RANKS.format(""),
    "configure": f"{PLUGIN}def pytest_unconfigure(): shutil.rmtree('scratch', ignore_errors=True)\n"
    + FAILS_ON_RANKS.format("def pytest_configure(): "),
    "usage": f"{PLUGIN}import pytest\nfrom mpi4py import MPI\ndef pytest_sessionstart():\n"
    "    if MPI.COMM_WORLD.size > 1: raise pytest.UsageError('the ' + 'reason')",
}


@pytest.mark.parametrize("stage", FAILURES)
def test_a_job_that_fails_to_start_removes_no_folder_either(tmp_path, stage):
    write(tmp_path, conftest=FAILURES[stage], test_it=WRITES)
    done = run(tmp_path)
    assert done.verdicts == {"test_ordinary": "passed", "test_it[np2]": "failed"}, done.output
    assert "the reason" in done.texts["test_it[np2]"]
