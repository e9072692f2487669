"""Compressed gradients of a wrapped module: in true size, in whatever buckets and nodes, and never spoilt by an inf."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from mpi4py import MPI
from pretended import on_nodes

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import Tensor, nn  # noqa: E402
from training import SMALL, same  # noqa: E402

import hpcdl  # noqa: E402
from hpcdl.compress import DGC, Compression, Method, RandomK  # noqa: E402
from hpcdl.torch import DistributedDataParallel  # noqa: E402
from hpcdl.torch.optim.fast_import import light  # noqa: E402
from hpcdl.torch.optim.scaler import GradScaler  # noqa: E402


class Layers(nn.Module):
    """What comes into each layer is the gradient of each row of its weight."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first, self.second = nn.Linear(40, 12), nn.Linear(40, 6)

    def forward(self, x: Tensor) -> Tensor:
        return torch.cat([self.first(x), self.second(x)], 1).sum()


def inputs(step: int, rank: int) -> Tensor:
    """They add up without rounding, and float16 holds their sums over some steps."""
    random = torch.Generator().manual_seed(1000 * step + rank)
    return torch.randint(-20, 21, (1, 40), generator=random).float() * 16


def dgc(momentum: float = 0.0) -> DGC:
    return DGC(0.05, momentum=momentum, warmup_epochs=0)


def waiting(method: Method, comm: MPI.Intracomm, key: str) -> Tensor:
    """What all ranks have not sent of a parameter: in parts, if each has its share."""
    total = torch.zeros(12 if "first" in key else 6, 40)
    unsent = dict(method.memories())["unsent"].kept
    for kept in comm.allgather({name: value for name, value in unsent.items() if name.startswith(key)}):
        for name, value in kept.items():
            low, high = map(int, name.removeprefix(key).strip("[]").split(":")) if "[" in name else (0, total.numel())
            total.view(-1)[low:high] += value.view(-1)
    return total


@pytest.mark.ranks(2, 4)
@pytest.mark.parametrize("exchange", ["flat", "by_node"])
@pytest.mark.parametrize("average", [True, False])
@pytest.mark.thorough(but="True")
@pytest.mark.exhaustive(only=["np4", "True-by_node"])
def test_gradients_come_in_the_end_whatever_the_nodes(comm: MPI.Intracomm, exchange: str, average: bool) -> None:
    for nodes in {2: ["1+1", "2"], 4: ["2+2", "1+1+1+1", "4"]}[comm.size]:
        with on_nodes(comm, nodes) as among:
            model, method = Layers(), dgc() if average else RandomK(0.05)
            ddp = DistributedDataParallel(model, among, average=average, **SMALL)
            Compression(ddp, method, exchange=exchange)
            came, whole = torch.zeros(12, 40), torch.zeros(40)
            for step in range(4):
                ddp.zero_grad()
                ddp(inputs(step, comm.rank)).backward()
                came += model.first.weight.grad
                whole += sum(inputs(step, rank)[0] for rank in range(comm.size)) / (comm.size if average else 1)
                assert same(comm, *(each.grad for each in model.parameters()))
                assert (model.first.bias.grad == (1 if average else comm.size)).all()
            left = waiting(method, comm, "first.weight")
            assert left.any()
            assert torch.equal(came + left, whole.expand(12, -1))


@pytest.mark.ranks(2)
def test_what_another_thread_sends_meanwhile_is_not_counted(comm: MPI.Intracomm) -> None:
    if MPI.Query_thread() != MPI.THREAD_MULTIPLE:
        pytest.skip("needs MPI.THREAD_MULTIPLE")
    counts = []
    with on_nodes(comm, "1+1") as among, ThreadPoolExecutor(1) as thread:
        for length in (1, 1000):
            ddp, method = DistributedDataParallel(Layers(), among, overlap=False), dgc()

            def reduce(*arguments: object, length: int = length, usual: Any = method.reduce) -> None:
                thread.submit(hpcdl.allreduce, torch.ones(length), among).result()
                usual(*arguments)

            method.reduce = reduce  # type: ignore[method-assign]
            compression = Compression(ddp, method)
            ddp(inputs(0, comm.rank)).backward()
            counts.append(compression.told().sent_bytes)
    assert counts[0] == counts[1] > 0


