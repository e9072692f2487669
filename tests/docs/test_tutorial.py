"""A newcomer copies the tutorial's commands, from a bare machine on, and sees what its pages show."""

import shutil
import sys
from pathlib import Path

import pages
import pytest

from hpcdl.testing.launch import is_open_mpi


@pytest.mark.exhaustive
@pytest.mark.skipif(not (pages.ROOT / ".git").exists(), reason="only git knows which files are the repository's")
@pytest.mark.skipif(is_open_mpi(), reason="the tutorial sets up MPICH")
@pytest.mark.parametrize("venv", ["reused", pytest.param("new", marks=pytest.mark.exhaustive)])
def test_a_first_allreduce_and_a_first_training_from_a_bare_machine(tmp_path: Path, venv: str) -> None:
    clone = pages.copy_of_the_repository(tmp_path)
    assert not [*clone.glob(".venv*")]
    if venv == "reused":  # CI itself begins with make venv on a bare machine
        if not Path(sys.prefix, ".ready").exists():
            pytest.skip("this environment is not from make venv")
        (clone / ".venv").mkdir()
        (clone / ".venv" / "bin").symlink_to(Path(sys.prefix, "bin"))
        (clone / ".venv" / ".ready").touch()
    for page in ("first-training.md", "first-allreduce.md"):
        pages.copied(pages.ROOT / "docs" / "tutorial" / page, clone, pages.bare_environment())
    shutil.rmtree(clone)  # it may have an environment of a gigabyte
