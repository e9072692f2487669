"""A project's clean-up at the end of a listing job removes the job's own files, and none that the tests still need."""

import pytest
from testing.projects import run, write

CONFTEST = """
import atexit, os, pathlib, shutil, sqlite3, tempfile, weakref
from mpi4py import MPI
comm = MPI.COMM_WORLD
def on_rank(rank, function):
    result = function() if comm.rank == rank % comm.size else None
    return comm.bcast(result, rank % comm.size)
def remove_tree(name): shutil.rmtree(name, ignore_errors=True)
def renew(name): remove_tree(name), os.makedirs(f"{name}/inner"), open(f"{name}/inner/data", "w").close()

# What the starter has as well.
os.makedirs("kept/exit", exist_ok=True)
atexit.register(shutil.rmtree, "kept/exit", ignore_errors=True)
if not os.path.exists("kept/unless"): os.mkdir("kept/unless"), open("kept/unless/data", "w").close()
on_rank(0, lambda: renew("kept/renewed"))
on_rank(0, lambda: pathlib.Path("kept/written").write_text("data"))
os.makedirs("kept/logs", exist_ok=True)

# What only the ranks have.
os.makedirs("own", exist_ok=True)
if comm.size > 1:
    open(f"kept/logs/{comm.rank}", "w").close()
    folder = on_rank(0, lambda: tempfile.mkdtemp(dir="own"))
    os.makedirs(f"{folder}/inner", exist_ok=True)
    on_rank(0, lambda: os.mkdir("own/lock"))
    os.makedirs("own/lock", exist_ok=True)
    on_rank(0, lambda: sqlite3.connect("own/database").close())
    on_rank(0, lambda: os.symlink("../kept/unless", "own/link"))

def clean_up():
    for name in "unless", "renewed", "logs": remove_tree(f"kept/{name}")
    pathlib.Path("kept/written").unlink(missing_ok=True)
    if comm.size > 1:
        shutil.rmtree(folder), os.rmdir("own/lock"), os.remove("own/database"), os.unlink(b"own/link")
def pytest_sessionfinish(): on_rank(1, clean_up)
"""
TESTS = """
import glob
def test_ordinary():
    names = "exit logs renewed renewed/inner renewed/inner/data unless unless/data written"
    assert sorted(glob.glob("**", root_dir="kept", recursive=True)) == names.split()
    assert not glob.glob("own/*")
def test_it(comm): pass
"""


@pytest.mark.thorough
def test_the_ordinary_tests_find_their_files_and_none_of_the_listing_jobs(tmp_path):
    write(tmp_path, conftest=CONFTEST, test_it=TESTS)
    done = run(tmp_path)
    assert (done.status, done.verdicts) == (0, {"test_ordinary": "passed", "test_it[np2]": "passed"}), done.output
    assert [*tmp_path.glob("kept/*"), *tmp_path.glob("own/*")] == []


PLUGIN = """
import atexit, os, shutil
os.makedirs("scratch", exist_ok=True)
atexit.register(shutil.rmtree, "scratch", ignore_errors=True)
"""


@pytest.mark.exhaustive
def test_a_plugin_that_is_loaded_before_ours_removes_no_folder_either(tmp_path):
    tests = "def test_ordinary(): open('scratch/result', 'w').close()\ndef test_it(comm): pass"
    write(tmp_path, plugin=PLUGIN, test_it=tests)
    done = run(tmp_path, "-p", "plugin", PYTHONPATH=str(tmp_path))
    assert (done.status, done.verdicts) == (0, {"test_ordinary": "passed", "test_it[np2]": "passed"}), done.output
