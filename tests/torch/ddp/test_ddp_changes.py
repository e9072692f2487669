"""Layers and buffers that change after wrapping: the ranks still follow one process, or all are told the name."""

import copy
import random
import threading
from typing import Any

import pytest
from mpi4py import MPI

from hpcdl.errors import MismatchError

torch = pytest.importorskip("torch", reason="torch is not installed")

from pretended import on_nodes  # noqa: E402
from torch import Tensor, nn  # noqa: E402
from training import SGD, SMALL, Branches, assert_follows, data, everything, follow, loss_of, network, same  # noqa: E402

from hpcdl.compress import Compression, TopK  # noqa: E402
from hpcdl.torch import DistributedDataParallel, DistributedOptimizer  # noqa: E402

pytestmark = pytest.mark.ranks(2)


@pytest.fixture(params=[False, True], ids=["at the end", "overlap"])
def overlap(request: pytest.FixtureRequest) -> bool:
    return bool(request.param)


def change(model: Any, choices: random.Random, seed: int) -> list[Any]:
    """Change a layer at random, and return the new parameters, which depend on the seed."""
    what, place = (
        choices.choice(["unfreeze", "unfreeze", "freeze", "replace", "add", "nothing"]),
        choices.choice([0, 2]),
    )
    torch.manual_seed(seed)
    if what in ("unfreeze", "freeze"):
        model[place].requires_grad_(what == "unfreeze")
    elif what == "replace":
        model[place] = nn.Linear(model[place].in_features, model[place].out_features).double()
        return list(model[place].parameters())
    elif what == "add":
        return list(model.append(nn.Linear(1, 1).double())[-1].parameters())
    return []


@pytest.mark.parametrize("way", ["wrapper", "overlap", "sum", "optimizer"])
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.thorough
@pytest.mark.exhaustive(but=["0-wrapper", "1-sum", "2-optimizer"])
def test_any_sequence_of_changes_follows_one_process(comm: MPI.Intracomm, way: str, seed: int) -> None:
    ends = []
    for alone in (False, True):
        choices, net = random.Random(seed), network()
        net[:3].requires_grad_(False)
        model, optimizer = net, SGD(net.parameters())
        if way == "optimizer" and not alone:
            DistributedOptimizer(optimizer, None, comm=comm, **SMALL)
        elif not alone:
            model = DistributedDataParallel(net, comm, overlap=way == "overlap", average=way != "sum", **SMALL)
        for step in range(12):
            # Under the wrapper each rank makes other new layers, and rank 0's count.
            if new := change(net, choices, step + 100 * comm.rank * (model is not net)):
                optimizer.add_param_group({"params": new})
            optimizer.zero_grad()
            loss = loss_of(model, everything(step, comm.size) if alone else data(step, comm.rank))
            (loss / comm.size if way == "sum" and not alone else loss).backward()
            optimizer.step()
        ends.append(net)
    assert_follows(comm, *ends)


@pytest.mark.parametrize("way", ["wrapper", "inner module", "eval", "optimizer"])
@pytest.mark.thorough(but="at the end-wrapper")
def test_a_converted_or_unfrozen_layer_is_averaged(comm: MPI.Intracomm, overlap: bool, way: str) -> None:
    net = network().float()
    net[0].requires_grad_(False)
    if way == "optimizer":
        model, optimizer = net, DistributedOptimizer(SGD(net.parameters()), comm=comm)
    else:
        ddp = DistributedDataParallel(net, comm, overlap=overlap, **SMALL).train(way != "eval")
        model, optimizer = net if way == "inner module" else ddp, None
    for step, act in enumerate([lambda: None, net.double, net.requires_grad_, lambda: None]):
        act()
        net.zero_grad()
        alone, dtype = copy.deepcopy(net), net[0].weight.dtype
        loss_of(model, data(step, comm.rank).to(dtype)).backward()
        loss_of(alone, everything(step, comm.size).to(dtype)).backward()
        if optimizer:
            optimizer.synchronize()
        torch.testing.assert_close(*([each.grad for each in one.parameters()] for one in (net, alone)))


