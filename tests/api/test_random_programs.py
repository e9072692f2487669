"""Seeded random programs of all collectives, with everything that MPI allows them; random_programs.py runs longer."""

import pytest
from limits import HANG_S
from pages import ROOT

from hpcdl.testing import run_ranks

thorough = pytest.mark.thorough
exhaustive = pytest.mark.exhaustive


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("ranks", "seeds", "variables"),
    [
        (3, "0:1", {"HPCDL_NODES": "2+1"}),
        pytest.param(3, "1:2", {"HPCDL_NODES": "2+1"}, marks=exhaustive),
        pytest.param(2, "2:6", {}, marks=exhaustive),
        pytest.param(4, "6:9", {"HPCDL_NODES": "0,1,0,1"}, marks=exhaustive),
        pytest.param(3, "9:12", {"HPCDL_NODES": "1+2", "HPCDL_KERNEL": "0"}, marks=exhaustive),
        pytest.param(3, "12:13", {"HPCDL_SHARED": "0"}, marks=thorough),
        pytest.param(3, "13:15", {"HPCDL_SHARED": "0"}, marks=exhaustive),
    ],
    ids=str,
)
def test_every_program_ends_with_numpys_results(ranks, seeds, variables):
    words = str(ROOT / "tests/support/random_programs.py"), "--seeds", seeds, "--also", "cold,block,free,swap,tags"
    done = run_ranks(ranks, *words, env=variables, timeout_s=HANG_S)
    assert done.returncode == 0 and done.stdout.startswith("0 wrong"), done.stdout + done.stderr