@pytest.mark.ranks(2)
@pytest.mark.parametrize("given_to", ["compression", "wrapper", "both"])
@pytest.mark.thorough(but="compression")
def test_memory_is_in_true_size_whatever_the_scale(comm: MPI.Intracomm, given_to: str) -> None:
    memories = []
    for scale in (None, 1024.0):
        model, method = Layers(), dgc(momentum=0.5)
        scaler = None if scale is None else GradScaler(comm, init_scale=scale)
        wrappers = None if given_to == "compression" else scaler
        ddp = DistributedDataParallel(model, comm, average=False, scaler=wrappers, **SMALL)
        Compression(ddp, method, scaler=None if given_to == "wrapper" else scaler)
        optimiser = light(torch.optim.SGD)(ddp.parameters(), lr=2**-10)
        for step in range(5):
            optimiser.zero_grad()
            loss = ddp(inputs(step, comm.rank))
            if scaler is None:
                loss.backward()
                optimiser.step()
            else:
                scaler.scale(loss).backward()
                scaler.step(optimiser)
                scaler.update(scaler.get_scale() / 2)
        parameters = [each.detach().clone() for each in model.parameters()]
        memories.append([*method.velocity.kept.values(), *method.unsent.kept.values(), *parameters])
    assert len(memories[0]) == 4 + 2 + 4
    assert all(torch.equal(a, b) for a, b in zip(*memories, strict=True))


@pytest.mark.ranks(3)
def test_who_has_too_long_a_gradient_shortens_it_ahead_of_the_sum(comm: MPI.Intracomm) -> None:
    """To the square root of the ranks' number less than what the whole may have."""
    layer, most = nn.Linear(40, 1, bias=False), 10.0
    every = [inputs(0, rank) * (0.001 if rank == 0 else 1) for rank in range(comm.size)]
    ddp = DistributedDataParallel(layer, comm)
    Compression(ddp, DGC(1.0, momentum=0.0, clip_norm=most))
    ddp(every[comm.rank]).sum().backward()
    own = [each / comm.size for each in every]
    shortened = [each * min(1.0, most / comm.size**0.5 / float(each.norm())) for each in own]
    assert torch.equal(shortened[0], own[0]) and shortened[1].norm() < own[1].norm() / 2
    assert torch.allclose(layer.weight.grad, sum(shortened), atol=1e-5)


@pytest.mark.ranks(3)
@pytest.mark.parametrize("scaled", [True, False])
@pytest.mark.thorough(but="True")
def test_an_inf_is_seen_by_all_at_once_and_never_remembered(comm: MPI.Intracomm, scaled: bool) -> None:
    model, method = Layers(), dgc(momentum=0.5)
    scaler = GradScaler(comm, init_scale=8.0) if scaled else None
    ddp = DistributedDataParallel(model, comm, overlap=not scaled)
    Compression(ddp, method, scaler=scaler)
    for step in range(3):
        before = {(name, key): each.clone() for name, memory in method.memories() for key, each in memory.kept.items()}
        ddp.zero_grad()
        loss = ddp(inputs(step, comm.rank)) * (torch.inf if step == 1 and comm.rank == comm.size - 1 else 1)
        (loss if scaler is None else scaler.scale(loss)).backward()
        assert [bool(each.grad.isfinite().all()) for each in model.parameters()] == [step != 1] * 4
        if step == 1:
            after = method.state_dict()
            assert all(torch.equal(after[name][key], each) for (name, key), each in before.items())
        if scaler is not None:  # the verdict of this step is asked for before the next
            scaler.step(light(torch.optim.SGD)(ddp.parameters(), lr=1.0))
            scaler.update()


@pytest.mark.ranks(3)
def test_shares_are_refused_where_nodes_differ(comm: MPI.Intracomm) -> None:
    with on_nodes(comm, "2+1") as among:
        ddp = DistributedDataParallel(nn.Linear(9, 9), among)
        with pytest.raises(ValueError, match=r"equally many ranks on all nodes, not \[2, 1"):
            Compression(ddp, dgc(), exchange="by_node")


@pytest.mark.ranks(4)
@pytest.mark.thorough
def test_what_shares_of_other_nodes_have_kept_is_not_lost_in_silence(comm: MPI.Intracomm) -> None:
    def made(nodes: str) -> Compression:
        with on_nodes(comm, nodes) as among:
            return Compression(DistributedDataParallel(nn.Linear(9, 9), among), dgc(), exchange="by_node")

    made("0,0,1,1").load_state_dict(made("0,0,1,1").state_dict())
    with pytest.raises(ValueError, match=r"saved for the nodes \[\[0, 1\], \[2, 3\]\], these are \[\[0, 2\], \[1, 3"):
        made("0,1,0,1").load_state_dict(made("0,0,1,1").state_dict())


def test_other_modules_are_refused() -> None:
    with pytest.raises(TypeError, match=r"hpcdl.torch's or torch's, not torch.nn.*Linear: wrap"):
        Compression(nn.Linear(9, 9), dgc())