def test_freezing_in_every_step_makes_no_new_buckets(comm: MPI.Intracomm) -> None:
    ddp = DistributedDataParallel(network(), comm)
    buckets = ddp.reducer.buckets
    for step in range(4):
        ddp.zero_grad()
        ddp.module[0].requires_grad_(step % 2 == 1)
        loss_of(ddp, data(step, comm.rank)).backward()
        assert ddp.reducer.buckets is buckets and (ddp.module[0].weight.grad is None) == (step % 2 == 0)


def test_a_frozen_layer_may_be_converted_with_its_old_gradient(comm: MPI.Intracomm) -> None:
    ddp = DistributedDataParallel(Branches(), comm)
    ddp(data(0, comm.rank), sometimes=True).sum().backward()
    ddp.module.sometimes.requires_grad_(False).half()
    ddp(data(1, comm.rank)).sum().backward()
    assert same(comm, ddp.module.always.weight.grad) and ddp.module.sometimes.weight.grad.dtype == torch.float16


@pytest.mark.thorough(but="at the end")
def test_a_change_on_one_rank_is_refused_by_all(comm: MPI.Intracomm, overlap: bool) -> None:
    net = network()
    net[0].requires_grad_(False)
    ddp = DistributedDataParallel(net, comm, overlap=overlap, **SMALL)
    loss_of(ddp, data(0, comm.rank)).backward()
    net[0].bias.requires_grad_(comm.rank == 1)
    with pytest.raises(MismatchError, match=r"0\.bias was unfrozen.* on rank 1, but not on rank 0"):
        loss_of(ddp, data(0, comm.rank)).backward()
    net[0].weight.requires_grad_(comm.rank == 0)
    with pytest.raises(MismatchError, match=r"'0\.weight' is missing"):
        loss_of(ddp, data(0, comm.rank)).backward()
    net.requires_grad_()
    follow(comm, ddp, network())


def test_an_unfrozen_layer_travels_as_16_bits_and_through_a_wrapped_hook(comm: MPI.Intracomm) -> None:
    with on_nodes(comm, "1+1") as apart:
        layer, names = nn.Linear(1, 1), set()
        layer.weight.requires_grad_(False)
        ddp = DistributedDataParallel(layer, apart, wire_dtype=torch.bfloat16)
        plain = ddp.reducer.hook
        ddp.reducer.hook = lambda bucket: (names.update(slot.name for slot in bucket.slots), plain(bucket))
        layer.requires_grad_()
        ddp(torch.tensor([1.001 + 2 * comm.rank])).backward()
        assert layer.weight.grad == 2 and names == {"weight", "bias"}


def test_compression_loses_nothing_of_an_unfrozen_layer_and_refuses_a_replaced_one(comm: MPI.Intracomm) -> None:
    net = nn.Sequential(nn.Linear(200, 100, bias=False), nn.Linear(100, 200, bias=False))
    net[0].requires_grad_(False)
    ddp = DistributedDataParallel(net, comm)
    compression = Compression(ddp, TopK(0.25))
    alone = copy.deepcopy(net)
    sums = [torch.zeros_like(each) for each in net.parameters()]
    for step in range(9):  # the later ones have no gradient, and send what was kept
        for each in (net, alone):
            each[0].requires_grad_(step > 0)
        ddp.zero_grad()
        (ddp(torch.linspace(0, 1 + comm.rank, 200)).sum() * (step < 2)).backward()
        (alone(torch.linspace(0, 1.5, 200)).sum() * (step < 2)).backward()
        sums = [
            total if each.grad is None else total + each.grad
            for total, each in zip(sums, net.parameters(), strict=True)
        ]
        assert step or compression.residual_norm() > 0
    torch.testing.assert_close(sums, [each.grad for each in alone.parameters()], atol=1e-4, rtol=1e-4)
    net[1] = nn.Linear(100, 3, bias=False)
    with pytest.raises(RuntimeError, match=r"1\.weight was replaced or converted, but Compression"):
        ddp(torch.ones(200))


