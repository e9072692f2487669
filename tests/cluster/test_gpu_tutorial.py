"""A newcomer follows the tutorial's page on GPUs, on emulated ones under SLURM: `tests/tools/ci/suite.sh cluster`."""

import os
import sys
from pathlib import Path

import pages
import pytest

from cluster.slurm import SBIN, Slurm, missing
from hpcdl.testing.launch import is_open_mpi

WANTED = os.environ.get("HPCDL_TEST_CLUSTER") == "1"
pytestmark = [
    pytest.mark.skipif(not WANTED, reason="tests/tools/ci/suite.sh cluster runs this"),
    pytest.mark.skipif(WANTED and bool(missing()), reason=missing()),
    pytest.mark.skipif(is_open_mpi(), reason="the tutorial sets up MPICH"),
    pytest.mark.thorough,
]


@pytest.mark.exhaustive
def test_a_first_sum_on_gpus_from_make_to_sbatch(tmp_path: Path) -> None:
    clone = tmp_path / "clone"
    (clone / ".venv").mkdir(parents=True)
    for name in ("Makefile", "setup.py", "constraints.txt", "examples", "tests"):
        (clone / name).symlink_to(pages.ROOT / name)
    for name in ("bin", "lib", "pyvenv.cfg"):  # as make venv would make it
        (clone / ".venv" / name).symlink_to(Path(sys.prefix, name))
    (clone / ".venv" / ".ready").touch()
    emulators = [str(pages.ROOT / "tests/gpu" / name / "run.sh") for name in ("fakecuda", "fakenccl")]
    with Slurm(2, tmp_path / "slurm") as slurm:
        bare = pages.bare_environment()
        login = bare | {"SLURM_CONF": str(slurm.conf), "PATH": f"{bare['PATH']}:{SBIN}", "FAKECUDA_ORDER": "late"}
        page = pages.ROOT / "docs" / "tutorial" / "first-gpu.md"
        pages.copied(page, clone, login, on=lambda command: slurm.hosts.command(1, [*emulators, *command]))
