"""Compressed updates on ranks: their mean, and the classes of hpcdl.sgd that send them."""

import math

import numpy as np
import pytest
import torch
from torch import nn

from hpcdl.compress import METHODS, UpdateCompression, Wire, make
from hpcdl.errors import HpcdlError, MismatchError
from hpcdl.sgd import ElasticAveraging, FederatedAveraging, Gossip, LocalSGD, backup_workers, parameter_server

OPTIONS = {"dgc": {"momentum": 0.0}, "signsgd": {"feedback": True}, "powersgd": {"rank": 1}}
SHAPES = {"matrix": (37, 101), "bias": (5,), "tiny": (1, 2), "scalar": (), "empty": (0, 3)}

pytestmark = [
    pytest.mark.ranks(2, 3, 4),
    pytest.mark.thorough(only="np4"),
    pytest.mark.exhaustive(only="np2"),
]  # the bounds on bytes and on convergence are for so few


def compression(name):
    return UpdateCompression(make(name, **OPTIONS.get(name, {})), decay=1.0)


def updates(*seeds):
    random = torch.Generator().manual_seed(hash(seeds) % 2**31)
    return {name: torch.randn(shape, generator=random) for name, shape in SHAPES.items()}


def is_same_on_all(comm, tensors):
    return len(set(comm.allgather(b"".join(each.detach().numpy().tobytes() for each in tensors)))) == 1


@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_the_means_and_the_mean_residual_add_up_to_the_mean_of_the_updates(comm):
    wire = Wire(comm)
    for name in METHODS:
        own, means = compression(name), [updates(comm.rank, step) for step in range(3)]
        for each in means:
            own.mean(each, wire)
            assert is_same_on_all(comm, each.values()), name
        kept = own.mean_state_dict(comm)["residuals"]
        for key in SHAPES:
            wanted = sum(updates(rank, step)[key] for rank in range(comm.size) for step in range(3)) / comm.size
            torch.testing.assert_close(sum(each[key] for each in means) + kept[key], wanted, rtol=0, atol=1e-5)
            assert key != "matrix" or kept[key].norm() < wanted.norm(), name
        assert own.sent_bytes <= 0.52 * own.dense_bytes, name
    wire.close()


def test_an_update_that_is_not_finite_on_one_rank_changes_the_state_of_none(comm):
    wire = Wire(comm)
    for name in ("topk", "onebit"):
        own = compression(name)
        own.mean(updates(comm.rank), wire)
        before, spoilt = dict(own.residuals), updates(comm.rank, 1)
        spoilt["bias"][0] = math.inf if comm.rank == comm.size - 1 else 0
        own.mean(spoilt, wire)
        assert spoilt["matrix"].isnan().all()
        assert all(own.residuals[key].equal(each) for key, each in before.items())
    wire.close()


# ---- averaging -------------------------------------------------------------------------------------------------------


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(60, 20), nn.BatchNorm1d(20)).double()


@torch.no_grad()
def drift(model, *seeds):
    """Change the parameters and the running mean at random, and return the change of the first matrix."""
    random = torch.Generator().manual_seed(hash(seeds) % 2**31)
    tensors = [each for each in model.parameters() if each.requires_grad] + [model[1].running_mean]
    changes = [torch.randn(each.shape, generator=random, dtype=each.dtype) for each in tensors]
    for each, change in zip(tensors, changes, strict=True):
        each.add_(change)
    return changes[0]


def total(comm, tensor):
    return sum(comm.allgather(tensor.detach()))


@pytest.mark.parametrize("name", ["topk", "onebit"])
@pytest.mark.thorough(but="topk")
def test_local_sgd_loses_nothing_and_all_ranks_continue_from_one_model(comm, name):
    model = network()
    wanted, averaging = model[0].weight.detach().clone(), LocalSGD(model, comm, every=1, compress=name)
    for step in range(3):
        wanted += total(comm, drift(model, comm.rank, step)) / comm.size
        statistics = total(comm, model[1].running_mean) / comm.size
        averaging.step()
        assert is_same_on_all(comm, model.parameters())
        torch.testing.assert_close(model[1].running_mean, statistics)
    kept = averaging.shared_state_dict()["compression"]["residuals"]["0.weight"]
    assert kept.norm() > 1
    torch.testing.assert_close(model[0].weight + kept, wanted)


@pytest.mark.parametrize("name", ["topk", "qsgd", "powersgd", "signsgd", "dgc", "bf16"])
@pytest.mark.parametrize("kind", [ElasticAveraging, Gossip])
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["np4", "qsgd", "signsgd"])
def test_easgd_and_gossip_keep_their_sum_and_bring_the_ranks_together(comm, kind, name):
    model = network()
    averaging = kind(model, comm, every=1, compress=make(name, **{"density": 0.2} if name in ("topk", "dgc") else {}))
    drift(model, comm.rank)

    def look():
        every = torch.stack(comm.allgather(model[0].weight.detach()))
        return every.sum(0) + (averaging.centre["0.weight"] if kind is ElasticAveraging else 0), every.std(0).mean()

    before = look()
    for _ in range(25):
        averaging.step()
    after = look()
    torch.testing.assert_close(after[0], before[0])
    assert after[1] < 0.4 * before[1]


