"""After `backward`, every rank has the gradients that one process computes from the whole batch."""

import copy

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from torch.nn.functional import mse_loss  # noqa: E402

from hpcdl.torch import DistributedDataParallel  # noqa: E402


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("overlap", [False, True])
def test_gradients_equal_those_of_one_process(comm, overlap):
    torch.manual_seed(0)  # the same model and batch on all ranks
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
    inputs, targets = torch.randn(12, 4), torch.randn(12, 1)
    reference = copy.deepcopy(model)
    mse_loss(reference(inputs), targets).backward()

    ddp = DistributedDataParallel(model, comm, overlap=overlap)
    shard = slice(comm.rank, None, comm.size)
    mse_loss(ddp(inputs[shard]), targets[shard]).backward()

    for parameter, expected in zip(model.parameters(), reference.parameters(), strict=True):
        torch.testing.assert_close(parameter.grad, expected.grad)  # the order of the sums differs
