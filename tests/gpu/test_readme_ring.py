"""The README's ring prints what the README shows, by default and over NCCL."""

import pages
import pytest
from limits import HANG_S

from hpcdl.testing.launch import run_ranks


@pytest.mark.thorough
@pytest.mark.parametrize("over_nccl", ["", "1"], ids=["default", "nccl"])
def test_the_readmes_ring_prints_what_it_shows(cupy, over_nccl):
    program, shown = pages.readme_use("import cupy")
    done = run_ranks(2, "-c", program, env={"HPCDL_NCCL": over_nccl}, timeout_s=HANG_S)
    assert done.returncode == 0, done.stderr
    pages.assert_printed(shown, done.stdout)