@pytest.mark.parametrize("kind", [LocalSGD, ElasticAveraging, Gossip])
@pytest.mark.thorough(but="LocalSGD")
def test_layers_may_be_unfrozen_replaced_and_converted_under_compression(comm, kind):
    found = []
    for compress in (None, make("topk", density=1)):
        model = network()
        model[0].requires_grad_(False)
        averaging = kind(model, comm, every=1, compress=compress)
        for step in range(5):
            if step == 1:
                model[0].requires_grad_(True)
            if step == 2:
                torch.manual_seed(comm.rank)
                model[0] = nn.Linear(30, 20).double()
            if step == 3:
                model.float()
            drift(model, comm.rank, step)
            averaging.step()
        found.append(model.state_dict())
    torch.testing.assert_close(found[1], found[0])


@pytest.mark.parametrize("kind", [LocalSGD, ElasticAveraging, Gossip])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_a_state_dict_resumes_to_the_same_bits_and_needs_its_compression(comm, folder, kind):
    models = [network(), network()]
    first, resumed = (kind(each, comm, every=2, compress="terngrad") for each in models)
    for step in range(9):
        if step == 5:
            torch.save((models[0].state_dict(), first.state_dict()), folder / str(comm.rank))
            parameters, state = torch.load(folder / str(comm.rank))
            models[1].load_state_dict(parameters)
            resumed.load_state_dict(state)
        for averaging in (first, resumed) if step >= 5 else (first,):
            drift(averaging.model, comm.rank, step)
            averaging.step()
    torch.testing.assert_close(models[1].state_dict(), models[0].state_dict(), rtol=0, atol=0)
    with pytest.raises(ValueError, match="a run with compression"):
        kind(network(), comm).load_state_dict(state)


def test_ranks_with_different_compressions_are_refused(comm):
    with pytest.raises(MismatchError):
        LocalSGD(network(), comm, compress="topk" if comm.rank else None)


# ---- clients and workers ---------------------------------------------------------------------------------------------


def linear_loss(model, key):
    """Its gradient does not depend on the parameters."""
    return (model.weight * slope(key)).sum()


def slope(key):
    return torch.randn(8, 100, generator=torch.Generator().manual_seed(int(key)), dtype=torch.float64)


def zeros():
    model = nn.Linear(100, 8, bias=False).double()
    nn.init.zeros_(model.weight)
    return model


def sgd(module):
    return torch.optim.SGD(module.parameters(), lr=1.0)


@pytest.mark.parametrize(
    "options", [{"compress": "topk"}, {"compress": make("topk", density=0.9)}], ids=["few", "most"]
)
@pytest.mark.exhaustive(but=["few-np3", "most-np4"])
def test_each_sampled_client_keeps_what_it_has_not_sent_and_a_failed_round_changes_nothing(comm, options):
    """Short messages are gathered, and long ones summed on their ranks."""
    model, clients, trouble = zeros(), [np.array([client]) for client in range(20)], []

    def loss(model, samples):
        return linear_loss(model, samples[0]) * (trouble[0]() if trouble and comm.rank == 0 else 1)

    averaging = FederatedAveraging(model, clients, loss, comm, optimizer=sgd, fraction=0.8, **options)
    rounds = [averaging.round() for _ in range(2)]
    trouble[:] = [lambda: math.nan]
    assert math.isnan(averaging.round().loss)
    trouble[:] = [lambda: 1 / 0]
    with pytest.raises(HpcdlError, match="ZeroDivisionError"):
        averaging.round()
    trouble.clear()
    rounds.append(averaging.round())
    states = averaging.shared_state_dict()["clients"]
    times = {client: sum(client in each.asked for each in rounds) for client in states}
    assert {client: state["messages"] for client, state in states.items()} == times
    kept = sum(state["residuals"]["weight"] for state in states.values())
    assert kept.norm() > 0.1
    torch.testing.assert_close(16 * model.weight + kept, -sum(count * slope(client) for client, count in times.items()))
    assert is_same_on_all(comm, model.parameters())
    with pytest.raises(ValueError, match="shared_state_dict"):
        averaging.load_state_dict(averaging.state_dict() | {"ranks": 9})


def test_what_workers_have_pushed_and_kept_adds_up_to_their_gradients(comm):
    model, own = zeros(), UpdateCompression("topk")

    def loss(step):
        return (linear_loss(model, 10 * comm.rank + step), 1) if step < 4 else None

    parameter_server(model, loss, sgd, comm, samples=1000, n_push=2, compress=own)
    kept = total(comm, own.residuals.get("weight", torch.zeros(())))
    assert 0 < model.weight.count_nonzero() <= 16 * comm.size
    wanted = sum(slope(10 * rank + step) for rank in range(1, comm.size) for step in range(4))
    torch.testing.assert_close(kept - model.weight, wanted)


@pytest.mark.ranks(3)
def test_a_late_gradient_takes_nothing_from_the_residual(comm):
    """Each step has one of the two workers' gradients, and the other one is late."""
    model, own = zeros(), UpdateCompression("topk")
    report = backup_workers(model, lambda step: (linear_loss(model, 0), 1), sgd, comm, samples=6, compress=own)
    kept = total(comm, own.residuals.get("weight", torch.zeros(())))
    torch.testing.assert_close(kept - model.weight, comm.bcast(report.updates) * slope(0))
