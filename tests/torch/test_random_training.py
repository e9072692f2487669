"""Seeded random training loops through the overlapping routes; random_training.py runs longer."""

import pytest
from limits import HANG_S
from pages import ROOT

from hpcdl.testing import run_ranks

pytest.importorskip("torch", reason="torch is not installed")


@pytest.mark.thorough
def test_every_program_reads_the_values_of_the_plain_loop():
    words = str(ROOT / "tests/support/random_training.py"), "--seeds", "0:8"
    done = run_ranks(2, *words, env={"HPCDL_NODES": "1+1"}, timeout_s=HANG_S)
    assert done.returncode == 0 and done.stdout.startswith("0 wrong"), done.stdout + done.stderr
