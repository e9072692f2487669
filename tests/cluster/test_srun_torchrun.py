"""The backend under the real torchrun, which srun starts on each of two nodes: `tests/tools/ci/suite.sh cluster`."""

import os
import sys

import pytest
from pages import ROOT, SPEED_UPS
from startup import fork_server

from cluster.hosts import ADDRESSES
from cluster.slurm import Slurm, missing
from hpcdl.testing.launch import is_open_mpi

WANTED = os.environ.get("HPCDL_TEST_CLUSTER") == "1"
pytestmark = [
    pytest.mark.skipif(not WANTED, reason="tests/tools/ci/suite.sh cluster runs these"),
    pytest.mark.skipif(WANTED and bool(missing()), reason=missing()),
]
TORCHRUN, HPCDL_RUN = "torch.distributed.run", "hpcdl run"


@pytest.fixture(scope="module")
def slurm(tmp_path_factory):
    with Slurm(2, tmp_path_factory.mktemp("slurm")) as slurm:
        yield slurm


def trained(slurm, folder, launcher, per_node, backend, state="COMPLETED"):
    """The job's log."""
    folder.mkdir()
    nodes = f"--nnodes 2 --nproc-per-node {per_node} --rdzv-backend c10d --rdzv-endpoint {ADDRESSES}1:29500"
    line = f"srun --mpi=pmi2 {sys.executable} -m {launcher} {nodes} {ROOT}/tests/programs/plain_ddp.py {backend}"
    (folder / "job").write_text(f"#!/bin/sh\n{line}\n")
    env = {"PATH": os.environ["PATH"], "HOME": str(folder), "HPCDL_TUNING": "0", "OMP_NUM_THREADS": "1"} | SPEED_UPS
    env |= fork_server.variables()
    job = slurm.submit("--nodes=2", "--ntasks-per-node=1", "--output=job-%j.log", "job", cwd=folder, env=env)
    job.wait(state)
    return job.log()


def result(log):
    (line,) = (line for line in log.splitlines() if line.startswith(("hpcdl 0 ", "gloo 0 ")))
    return line.split()


@pytest.mark.parametrize(("per_node", "launcher", "backend"), [(2, HPCDL_RUN, "hpcdl"), (1, TORCHRUN, "gloo")])
@pytest.mark.exhaustive
def test_two_nodes_get_the_weights_of_hpcdl_run_and_of_gloo_or_a_remedy(slurm, tmp_path, per_node, launcher, backend):
    if is_open_mpi():
        log = trained(slurm, tmp_path / "ours", TORCHRUN, 1, "hpcdl", "FAILED")
        assert "on 2 node(s). Start the processes by hpcdl run" in log
        return
    weights = result(trained(slurm, tmp_path / "other", launcher, per_node, backend))[2]
    ours = result(trained(slurm, tmp_path / "ours", TORCHRUN, per_node, "hpcdl"))
    assert ours == ["hpcdl", "0", weights, str(per_node)]
