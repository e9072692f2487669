"""Compression under torch's own DistributedDataParallel is what it is under hpcdl's."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import pytest
from mpi4py import MPI
from pretended import on_nodes

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import Tensor, nn  # noqa: E402
from training import flat, same  # noqa: E402

from hpcdl import settings  # noqa: E402
from hpcdl.compress import Compression, TopK, make  # noqa: E402
from hpcdl.torch import DistributedDataParallel as Ours  # noqa: E402

Torchs = nn.parallel.DistributedDataParallel
CAP = 0.001  # MiB: some 260 numbers, so that there are several buckets, which torch makes anew behind the first step

pytestmark = pytest.mark.ranks(2)


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(20, 24), nn.Tanh(), nn.Linear(24, 24), nn.Tanh(), nn.Linear(24, 5))


def train(model: Any, steps: range, rank: int) -> None:
    """Two batches a step, the first of which is not synchronised."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in steps:
        optimizer.zero_grad()
        for batch in range(2):
            x = torch.randn(4, 20, generator=torch.Generator().manual_seed(100 * step + 10 * batch + rank))
            with nullcontext() if batch else model.no_sync():
                (model(x) - x[:, :5]).square().mean().backward()
        optimizer.step()


@pytest.mark.parametrize(
    ("name", "exchange"),
    [("dgc", "flat"), ("topk", "flat"), ("topk", "by_node"), ("powersgd", "flat"), ("onebit", "flat")],
)
@pytest.mark.thorough(but="dgc-flat")
def test_either_wrapper_learns_the_same(
    comm: MPI.Intracomm, begin: Callable[[], Any], monkeypatch: pytest.MonkeyPatch, name: str, exchange: str
) -> None:
    """To the bit: on nodes of one rank a share is a whole bucket, so it does not count how parameters share one."""
    monkeypatch.setattr(settings, "NODES", "1+1")
    begin()
    torchs, ours = network(), network()
    model = Torchs(torchs, bucket_cap_mb=CAP)
    Compression(model, make(name), exchange=exchange)
    train(model, range(4), comm.rank)
    with on_nodes(comm, "1+1") as apart:
        model = Ours(ours, apart, bucket_cap_mb=CAP)
        train(model, range(1), comm.rank)  # torch's first step is not compressed
        Compression(model, make(name), exchange=exchange)
        train(model, range(1, 4), comm.rank)
    assert torch.equal(flat(torchs), flat(ours))
    assert same(comm, flat(torchs))
    assert not torch.equal(flat(torchs), flat(network()))


class Branches(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.always, self.sometimes = nn.Linear(40, 6), nn.Linear(40, 6)

    def forward(self, x: Tensor, sometimes: bool) -> Tensor:
        return self.always(x).sum() + (self.sometimes(x).sum() if sometimes else 0)


@pytest.mark.parametrize(
    "wrap",
    [
        Ours,
        partial(Torchs, find_unused_parameters=True),
        partial(Torchs, find_unused_parameters=True, gradient_as_bucket_view=True),
    ],
    ids=["ours", "torch's", "its views"],
)
@pytest.mark.thorough(but="ours")
def test_nothing_is_lost_of_what_no_rank_uses_in_some_steps(comm: MPI.Intracomm, world: Any, wrap: Any) -> None:
    model, method = Branches(), TopK(0.05)
    ddp = wrap(model)
    Compression(ddp, method)
    came, whole = torch.zeros(6, 40), torch.zeros(40)
    for step in range(6):
        ddp.zero_grad()
        inputs = torch.randint(-20, 21, (comm.size, 40), generator=torch.Generator().manual_seed(step)).float()
        ddp(inputs[comm.rank : comm.rank + 1], step % 2 == 0).backward()
        came += 0 if model.sometimes.weight.grad is None else model.sometimes.weight.grad
        whole += inputs.mean(0) if step % 2 == 0 else 0
    left = sum(comm.allgather(method.unsent.kept["sometimes.weight"]))
    assert left.any()
    assert torch.equal(came + left, whole.expand(6, -1))
