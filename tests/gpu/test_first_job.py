"""Whole jobs, as on a first day with GPUs: the pages' programs, and a link that fails."""

import os
import re

import pages
import pytest
from limits import HANG_S

from hpcdl.testing.launch import run_ranks

pytestmark = [pytest.mark.thorough]
DEFAULT_ROUTE = {"HPCDL_NCCL": ""}

LINK_FAILS = """
import sys, fakenccl, torch, hpcdl, hpcdl.torch
from mpi4py import MPI

comm, layer = MPI.COMM_WORLD, sys.argv[1]
torch.cuda.set_device(comm.rank)
model = torch.nn.Linear(64, 64).cuda()
optimizer = torch.optim.SGD(model.parameters(), 0.001)
if layer == "backend":
    torch.distributed.init_process_group("hpcdl")
wrapped = (torch.nn.parallel if layer == "backend" else hpcdl.torch).DistributedDataParallel(model)

def step():
    optimizer.zero_grad()
    wrapped(torch.ones(4, 64, device="cuda")).sum().backward()
    optimizer.step()
    model.bias.sum().item()

step(), step()
comm.Barrier()
with fakenccl.broken("mute" if comm.rank else ""), fakenccl.patience(1):
    step()
print("the optimiser has stepped", flush=True)
"""


@pytest.mark.parametrize("layer", ["ddp", pytest.param("backend", marks=pytest.mark.exhaustive)])
def test_a_failed_link_ends_the_job_before_the_optimiser_steps(nccl, layer):
    done = run_ranks(2, "-c", LINK_FAILS, layer, env=DEFAULT_ROUTE, timeout_s=HANG_S)
    assert done.returncode and "has stepped" not in done.stdout
    assert re.search(r"NCCL has failed on rank \d in \S*allreduce .*has not matched", done.stderr), done.stderr


WITH_CUPY = [each for page in pages.pages() for each in pages.blocks(page) if "tests/gpu runs it" in each.why_not]


@pytest.mark.parametrize("block", WITH_CUPY, ids=str)
def test_a_pages_program_with_cupy_runs(cupy, block, tmp_path):
    ranks, name = block.start
    (tmp_path / name).write_text(block.text)
    done = run_ranks(ranks, name, cwd=tmp_path, env=DEFAULT_ROUTE, timeout_s=HANG_S)
    assert done.returncode == 0 and "Warning" not in done.stderr, done.stderr


@pytest.mark.parametrize(("ranks", "hidden"), [(3, "torch"), (2, "cupy")])
@pytest.mark.real_start
@pytest.mark.exhaustive
def test_the_example_runs_with_either_library_alone(cupy, gpu, ranks, hidden):
    program = f"import runpy, sys; sys.modules[{hidden!r}] = None; "
    program += "runpy.run_module('hpcdl.cli.gpu_example', run_name='__main__')"
    done = run_ranks(ranks, "-c", program, env=DEFAULT_ROUTE, timeout_s=HANG_S)
    assert done.returncode == 0 and done.stdout.count(": right, route: ") == 4, done.stdout + done.stderr
    assert ("GB/s" in done.stdout) == ("FAKECUDA_BUILT" not in os.environ)


@pytest.mark.exhaustive
def test_selftest_waits_for_nccls_time_limit_and_names_it(cupy, nccl):
    """A case's limit is shorter than NCCL's, as by default."""
    env = DEFAULT_ROUTE | {"FAKENCCL_BROKEN": "silent", "HPCDL_NCCL_SECONDS": "1"}
    limit = "from hpcdl.cli import selftest; from hpcdl.runtime.gpu.nccl import setup; "
    limit += "selftest.CaseTimer.start = lambda _: print('outcomes when the clock starts:', len(setup.outcomes))"
    program = f"{limit}; import sys; from hpcdl.cli.main import main; sys.exit(main(sys.argv[1:]))"
    words = "selftest", "--only", "cupy,auto,float32,sum,allreduce"
    done = run_ranks(2, "-c", program, *words, env=env, timeout_s=HANG_S)
    assert done.returncode == 0 and "outcomes when the clock starts: 1" in done.stdout, done.stdout + done.stderr
    assert "travel by MPI" in done.stderr and "NCCL did not answer" in done.stderr
