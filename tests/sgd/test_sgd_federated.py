"""Federated averaging: the laws of the weighted mean, whatever the number of ranks that play the clients."""

from __future__ import annotations

import copy
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from mpi4py import MPI

from hpcdl.errors import HpcdlError, MismatchError
from hpcdl.sgd import asked, deal, dropped

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import Tensor, nn  # noqa: E402
from training import build, flat, make_run, noise, same, train  # noqa: E402

from hpcdl.sgd import FederatedAveraging  # noqa: E402
from hpcdl.torch import DistributedDataParallel  # noqa: E402
from hpcdl.torch.optim.fast_import import light  # noqa: E402
from hpcdl.train import Recipe, Run  # noqa: E402
from hpcdl.train.config import FederatedConfig  # noqa: E402

pytestmark = pytest.mark.ranks(2)

Sgd = light(torch.optim.SGD)
SAMPLES = 60
X = torch.randn(SAMPLES, 5, generator=torch.Generator().manual_seed(0)).double()
CLIENTS = deal(np.arange(SAMPLES) % 10, 7, skew="labels:0.4", seed=3)


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 3)).double()


def loss(model: nn.Module, numbers: Any) -> Tensor:
    x = X[torch.as_tensor(numbers)]
    return (model(x) - x[:, :3]).square().mean()


def averaging(comm: MPI.Intracomm, model: nn.Module, clients: Any = CLIENTS, **options: Any) -> FederatedAveraging:
    options = {"optimizer": lambda module: Sgd(module.parameters(), lr=0.1), **options}
    return FederatedAveraging(model, clients, loss, comm, **options)


def test_one_step_of_all_clients_is_a_step_of_synchronous_sgd(comm: MPI.Intracomm) -> None:
    """Each on all its samples, so that batches are in proportion to their numbers."""
    assert len({len(mine) for mine in CLIENTS}) > 3
    model, alone = network(), network()
    federated, optimizer = averaging(comm, model, fraction=1.0, batch_size=None), Sgd(alone.parameters(), lr=0.1)
    for _ in range(4):
        expected = loss(alone, np.arange(SAMPLES))
        optimizer.zero_grad()
        expected.backward()
        optimizer.step()
        done = federated.round()
        assert torch.allclose(flat(model), flat(alone), rtol=1e-12, atol=1e-14)
        assert done.loss == pytest.approx(expected.item(), rel=1e-12)
        assert (done.samples, done.steps, done.dropped) == (SAMPLES, 1, ())
    assert (flat(alone) - flat(network())).norm() > 0.01


def test_clients_count_by_their_samples(comm: MPI.Intracomm) -> None:
    """One has a sample, the other three; by whole numbers."""
    x = torch.tensor([8.0, 16.0, 32.0, 64.0]).double()
    model = nn.Linear(1, 1, bias=False).double()
    nn.init.constant_(model.weight, 5)
    federated = FederatedAveraging(
        model,
        [np.array([0]), np.array([1, 2, 3])],
        lambda module, numbers: (module.weight * x[torch.as_tensor(numbers)]).sum(),
        comm,
        optimizer=lambda module: Sgd(module.parameters(), lr=1),
        fraction=1.0,
        batch_size=1,
        local_epochs=2,
    )
    done = federated.round()
    assert model.weight.item() == 5 - (1 * 16 + 3 * 224) / 4
    assert (done.samples, done.steps) == (4, 6)


@pytest.mark.ranks(2, 3)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_it_does_not_depend_on_the_number_of_ranks(comm: MPI.Intracomm) -> None:
    options = {"fraction": 0.6, "local_epochs": 2, "batch_size": 4, "drop_out": 0.3, "seed": 1}
    options |= {"optimizer": lambda module: Sgd(module.parameters(), lr=0.05, momentum=0.9)}
    together, alone = network(), network()
    ours, theirs = averaging(comm, together, **options), averaging(MPI.COMM_SELF, alone, **options)
    for number, mine, single in zip(range(5), ours, theirs, strict=False):
        assert mine._replace(loss=0) == single._replace(loss=0)
        assert mine.asked == tuple(asked(7, 0.6, number, 1)) and len(mine.asked) == 4
        assert mine.dropped == tuple(dropped(mine.asked, 0.3, number, 1))
        assert mine.samples == sum(len(CLIENTS[client]) for client in mine.asked if client not in mine.dropped)
        assert mine.loss == pytest.approx(single.loss, rel=1e-10, nan_ok=True)
        assert torch.allclose(flat(together), flat(alone), rtol=1e-10, atol=1e-13)
    assert same(comm, flat(together))


def test_who_drops_out_does_not_count_and_if_all_do_nothing_changes(comm: MPI.Intracomm) -> None:
    model = network()
    federated = averaging(comm, model, fraction=0.3, drop_out=0.7)
    seen, before = set(), flat(model)
    for done in federated:
        still = done.samples == 0
        seen.add(still)
        if still:
            assert done.dropped == done.asked and (flat(model) == before).all() and math.isnan(done.loss)
        before = flat(model)
        if seen == {True, False}:
            break


