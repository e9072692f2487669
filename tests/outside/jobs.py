"""Two jobs run at the same time, and no third: the tests on 1 and 2 ranks wait for each other."""

import time
from pathlib import Path

import pytest
from mpi4py import MPI


@pytest.mark.ranks(1, 2)
def test_together(comm: MPI.Intracomm) -> None:
    Path(f"begun-{comm.size}").touch()
    while not Path(f"begun-{3 - comm.size}").exists():
        time.sleep(0.1)
    time.sleep(2)  # for a third job to show, had it been started
    if not Path(f"ended-{3 - comm.size}").exists():
        assert not Path("begun-3").exists()
    comm.Barrier()
    Path(f"ended-{comm.size}").touch()


@pytest.mark.ranks(3)
def test_third(comm: MPI.Intracomm) -> None:
    Path("begun-3").touch()
