"""A failure on a rank fails its test, or else no result of a test on ranks means anything.

`make test` runs this file first, as a program, so that its verdict does not pass through the plugin.
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

TESTS = """
import atexit, os, pytest

@pytest.mark.ranks(1)
def test_crashes_at_exit():
    atexit.register(os._exit, 3)

def test_passes(comm):
    assert comm.allreduce(1) == 2

@pytest.mark.parametrize("rank", [0, 1])
def test_fails_on(comm, rank):
    assert comm.rank != rank

def test_fails_in_teardown(comm, request):
    request.addfinalizer(lambda: 1 / (1 - comm.rank))

def test_fails_in_a_subtest(comm, request):
    subtests = request.getfixturevalue("subtests") if hasattr(pytest, "Subtests") else pytest.fail("pytest has none")
    with subtests.test():
        assert comm.rank == 0
"""
FAILED = ["crashes_at_exit[np1]", "fails_on[0-np2]", "fails_on[1-np2]"]
FAILED += ["fails_in_a_subtest[np2]"]
LIMIT_S = 900


def problem(folder):
    """Run the tests above in an empty folder. Return what is wrong with their results, or ""."""
    (folder / "pytest.ini").write_text("[pytest]\n")
    (folder / "test_ranks.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-rA", "--color=no", "-p", "no:hypothesispytest"]
    # Under CI, pytest's summary has whole messages, and these quote the verdicts of the ranks' own pytest.
    env = {name: value for name, value in os.environ.items() if name not in ("PYTEST_ADDOPTS", "CI", "BUILD_NUMBER")}
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=LIMIT_S)
    found = {name: verdict for verdict, name in re.findall(r"(?m)^([A-Z]+) test_ranks.py::test_(\S+)", done.stdout)}
    expected = {"passes[np2]": "PASSED", "fails_in_teardown[np2]": "ERROR"} | dict.fromkeys(FAILED, "FAILED")
    if (done.returncode, found) == (1, expected):
        return ""
    return f"{done.stdout}{done.stderr}\nExpected status 1 and {expected},\ngot {done.returncode} and {found}"


@pytest.mark.thorough  # make test has run it as a program
@pytest.mark.real_start
def test_a_failure_on_any_rank_and_a_crash_at_exit_fail_their_tests(tmp_path, monkeypatch):
    monkeypatch.setenv("CI", "true")
    assert not problem(tmp_path)


if __name__ == "__main__":
    Path("build").mkdir(exist_ok=True)  # ranks on other hosts see it, and the linters do not
    with tempfile.TemporaryDirectory(prefix="canary-", dir="build") as name:
        sys.exit(problem(Path(name).absolute()) or 0)
