"""Sparse gradients: every optimiser gets a layout that it accepts, and follows one process."""

from contextlib import nullcontext
from functools import partial
from typing import Any

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import Tensor, nn  # noqa: E402
from training import SGD, assert_follows  # noqa: E402

from hpcdl.torch import LARS, DistributedDataParallel, DistributedOptimizer  # noqa: E402

pytestmark = pytest.mark.ranks(2)

OPTIMIZERS = {
    "SparseAdam": (partial(torch.optim.SparseAdam, lr=0.1), True),
    "Adagrad": (partial(torch.optim.Adagrad, lr=0.1), True),
    "SGD": (SGD, True),
    "SGD with decay": (partial(SGD, weight_decay=0.1), False),
    "Adam": (partial(torch.optim.Adam, lr=0.1), False),
    "LARS": (partial(LARS, lr=0.1), False),
}
"""Each with whether it takes sparse gradients in one process."""


def table(sparse: bool = True) -> Any:
    torch.manual_seed(0)
    return nn.Embedding(9, 2, sparse=sparse).double()


def loss(model: Any, step: int, rank: int, part: int) -> Tensor:
    """In step 2 the rows are touched with a gradient of zero, which SparseAdam still moves."""
    return model(torch.tensor([rank + part, rank + part, 4 + step])).square().sum() * (step != 2)


@pytest.mark.parametrize("way", ["wrapper", "overlap", "closure", "optimizer", "sparse_as_dense"])
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.thorough(but="SparseAdam-wrapper")
def test_ranks_follow_one_process(comm: MPI.Intracomm, name: str, way: str) -> None:
    make, sparse = OPTIMIZERS[name]
    model, alone = table(), table(sparse)
    optimizer, plain = make(model.parameters()), make(alone.parameters())
    if way in ("optimizer", "sparse_as_dense"):
        DistributedOptimizer(optimizer, comm=comm, sparse_as_dense=way == "sparse_as_dense")
    else:
        model = DistributedDataParallel(model, comm, overlap=way == "overlap")

    def backward(step: int) -> None:
        optimizer.zero_grad(set_to_none=step % 2 == 1)
        with getattr(model, "no_sync", nullcontext)():
            loss(model, step, comm.rank, 0).backward()
        loss(model, step, comm.rank, 2).backward()

    for step in range(4):
        optimizer.step(partial(backward, step) if way == "closure" else backward(step))
        plain.zero_grad()
        (sum(loss(alone, step, rank, part) for rank in range(comm.size) for part in (0, 2)) / comm.size).backward()
        plain.step()
    assert_follows(comm, model, alone)
    (weight,) = model.parameters()
    assert weight.grad.is_sparse == (name == "SparseAdam" or (sparse and way == "sparse_as_dense"))


@pytest.mark.parametrize("same_result", [False, True])
@pytest.mark.thorough(but="False")
def test_gradients_can_be_clipped_before_sparse_adam_gets_them(comm: MPI.Intracomm, same_result: bool) -> None:
    ddp = DistributedDataParallel(table(), comm, same_result=same_result)
    ddp(torch.tensor([comm.rank])).sum().backward()
    assert nn.utils.clip_grad_norm_(ddp.parameters(), 0.1) == 1
    torch.optim.SparseAdam(ddp.parameters()).step()
    assert (ddp.module.weight != table().weight).all(1).tolist() == [True] * 2 + [False] * 7


def test_a_sparse_gradient_of_a_plain_parameter_on_one_rank_is_sparse_on_all(comm: MPI.Intracomm) -> None:
    model = nn.ParameterList([torch.zeros(4, 2), torch.zeros(1)])
    ddp, optimizer = DistributedDataParallel(model, comm), torch.optim.SparseAdam([model[0]])
    (nn.functional.embedding(torch.tensor([2]), model[0], sparse=True) if comm.rank else model[1]).sum().backward()
    optimizer.step()
    assert ddp.module[0].grad.indices().tolist() == [[2]]


def test_a_sparse_momentum_from_a_checkpoint_gets_sparse_gradients(comm: MPI.Intracomm) -> None:
    model, alone = table(), table()
    optimizers = [SGD(each.parameters()) for each in (model, alone)]
    for step in range(2):
        for each, optimizer in zip((model, alone), optimizers, strict=True):
            optimizer.zero_grad()
            loss(each, step, 0, 0).backward()
            optimizer.step()
        DistributedOptimizer(optimizers[0], comm=comm)
    assert_follows(comm, model, alone)
