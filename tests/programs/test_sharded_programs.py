"""A program may end while the exchanges of a ShardedOptimizer are under way."""

import pytest
from limits import HANG_S

from hpcdl.testing import run_ranks

pytest.importorskip("torch", reason="torch is not installed")

PROGRAM = """
import sys, time, torch, hpcdl.torch
from hpcdl.torch.optim.fast_import import light
from mpi4py import MPI

rank, ending = MPI.COMM_WORLD.rank, sys.argv[1:]
model = torch.nn.Sequential(*(torch.nn.Linear(512, 512, bias=False) for _ in range(8)))
for each in model.parameters():
    torch.nn.init.zeros_(each)
optimizer = light(torch.optim.SGD)(model.parameters(), lr=1)
optimizer = hpcdl.torch.ShardedOptimizer(optimizer, model, overlap=True, bucket_cap_mb=1)
for _ in range(3):
    optimizer.zero_grad()
    sum(each.sum() for each in model.parameters()).backward()
    optimizer.step()
if rank == 0:
    print({value for each in model.parameters() for value in each.unique().tolist()})
if "all" in ending or ("alone" in ending and rank == 0):
    sum(each.sum() for each in model.parameters()).backward()
if "finalize" in ending:
    MPI.Finalize()
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "ending",
    [
        "alone",
        *(pytest.param(each, marks=pytest.mark.exhaustive) for each in ("alone finalize", "all", "all finalize")),
    ],
)
def test_the_last_shards_are_sent_and_a_backward_pass_needs_no_step(ending):
    done = run_ranks(2, "-c", PROGRAM, *ending.split(), env={"HPCDL_NODES": "1+1"}, timeout_s=HANG_S)
    assert (done.returncode, done.stdout, done.stderr) == (0, "{-3.0}\n", "")
