"""The README's SLURM job prints what the README shows: `tests/tools/ci/suite.sh cluster`."""

import os
import subprocess
import sys
from pathlib import Path

import pages
import pytest
from limits import HANG_S

from cluster.slurm import SBIN, Slurm, missing

WANTED = os.environ.get("HPCDL_TEST_CLUSTER") == "1"


@pytest.mark.thorough
@pytest.mark.skipif(not WANTED, reason="tests/tools/ci/suite.sh cluster runs this")
@pytest.mark.skipif(WANTED and bool(missing()), reason=missing())
def test_the_readmes_job_sums_on_two_nodes_of_two_ranks(tmp_path: Path) -> None:
    pages.save(pages.ROOT / "README.md", tmp_path)
    commands, shown = pages.readme_use("sbatch")
    with Slurm(2, tmp_path / "slurm") as slurm:
        bare = pages.bare_environment()
        login = bare | {"SLURM_CONF": str(slurm.conf), "PATH": f"{Path(sys.executable).parent}:{bare['PATH']}:{SBIN}"}
        line = slurm.hosts.command(1, ["bash", "-ec", commands])
        done = subprocess.run(line, cwd=tmp_path, env=login, timeout=HANG_S, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    pages.assert_printed(shown, done.stdout)
