"""A project's clean-up at the end of a listing job removes the job's own files, and none that the tests still need."""

import subprocess

import pytest
from testing.projects import run, write

CONFTEST = """
import atexit, os, pathlib, pytest, shutil, subprocess, tempfile
from mpi4py import MPI
comm = MPI.COMM_WORLD
def on_rank(rank, function):
    result = function() if comm.rank == rank % comm.size else None
    return comm.bcast(result, rank % comm.size)
def remove_tree(name): shutil.rmtree(name, ignore_errors=True)
def renew(name): remove_tree(name), os.makedirs(f"{name}/inner"), open(f"{name}/inner/data", "w").close()

assert (os.remove.__name__, repr(os.remove)) == ("remove", "<built-in function remove>")  # they tell cases apart
assert {os.unlink, os.rmdir, os.mkdir} <= os.supports_dir_fd

# What the starter has as well.
os.makedirs("kept/exit", exist_ok=True)
atexit.register(shutil.rmtree, "kept/exit", ignore_errors=True)
if not os.path.exists("kept/unless"): os.mkdir("kept/unless"), open("kept/unless/data", "w").close()
on_rank(0, lambda: renew("kept/renewed"))
on_rank(0, lambda: pathlib.Path("kept/written").write_text("data"))
on_rank(0, lambda: pathlib.Path("kept/touched").touch())
on_rank(0, lambda: os.replace(tempfile.mkstemp(dir=".")[1], "kept/replaced"))
on_rank(0, lambda: subprocess.call("echo data > kept/by_program", shell=True))
if not os.path.exists("kept/logs"): os.mkdir("kept/logs")

# What only the ranks have.
os.makedirs("own", exist_ok=True)
if comm.size > 1:
    open(f"kept/logs/{comm.rank}", "w").close()
    folder = on_rank(0, lambda: tempfile.mkdtemp(dir="own"))
    os.makedirs(f"{folder}/inner", exist_ok=True)
    on_rank(0, lambda: os.link("for_the_ranks", f"{folder}/hard_link"))
    on_rank(0, lambda: os.mkdir("own/lock"))
    os.makedirs("own/lock", exist_ok=True)
    on_rank(0, lambda: subprocess.call(["mkdir", "-p", "own/by_program/inner"]))
    on_rank(0, lambda: os.symlink("../kept/unless", "own/link"))

def clean_up():
    for name in "unless", "renewed", "logs": remove_tree(f"kept/{name}")
    for name in "written", "touched", "replaced", "by_program": pathlib.Path("kept", name).unlink(missing_ok=True)
    os.mkdir("kept/logs"), os.rmdir("kept/logs")
    if comm.size > 1:
        shutil.rmtree(folder), os.rmdir("own/lock"), shutil.rmtree("own/by_program"), os.unlink(b"own/link")
        os.remove("for_the_ranks")
@pytest.hookimpl(tryfirst=True)
def pytest_sessionfinish(): on_rank(1, clean_up)
"""
TESTS = """
import glob, os
def test_ordinary():
    names = "exit logs renewed renewed/inner renewed/inner/data replaced touched unless unless/data written"
    assert sorted(set(glob.glob("**", root_dir="kept", recursive=True)) - {"by_program"}) == names.split()
    assert os.path.exists("kept/by_program") == (os.environ["HAS_BIRTH_TIMES"] == "True")
    assert not glob.glob("own/*")
def test_it(comm): pass
"""


NO_BIRTH_TIMES = "from hpcdl_plugins import pytest_clean_up\npytest_clean_up.LIBC = None"


@pytest.mark.thorough
@pytest.mark.parametrize("first_lines", ["", NO_BIRTH_TIMES], ids=["this file system", "no birth times"])
def test_the_ordinary_tests_find_their_files_and_none_of_the_listing_jobs(tmp_path, first_lines):
    write(tmp_path, conftest=first_lines + CONFTEST, test_it=TESTS)
    (tmp_path / "for_the_ranks").touch()
    birth = subprocess.run(["stat", "--format=%W", tmp_path], capture_output=True, text=True).stdout.strip()
    done = run(tmp_path, HAS_BIRTH_TIMES=str(not first_lines and birth not in ("", "0")))
    assert (done.status, done.verdicts) == (0, {"test_ordinary": "passed", "test_it[np2]": "passed"}), done.output
    assert [*tmp_path.glob("kept/*"), *tmp_path.glob("own/*"), *tmp_path.glob("for_the_ranks")] == []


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


FAILS_ON_RANKS = "from mpi4py import MPI\n{}assert MPI.COMM_WORLD.size == 1\n"
FAILURES = {
    "import": PLUGIN + FAILS_ON_RANKS.format(""),
    "configure": f"{PLUGIN}def pytest_unconfigure(): shutil.rmtree('scratch', ignore_errors=True)\n"
    + FAILS_ON_RANKS.format("def pytest_configure(): "),
}


@pytest.mark.thorough
@pytest.mark.parametrize("stage", FAILURES)
def test_a_job_that_fails_to_start_removes_no_folder_either(tmp_path, stage):
    write(tmp_path, conftest=FAILURES[stage], test_it=WRITES)
    done = run(tmp_path)
    assert done.verdicts == {"test_ordinary": "passed", "test_it[np2]": "failed"}, done.output
