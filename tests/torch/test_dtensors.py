"""Two sites shard a model over two ranks each. `hpcdl.sgd` and the helpers give what they do without the sharding."""

import copy
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pytest

import hpcdl
from hpcdl.errors import MismatchError, UnsupportedArrayError

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from torch.distributed.device_mesh import DeviceMesh  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402
from torch.distributed.tensor import DTensor, Partial  # noqa: E402
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module  # noqa: E402

import hpcdl.torch as ht  # noqa: E402
from hpcdl import sgd  # noqa: E402

pytestmark = [pytest.mark.ranks(4), pytest.mark.thorough]
SGD = partial(torch.optim.SGD, lr=0.1, momentum=0.5)
close = partial(torch.testing.assert_close, rtol=1e-9, atol=1e-9)  # float64: only the order of sums differs


class Sites(NamedTuple):
    site: int
    between: Any
    grid: DeviceMesh
    mesh: DeviceMesh

    def model(self, how, seed=None):
        """Its rows do not divide evenly, and the last layer's second shard is empty."""
        torch.manual_seed(self.site if seed is None else seed)
        model = nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 3), nn.Tanh(), nn.Linear(3, 1)).double()
        if how == "fully_shard":
            fully_shard(model[0], mesh=self.mesh)
            fully_shard(model, mesh=self.mesh)
        elif how == "hybrid":
            fully_shard(model, mesh=self.grid)
        elif how == "tensor parallel":
            parallelize_module(model, self.mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
        return model


@pytest.fixture
def sites(comm, world, request):
    # DTensor caches by mesh, and meshes compare by their names, not by their groups.
    names = [f"{each} of {request.node.name}" for each in ("sites", "shards")]
    grid = DeviceMesh("cpu", [[0, 1], [2, 3]], mesh_dim_names=names)
    between = comm.Split(comm.rank % 2)
    yield Sites(comm.rank // 2, between, grid, grid[names[1]])
    between.Free()


def whole(tensors):
    tensors = tensors.state_dict() if isinstance(tensors, nn.Module) else tensors
    return {name: (each.full_tensor() if isinstance(each, DTensor) else each).clone() for name, each in tensors.items()}


def loss(model, seed):
    x = torch.randn(4, 5, dtype=torch.float64, generator=torch.Generator().manual_seed(int(np.sum(seed))))
    return (model(x) - 1).square().mean()


def step(model, optimizer, seed):
    optimizer.zero_grad()
    loss(model, seed).backward()
    optimizer.step()


AVERAGINGS = {
    "diloco": partial(sgd.DiLoCo, every=3, fragments=1, delay=0),
    "streaming": partial(sgd.DiLoCo, every=3, fragments=3, delay=1),
    "local": partial(sgd.LocalSGD, every=2),
    "local bf16": partial(sgd.LocalSGD, every=2, wire_dtype=torch.bfloat16),
    "elastic": partial(sgd.ElasticAveraging, every=2),
    "gossip": partial(sgd.Gossip, every=2),
}


@pytest.mark.parametrize(
    ("name", "how"), [*((name, "fully_shard") for name in AVERAGINGS), ("streaming", "tensor parallel")]
)
@pytest.mark.exhaustive(
    only=["diloco-fully_shard", "streaming-tensor parallel", "local bf16-fully_shard", "elastic-fully_shard"]
)
def test_averaging_gives_the_unsharded_model(sites, name, how):
    def trained(how):
        model, seen = sites.model(how), []
        optimizer, averaging = SGD(model.parameters(), foreach=False), AVERAGINGS[name](model, sites.between)
        for number in range(7):
            step(model, optimizer, 10 * number + sites.site)
            if number == 1:
                with torch.no_grad():  # it leaves the outermost parameters gathered
                    seen.append(loss(model, 0))
            averaging.step()
            if number == 3:
                with averaging.consensus(), torch.no_grad():
                    seen.append(loss(model, 0))
            if number == 4:
                averaging.load_state_dict(copy.deepcopy(averaging.state_dict()))
        averaging.settle()
        assert averaging.never_averaged() == set()
        return whole(model), seen

    close(trained(how), trained("plain"))


@pytest.mark.parametrize("compress", ["topk", "powersgd", "qsgd", "signsgd"])
@pytest.mark.exhaustive(only=["signsgd", "qsgd"])
def test_shards_may_be_compressed(comm, sites, compress):
    model = sites.model("fully_shard")
    optimizer, diloco = SGD(model.parameters()), sgd.DiLoCo(model, sites.between, every=2, compress=compress)
    before = loss(model, 0).item()
    for _ in range(6):
        step(model, optimizer, 0)
        diloco.step()
    diloco.settle()
    assert loss(model, 0) < before / 2
    assert ht.check_consistent(model, comm) is None


@pytest.mark.parametrize("kind", ["FederatedAveraging", "ExactFederatedAveraging"])
def test_a_site_trains_a_federated_client_together(comm, sites, kind):
    def trained(how):
        model, clients = sites.model(how), [np.arange(start, 2 * start) for start in (2, 3, 5)]
        options = {"optimizer": lambda module: SGD(module.parameters()), "fraction": 1, "batch_size": 2}
        averaging = getattr(sgd, kind)(model, clients, loss, sites.between, **options)
        losses = [averaging.round().loss for _ in range(2)]

        def spoil(client, batches):
            bias = model[0].bias.detach()
            (bias.to_local() if isinstance(bias, DTensor) else bias)[: comm.rank % 2 or how == "plain"] = torch.nan
            return 1.0, 1

        if kind == "FederatedAveraging":
            assert np.isnan(averaging.round(train=spoil).loss)
        return whole(model), losses

    close(trained("fully_shard"), trained("plain"))


@pytest.mark.parametrize("how", ["fully_shard", "tensor parallel"])
@pytest.mark.exhaustive(only="fully_shard")
def test_the_helpers_take_each_shard_from_the_roots_site(comm, sites, how):
    for ranks, root in (sites.between, 1), (comm, 3):
        model, plain = sites.model(how), sites.model("plain", seed=1)
        optimizer, reference = (torch.optim.AdamW(each.parameters(), foreach=False) for each in (model, plain))
        step(plain, reference, 0)
        if sites.site == 1:
            step(model, optimizer, 0)
        assert "'0.weight' on rank" in ht.check_consistent(model, ranks)
        ht.broadcast_parameters(model, ranks, root=root)
        ht.broadcast_optimizer_state(optimizer, ranks, root=root)
        assert ht.check_consistent(model, ranks) is None
        for pair in (model, optimizer), (plain, reference):
            step(*pair, 1)
        close(whole(model), whole(plain))


def test_shards_are_reduced_and_metrics_are_whole(comm, sites):
    model, plain = sites.model("fully_shard"), [whole(sites.model("plain", seed)) for seed in (0, 1)]
    ht.grouped_allreduce([*model.parameters()], sites.between)
    ht.grouped_iallreduce([*model.parameters()], sites.between).wait()
    close(whole(model), {name: 2 * (plain[0][name] + plain[1][name]) for name in plain[0]})
    term = DTensor.from_local(torch.tensor(float(comm.rank)), sites.mesh, [Partial()])
    assert ht.average_metrics({"sum": term}, comm) == {"sum": 3}


def test_what_would_mix_different_shards_is_refused(comm, sites):
    model = sites.model("fully_shard")
    federated = partial(sgd.FederatedAveraging, clients=[np.arange(2)], loss=loss, optimizer=SGD)
    for call in sgd.DiLoCo, sgd.LocalSGD, federated, lambda model, comm: ht.grouped_allreduce(model.parameters(), comm):
        with pytest.raises(MismatchError, match=r"rank 0 has shard \[0\].*rank 1 has shard \[1\].*comm\.Split"):
            call(model, comm=comm)
    with pytest.raises(MismatchError, match="grouped_iallreduce"):
        ht.grouped_iallreduce([*model.parameters()], comm).wait()
    for averaging in sgd.DiLoCo(model, sites.between), federated(model, comm=sites.between):
        with pytest.raises(ValueError, match=r"the state is of shard.*each rank's own"):
            averaging.load_state_dict(comm.allgather(averaging.state_dict())[comm.rank ^ 1])
    with pytest.raises(ValueError, match="a mesh of its own"):
        federated(sites.model("hybrid"), comm=sites.between)
    with pytest.raises(ValueError, match=r"0\.weight is a DTensor"):
        sgd.parameter_server(model, loss, SGD, sites.between, samples=1)
    for call in hpcdl.allreduce, hpcdl.broadcast, hpcdl.allgatherv, hpcdl.alltoall, ht.all_reduce, ht.all_gather:
        with pytest.raises(UnsupportedArrayError, match=r"DTensor.*to_local"):
            call(model[0].weight.detach(), sites.between)


def test_the_gradient_wrappers_name_a_dtensor(sites):
    model = sites.model("tensor parallel")
    for wrap in (
        partial(ht.DistributedDataParallel, model),
        partial(ht.DistributedOptimizer, SGD(model.parameters()), model.named_parameters()),
        partial(ht.ExactGradients, model),
        partial(ht.ShardedOptimizer, SGD(model.parameters()), model),
    ):
        with pytest.raises(TypeError, match=r"0\.weight is a DTensor"):
            wrap(comm=sites.between)
