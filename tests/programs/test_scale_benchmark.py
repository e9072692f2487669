"""benchmarks/speed/scale/run.py, at a small size."""

import subprocess
import sys

import pytest
from limits import HANG_S
from pages import ROOT

from hpcdl.testing.launch import environment


@pytest.mark.exhaustive
def test_it_plays_a_rank_and_runs_real_ones():
    words = [
        "--shapes",
        "3x4+1",
        "--bytes",
        "1024",
        "--ranks",
        "5",
        "--nodes",
        "2",
        "--buffers",
        "9",
        "--timeout",
        "120",
    ]
    command = [sys.executable, ROOT / "benchmarks/speed/scale/run.py", *words]
    run = subprocess.run(command, capture_output=True, text=True, env=environment(), timeout=HANG_S, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    assert run.stdout.count("| 3x4+1 |") == 12
    assert "5 ranks on 2 nodes, seed 0" in run.stdout
