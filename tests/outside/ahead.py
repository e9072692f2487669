"""A test that needs no ranks waits for one that does."""

import time
from pathlib import Path

from mpi4py import MPI


def test_on_ranks(comm: MPI.Intracomm) -> None:
    Path("begun").touch()


def test_alone() -> None:
    while not Path("begun").exists():
        time.sleep(0.1)
