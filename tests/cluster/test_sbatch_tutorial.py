"""A newcomer copies the tutorial's commands for SLURM, on one of four nodes: `tests/tools/ci/suite.sh cluster`."""

import os
import shlex
import shutil
import sys
from pathlib import Path

import pages
import pytest

from cluster.slurm import SBIN, Slurm, missing
from hpcdl.testing.launch import is_open_mpi

TUTORIAL = pages.ROOT / "docs" / "tutorial"
WANTED = os.environ.get("HPCDL_TEST_CLUSTER") == "1"
pytestmark = [
    pytest.mark.skipif(not WANTED, reason="tests/tools/ci/suite.sh cluster runs this: a minute or two"),
    pytest.mark.skipif(WANTED and bool(missing()), reason=missing()),
    pytest.mark.skipif(is_open_mpi(), reason="the tutorial sets up MPICH"),
    pytest.mark.thorough,
]


@pytest.mark.exhaustive
def test_a_first_sbatch_in_what_the_first_page_has_set_up(tmp_path: Path) -> None:
    folder = pages.copy_of_the_repository(tmp_path)
    (folder / ".venv").symlink_to(sys.prefix)  # as make venv would make it, which tests/docs/test_tutorial.py does
    pages.save(TUTORIAL / "first-allreduce.md", folder)
    with Slurm(4, tmp_path / "slurm") as slurm:
        bare = pages.bare_environment()
        login = bare | {"SLURM_CONF": str(slurm.conf), "PATH": f"{bare['PATH']}:{SBIN}"}
        pages.copied(TUTORIAL / "first-sbatch.md", folder, login, on=lambda command: slurm.hosts.command(1, command))


MODULES = Path("/usr/share/modules/init/bash")


@pytest.mark.skipif(
    not (MODULES.exists() and shutil.which("mpiexec.openmpi")), reason="apt-get install environment-modules openmpi-bin"
)
@pytest.mark.exhaustive
def test_a_cluster_with_a_module_of_its_own_mpi_and_no_internet(tmp_path: Path) -> None:
    """This machine is the login node; the four hosts reach nothing but each other."""
    for name in ("clone", "bin", "mpi", "modules"):
        (tmp_path / name).mkdir()
    (tmp_path / "mpi" / "mpiexec").symlink_to(str(shutil.which("mpiexec.openmpi")))
    module = f"#%Module\nprepend-path PATH {tmp_path}/mpi\nsetenv OMPI_MCA_mpi_yield_when_idle 1\n"
    (tmp_path / "modules" / "openmpi").write_text(module)
    with Slurm(4, tmp_path / "slurm") as slurm:
        for name in ("sbatch", "sinfo"):
            there = shlex.join(slurm.hosts.command(1, [str(shutil.which(name))]))
            (tmp_path / "bin" / name).write_text(f'#!/bin/bash\nexec {there} "${{@@Q}}"\n')
            (tmp_path / "bin" / name).chmod(0o755)
        bare = pages.bare_environment()
        login = bare | {"SLURM_CONF": str(slurm.conf), "PATH": f"{tmp_path}/bin:{bare['PATH']}:{SBIN}"}
        profile = f". {MODULES}; module use {tmp_path}/modules\n"
        page, folder = TUTORIAL.parent / "cluster" / "your-cluster.md", pages.copy_of_the_repository(tmp_path / "clone")
        pages.copied(page, folder, login, on=lambda command: [*command[:-1], profile + command[-1]])
