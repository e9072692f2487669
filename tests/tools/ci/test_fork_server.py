"""The fork server leaves alone the programs that a fork cannot run."""

import subprocess
import sys

import pytest
from limits import HANG_S


@pytest.mark.thorough
def test_a_program_runs_under_coverage_as_the_ranks_do_with_cov(tmp_path):
    coverage = pytest.importorskip("coverage")
    (tmp_path / "measured.py").write_text("x = 1\n")
    command = [sys.executable, "-m", "coverage", "run", "--source=measured", "--data-file=data", "-m", "measured"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 0, done.stderr
    (data := coverage.CoverageData(str(tmp_path / "data"))).read()
    assert data.lines(str(tmp_path / "measured.py")) == [1]