def test_statistics_are_averaged_too(comm: MPI.Intracomm) -> None:
    model = nn.Sequential(nn.BatchNorm1d(5, momentum=1.0), nn.Linear(5, 3)).double()
    clients = [np.arange(20), np.arange(20, 60)]
    averaging(comm, model, clients, fraction=1.0, batch_size=None).round()
    means = [X[:20].mean(0), X[20:].mean(0)]
    assert torch.allclose(model[0].running_mean, (means[0] + 2 * means[1]) / 3, rtol=1e-12)
    assert model[0].num_batches_tracked == 0


def test_a_layer_that_is_unfrozen_between_rounds_is_learnt_by_all(comm: MPI.Intracomm) -> None:
    model = network()
    model[0].requires_grad_(False)
    federated = averaging(comm, model, fraction=1.0)
    federated.round()
    before = flat(model[0])
    model[0].requires_grad_(True)
    federated.round()
    assert same(comm, flat(model)) and (flat(model[0]) != before).all()


def test_a_sample_that_would_be_alone_goes_with_the_batch_before(comm: MPI.Intracomm) -> None:
    model = nn.Sequential(nn.Linear(5, 3), nn.BatchNorm1d(3)).double()
    clients = [np.arange(33), np.arange(33, 40), np.arange(0)]
    done = averaging(comm, model, clients, fraction=1.0, batch_size=4).round()
    assert (done.samples, done.steps) == (40, 8) and same(comm, flat(model))


def test_what_a_client_raises_or_spoils_leaves_the_model_as_it_was_on_all_ranks(comm: MPI.Intracomm) -> None:
    model = nn.Sequential(network(), nn.BatchNorm1d(3).double())
    federated = averaging(comm, model, [np.arange(20), np.arange(20, 59), np.array([59])], fraction=1.0)
    before = [each.clone() for each in model.state_dict().values()]
    with pytest.raises(HpcdlError, match=r"round 0 .* client 2 of 1 samples: ValueError: Expected more than 1") as told:
        federated.round()
    assert same(comm, str(told.value))
    federated.clients[2], X[7] = np.arange(2), math.inf
    try:
        assert math.isnan(federated.round().loss)
    finally:
        X[7] = 0
    assert all(map(torch.equal, model.state_dict().values(), before))
    assert math.isfinite(federated.round().loss)


def test_who_goes_on_from_a_state_asks_whom_the_others_would_have_asked(comm: MPI.Intracomm) -> None:
    model = network()
    federated = averaging(comm, model)
    federated.round()
    resumed = averaging(comm, copy.deepcopy(model))
    resumed.load_state_dict(federated.state_dict())
    for _ in range(3):
        assert resumed.round() == federated.round()
    assert (flat(resumed.model) == flat(model)).all()


def test_what_is_no_federation_is_refused_by_all(comm: MPI.Intracomm) -> None:
    for options, line in (
        ({"fraction": 0}, "fraction must be above 0 and at most 1, got 0"),
        ({"local_epochs": 0}, "local_epochs must be at least 1, got 0"),
        ({"batch_size": 0}, "batch_size must be at least 1, .* got 0"),
        ({"drop_out": 1}, "drop_out must be .* below 1, got 1"),
        ({"clients": []}, "there are no clients"),
    ):
        with pytest.raises(ValueError, match=line):
            averaging(comm, network(), **(options if comm.rank else {}))
    with pytest.raises(ValueError, match=r"the model is a DistributedDataParallel, .* pass the module that"):
        averaging(comm, DistributedDataParallel(network(), comm))
    with pytest.raises(MismatchError, match="FederatedAveraging"):
        averaging(comm, network(), seed=comm.rank)


def training_of(comm: MPI.Intracomm) -> Run:
    options = {"recipe": Recipe(optimizer="sgd", lr=0.05, momentum=0.0), "batch_size": 4, "seed": 2}
    mode = FederatedConfig(clients=len(CLIENTS), fraction=0.3)
    return make_run(noise(SAMPLES), comm, build().double(), mode=mode, **options)


@pytest.mark.thorough
def test_a_saved_training_goes_on_with_the_next_round_on_any_number_of_ranks(comm: MPI.Intracomm, folder: Path) -> None:
    whole, begun, again, alone = training_of(comm), training_of(comm), training_of(comm), training_of(MPI.COMM_SELF)
    train(whole, 4)
    train(begun, 4, lambda _: begun.strategy.averaging.rounds == 3)
    begun.save(folder)
    for resumed in (again, alone):
        assert resumed.resume(folder) is not None
        train(resumed, 4)
        assert torch.allclose(flat(resumed.model), flat(whole.model), rtol=1e-12, atol=1e-14)
        assert (resumed.strategy.remark, len(resumed.history)) == (whole.strategy.remark, len(whole.history))
    assert torch.equal(flat(again.model), flat(whole.model))


@pytest.mark.thorough
def test_an_epoch_is_over_when_as_many_samples_were_seen(comm: MPI.Intracomm) -> None:
    training = training_of(comm)
    seen: list[int] = []
    epochs = train(training, 6, seen.append)
    assert sum(seen) >= 6 * SAMPLES > sum(seen) - seen[-1]
    assert [epoch.number for epoch in epochs] == [1, 2, 3, 4, 5, 6]
    assert epochs[-1].loss < epochs[0].loss
    assert training.strategy.spread() == 0
    assert training.strategy.remark == f"{len(seen)} rounds, 0 client dropouts"
