"""CI selects a case of every test function, and its last step notices a function that has not run."""

import os
import shutil
import subprocess
import sys

import pytest
import ran
from pages import ROOT

TESTS = """import pytest

def test_quick(): pass

@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(3))
def test_only_exhaustive(seed): pass

@pytest.mark.thorough
@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.exhaustive), 1, 2])
def test_partly_exhaustive(seed): pass

class TestGroup:
    @pytest.mark.thorough
    @pytest.mark.first_case_in_ci
    @pytest.mark.parametrize("seed", range(3))
    def test_first_case(self, seed): pass

def test_skips(): pytest.skip("needs a GPU")
"""


@pytest.mark.thorough
def test_ci_runs_every_function_and_notices_a_step_that_is_missing(tmp_path, capsys):
    shutil.copytree(ROOT / "tests/startup", tmp_path / "tests/startup")
    shutil.copy(ROOT / "tests/conftest.py", tmp_path / "tests")
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "tests/test_some.py").write_text(TESTS)
    record = tmp_path / "record"

    def step(*options):
        env = os.environ | {"TEST_RECORD": str(record), "PYTEST_ADDOPTS": ""}
        subprocess.run([sys.executable, "-m", "pytest", *options], cwd=tmp_path, env=env, check=True, timeout=120)
        return ran.check(tmp_path, record), capsys.readouterr().out

    status, printed = step()
    assert status == 1 and "never selected: tests/test_some.py::TestGroup::test_first_case" in printed
    status, printed = step("--rest", "--ci")
    assert status == 0 and "only skipped: tests/test_some.py::test_skips\n4 of 5" in printed
    assert [line.rpartition("::test_")[2] for line in record.read_text().splitlines()[2:]] == [
        *("only_exhaustive[0]", "partly_exhaustive[1]", "partly_exhaustive[2]", "first_case[0]")
    ]

    (tmp_path / "tests/releases").mkdir()
    (tmp_path / "tests/releases/test_core.py").write_text(TESTS)
    record.unlink()
    step()
    assert step("--rest", "--ci", "--one-case")[0] == 0
    later = [line.split()[2] for line in record.read_text().splitlines() if line.endswith("[2]")]
    assert later == ["tests/releases/test_core.py::test_partly_exhaustive[2]"]
