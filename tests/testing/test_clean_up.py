"""A project's clean-up at the end of a listing job removes nothing that the tests still need."""

import os
import signal
import subprocess
import sys
import time

import pytest
from limits import HANG_S
from testing.projects import run, write

from hpcdl.testing.launch import marked_pids

SET_UP = """
import atexit, os, pathlib, shutil, weakref
def remove(): shutil.rmtree("scratch", ignore_errors=True)
os.makedirs("scratch", exist_ok=True)
"""
WRITES = "def test_writes(): open('scratch/result', 'w').close()\n"
ON_RANKS = "import pytest\n@pytest.mark.ranks(1, 2)\ndef test_it(): pass"
PASSED = {"test_writes": "passed", "test_it[np1]": "passed", "test_it[np2]": "passed"}
CLEAN_UPS = {
    # The file that has it, and its code.
    "atexit": ("test_a", "atexit.register(remove)"),
    "sessionfinish": ("conftest", "def pytest_sessionfinish(): remove()"),
    "unconfigure": ("conftest", "def pytest_unconfigure(): remove()"),
    "add_cleanup": ("conftest", "def pytest_configure(config): config.add_cleanup(remove)"),
    "finalize": ("conftest", "weakref.finalize(os, remove)"),
    "on one rank": ("test_a", "from mpi4py import MPI\nif MPI.COMM_WORLD.rank == 1: atexit.register(remove)"),
}


@pytest.mark.thorough
@pytest.mark.exhaustive(but=["atexit", "sessionfinish"])
@pytest.mark.parametrize("way", CLEAN_UPS)
def test_the_ordinary_tests_run_before_the_clean_up(tmp_path, way):
    name, code = CLEAN_UPS[way]
    files = {"test_a": WRITES, "test_b": ON_RANKS}
    files[name] = f"{SET_UP}{code}\n{files.get(name, '')}"
    write(tmp_path, **files)
    done = run(tmp_path, "-o", "ranks_ahead=true")
    assert (done.status, done.verdicts) == (0, PASSED), done.output
    assert not (tmp_path / "scratch").exists()


@pytest.mark.thorough
def test_a_test_on_ranks_finds_what_another_file_has_made_and_removes_at_exit(tmp_path):
    reads = "import os\ndef test_it(comm): assert os.path.isdir('scratch')"
    write(tmp_path, test_a=f"{SET_UP}atexit.register(remove)\n{WRITES}", test_b=reads)
    done = run(tmp_path)
    assert done.verdicts == {"test_writes": "passed", "test_it[np2]": "passed"}, done.output


ONE_JOB_AT_A_TIME = """
import os
from mpi4py import MPI
is_owner = "HPCDL_TEST_FOLDER" in os.environ and MPI.COMM_WORLD.rank == 0
if is_owner: os.mkdir("taken")
def pytest_unconfigure():
    if is_owner: os.rmdir("taken")
"""


@pytest.mark.thorough
def test_a_job_that_needs_what_a_waiting_one_has_gets_it(tmp_path):
    write(tmp_path, conftest=ONE_JOB_AT_A_TIME, test_a="def test_writes(): pass", test_b=ON_RANKS)
    done = run(tmp_path)
    assert (done.status, done.verdicts) == (0, PASSED), done.output


COUNTS_JOBS = """
import pathlib
def test_counts(): pathlib.Path("jobs").write_text(str(len([*pathlib.Path(".pytest_cache/d/ranks").iterdir()])))
"""


@pytest.mark.thorough
def test_no_job_waits_for_the_clean_up_of_libraries(tmp_path):
    libraries = "import concurrent.futures, multiprocessing.util, tempfile\nfolder = tempfile.TemporaryDirectory()"
    write(tmp_path, conftest=libraries, test_a=COUNTS_JOBS, test_b="def test_it(comm): pass")
    done = run(tmp_path)
    assert (done.status, (tmp_path / "jobs").read_text()) == (0, "0"), done.output


OWN_FILE = """
import os, pathlib
mine = pathlib.Path(f"{os.getpid()}.own")
mine.touch()
def pytest_sessionfinish(): mine.unlink()
"""


@pytest.mark.thorough
def test_a_waiting_job_cleans_up_although_no_test_on_ranks_runs(tmp_path):
    write(tmp_path, conftest=OWN_FILE, test_a="def test_fails(): assert 0", test_b="def test_it(comm): pass")
    done = run(tmp_path, "-x")
    assert (done.verdicts, [*tmp_path.glob("*.own")]) == ({"test_fails": "failed"}, []), done.output


@pytest.mark.thorough
def test_a_waiting_job_cleans_up_and_ends_if_pytest_is_killed(tmp_path):
    kills = "import os, signal\ndef test_kills(): os.kill(os.getpid(), signal.SIGKILL)"
    write(tmp_path, conftest=OWN_FILE, test_a=kills, test_b="def test_it(comm): pass")
    command = [sys.executable, "-m", "pytest", "-p", "no:hypothesispytest"]
    env = os.environ | {"PROJECT": str(tmp_path)}
    done = subprocess.run(command, cwd=tmp_path, env=env, stdout=subprocess.DEVNULL, timeout=HANG_S)
    assert done.returncode == -signal.SIGKILL
    deadline = time.monotonic() + HANG_S
    while (pids := marked_pids(f"PROJECT={tmp_path}")) and time.monotonic() < deadline:
        time.sleep(0.1)
    assert not pids and len([*tmp_path.glob("*.own")]) == 1