def test_same_result_refuses_an_unfrozen_layer(comm: MPI.Intracomm) -> None:
    net = network()
    net[0].requires_grad_(False)
    ddp = DistributedDataParallel(net, comm, same_result=True)
    loss_of(ddp, data(0, comm.rank)).backward()
    net.requires_grad_()
    with pytest.raises(RuntimeError, match=r"0\.weight was unfrozen.*same_result=True: wrap the module again"):
        loss_of(ddp, data(0, comm.rank))


class Cached(nn.Linear):
    """Its cache of positions grows with the longest sequence."""

    def __init__(self, persistent: bool) -> None:
        super().__init__(1, 1)
        self.register_buffer("positions", torch.arange(2.0), persistent=persistent)
        self.register_buffer("last", torch.zeros(()))

    def forward(self, length: int) -> Tensor:
        if length > len(self.positions):
            self.positions = torch.arange(float(length))
        self.last = torch.tensor(float(length))
        return super().forward(self.positions[:length, None]).sum()


@pytest.mark.parametrize("persistent", [False, True])
@pytest.mark.thorough(but="False")
def test_buffers_may_be_replaced_and_grow(comm: MPI.Intracomm, persistent: bool) -> None:
    ddp = DistributedDataParallel(Cached(persistent), comm)
    ddp(5).backward()
    with torch.inference_mode():
        ddp(7)
    ddp.module.bias.sum().backward()  # the buffers are inference tensors now
    ddp.module.positions = torch.arange(7.0)
    ddp(3 + comm.rank).backward()
    assert ddp.module.last == 3
    if persistent:
        with pytest.raises(MismatchError, match=r"buffer positions is float32 \(8,\).* on rank 0 and float32 \(9,\)"):
            ddp(8 + comm.rank).backward()
    else:
        ddp.zero_grad()
        ddp(8 + comm.rank).backward()
        assert ddp.module.positions.tolist() == list(range(8 + comm.rank)) and ddp.module.last == 8
        assert ddp.module.bias.grad == 8.5


@pytest.mark.thorough(but="at the end")
def test_the_inner_module_may_use_only_layers_that_were_unfrozen(comm: MPI.Intracomm, overlap: bool) -> None:
    ours, alone = network().requires_grad_(False), network()
    ddp = DistributedDataParallel(ours, comm, overlap=overlap, **SMALL)
    assert not any(each.requires_grad for each in ours.parameters())
    for net in (ours, alone):
        net.requires_grad_(False)[2].requires_grad_(True)
    follow(comm, ddp.module, alone)


@pytest.mark.parametrize("other", ["hook", "wrapper", "optimizer"])
@pytest.mark.thorough(but="hook")
def test_no_bucket_starts_while_others_still_use_its_gradients(comm: MPI.Intracomm, other: str) -> None:
    net, started, early = network(), threading.Event(), []
    if other == "optimizer":  # its hooks come first, but it moves gradients between buckets
        _optimizer = DistributedOptimizer(SGD(net.parameters()), comm=comm)
    ddp = DistributedDataParallel(net, comm, overlap=True, bucket_cap_mb=0)
    allreduce = ddp.reducer.hook
    ddp.reducer.hook = lambda bucket: (started.set(), allreduce(bucket))
    model = DistributedDataParallel(ddp, comm, overlap=True) if other == "wrapper" else ddp
    if other == "hook":
        net[-1].bias.register_post_accumulate_grad_hook(lambda _: early.append(started.wait(0.05)))
    else:
        net[0].weight.register_hook(lambda _: early.append(started.wait(0.05)))
    follow(comm, model, network(), between=lambda _: started.clear(), steps=2)
    assert early == [False, False]
