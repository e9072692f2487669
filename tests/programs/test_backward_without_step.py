"""A program whose last backward pass has no step ends quietly, although its gradients were to be sent ahead."""

import pytest
from limits import HANG_S

from hpcdl.testing import run_ranks

pytest.importorskip("torch", reason="torch is not installed")

PROGRAM = """
import time, torch, hpcdl.torch
from mpi4py import MPI

def main(ranks):
    torch.manual_seed(0)
    model = torch.nn.Sequential(*[torch.nn.Linear(500, 500) for _ in range(3)])
    model[1].bias.register_hook(lambda _: time.sleep(0.05))
    optimizer = hpcdl.torch.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.01))
    model(torch.ones(500)).sum().backward()
    optimizer.step()
    if MPI.COMM_WORLD.rank in ranks:
        before = hpcdl.sent_bytes()
        model(torch.ones(500)).sum().backward()
        assert len(ranks) == 2 or hpcdl.sent_bytes() == before

main([0])
main([0, 1])
"""


@pytest.mark.exhaustive
def test_the_last_backward_pass_may_have_no_step():
    done = run_ranks(2, "-c", PROGRAM, env={"HPCDL_NODES": "1+1"}, timeout_s=HANG_S)
    assert (done.returncode, done.stderr) == (0, "")
