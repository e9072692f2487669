"""Marks alone select CI's cases, and its last step notices a case that has not run."""

import os
import shutil
import subprocess
import sys

import pytest
from ci import ran
from limits import HANG_S
from pages import ROOT

TESTS = """import pytest

def test_quick(): pass

@pytest.mark.thorough
@pytest.mark.exhaustive(but="0")
@pytest.mark.parametrize("seed", range(3))
def test_only_exhaustive(seed): pass

@pytest.mark.thorough
@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.exhaustive), 1, 2])
def test_partly_exhaustive(seed): pass

class TestGroup:
    @pytest.mark.thorough
    @pytest.mark.exhaustive(only=["1", "2"])
    @pytest.mark.parametrize("seed", range(3))
    def test_first_case(self, seed): pass

@pytest.mark.exhaustive
def test_costly(): pass

def test_skips(): pytest.skip("needs a GPU")
"""


def make_project(tmp_path):
    """Write TESTS beside the real conftest.py."""
    for folder in "tests/tools/startup", "tests/support":
        shutil.copytree(ROOT / folder, tmp_path / folder)
    shutil.copy(ROOT / "tests/conftest.py", tmp_path / "tests")
    (tmp_path / "pytest.ini").write_text("[pytest]\npythonpath = tests tests/support tests/tools")
    (tmp_path / "tests/test_some.py").write_text(TESTS)


@pytest.mark.thorough
def test_the_sample_is_drawn_from_the_exhaustive_cases_that_are_selected(tmp_path):
    make_project(tmp_path)

    def selected(seed, *options, **variables):
        env = os.environ | {"TEST_SAMPLE": seed, "PYTEST_ADDOPTS": "", **variables}
        command = [sys.executable, "-m", "pytest", "--all", "--collect-only", "-q", *options]
        printed = subprocess.check_output(command, cwd=tmp_path, env=env, text=True, timeout=HANG_S)
        return {line.rpartition("::test_")[2] for line in printed.splitlines() if "::" in line}

    every, sampled = selected("", TEST_REPEAT="1"), selected("1")
    left_out = every - sampled
    assert sorted(case[:-3] for case in left_out) == ["first_case", "only_exhaustive"]
    assert selected("1", "-k", " or ".join(left_out)) == left_out
    assert selected("1", TEST_REPEAT="1") < sampled


@pytest.mark.thorough
def test_ci_runs_every_case_of_its_tiers_and_notices_a_step_or_a_file_that_is_missing(tmp_path, capsys):
    make_project(tmp_path)
    record = tmp_path / "record"

    def step(*options):
        env = os.environ | {"TEST_RECORD": str(record), "PYTEST_ADDOPTS": ""}
        subprocess.run([sys.executable, "-m", "pytest", *options], cwd=tmp_path, env=env, check=True, timeout=HANG_S)
        return ran.check(tmp_path, record), capsys.readouterr().out

    status, printed = step()
    assert status == 1 and "never selected: tests/test_some.py::TestGroup::test_first_case" in printed
    status, printed = step("--tiers=thorough", "-k", "not 2")
    assert status == 1 and "never selected: tests/test_some.py::test_partly_exhaustive[2]" in printed
    record.unlink()
    step("tests/test_some.py")
    status, printed = step("--tiers=thorough")
    assert status == 0 and "only skipped: tests/test_some.py::test_skips\n6 cases of 6" in printed
    assert [line.rpartition("::test_")[2] for line in record.read_text().splitlines() if line.startswith("passed")] == [
        *("quick", "only_exhaustive[0]", "partly_exhaustive[1]", "partly_exhaustive[2]", "first_case[0]")
    ]

    (forgotten := tmp_path / "tests/test_forgotten.py").write_text(TESTS)
    status, printed = step("tests/test_some.py")
    assert status == 1 and "never selected: tests/test_forgotten.py::test_costly" in printed
    forgotten.unlink()

    (tmp_path / "tests/test_some.py").write_text(TESTS.replace('"2"', '"renamed"'))
    status, printed = step("--all")
    assert status == 1 and "no case has this id: tests/test_some.py::TestGroup::test_first_case: renamed" in printed
