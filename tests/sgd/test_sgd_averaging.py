"""Ranks that train on their own and are averaged: the laws of elastic averaging, gossip and local SGD."""

import copy
from pathlib import Path
from typing import Any

import pytest
from mpi4py import MPI

from hpcdl.errors import MismatchError
from hpcdl.sgd import Pace, matching

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import Tensor, nn  # noqa: E402
from training import assert_trained_alike, build, flat, make_run, network, noise, same, train  # noqa: E402

from hpcdl.sgd import ElasticAveraging, Gossip, LocalSGD  # noqa: E402
from hpcdl.torch import load_checkpoint, save_checkpoint  # noqa: E402
from hpcdl.torch.optim.fast_import import light  # noqa: E402
from hpcdl.train import Recipe  # noqa: E402
from hpcdl.train.config import ElasticConfig, GossipConfig, LocalConfig  # noqa: E402

pytestmark = pytest.mark.ranks(3)

Sgd = light(torch.optim.SGD)


def everybody(comm: MPI.Intracomm, model: nn.Module) -> Tensor:
    """The ranks' parameters, one rank a row."""
    return torch.stack(comm.allgather(flat(model)))


def scattered(comm: MPI.Intracomm, model: nn.Module) -> Tensor:
    """Whole numbers, others on each rank: sums and halves of them are exact. The ranks' parameters behind it."""
    random = torch.Generator().manual_seed(comm.rank)
    with torch.no_grad():
        for each in model.parameters():
            each.copy_(torch.randint(-1000, 1000, each.shape, generator=random))
    return everybody(comm, model)


def centre_of(elastic: ElasticAveraging) -> Tensor:
    """In the order of the model's parameters."""
    return torch.cat([elastic.centre[name].flatten() for name, _ in elastic.model.named_parameters()])


@pytest.mark.ranks(2, 3, 5)
@pytest.mark.thorough(but="np3")
@pytest.mark.exhaustive(only="np2")
def test_gossip_preserves_the_mean_and_partners_agree_to_the_last_bit(comm: MPI.Intracomm) -> None:
    model = network()
    gossip = Gossip(model, comm, seed=7)
    before = rows = scattered(comm, model)
    for step in range(1, 9):
        was = rows
        gossip.step()
        rows, partners = everybody(comm, model), matching(comm.size, step, 7)
        assert (rows.sum(0) == before.sum(0)).all()
        for rank, partner in enumerate(partners):
            assert (rows[rank] == (was[rank] + was[partner]) / 2).all()
    apart = [float((each.max(0).values - each.min(0).values).max()) for each in (before, rows)]
    assert apart[1] <= apart[0] / 2  # and they come together


@pytest.mark.ranks(2)
def test_gossip_knows_other_types_and_statistics(comm: MPI.Intracomm) -> None:
    model = nn.Sequential(nn.Linear(3, 4).bfloat16(), nn.Linear(4, 2).half(), nn.BatchNorm1d(2))
    gossip = Gossip(model, comm)
    with torch.no_grad():
        model[0].weight.fill_(comm.rank)
        model[1].weight.fill_(60000)  # of two such the sum is no float16
        model[2].running_var.fill_(2 + comm.rank)
        model[2].num_batches_tracked.fill_(comm.rank)
    gossip.step()
    assert (model[0].weight == 0.5).all() and model[0].weight.dtype == torch.bfloat16
    assert (model[1].weight == 60000).all()
    assert (model[2].running_var == 2.5).all()
    assert model[2].num_batches_tracked == comm.rank


@pytest.mark.ranks(2, 3)
@pytest.mark.exhaustive(only="np2")
def test_ranks_and_centre_come_together_by_the_factor_that_alpha_says(comm: MPI.Intracomm) -> None:
    p = comm.size
    model = network()
    elastic = ElasticAveraging(model, comm, every=3, moving_rate=p / 8)
    assert elastic.alpha == 0.125
    factor = 1 - (1 + p) / 8
    rows = scattered(comm, model)
    for each in elastic.centre.values():
        each.copy_(torch.randint(-1000, 1000, each.shape, generator=torch.Generator().manual_seed(1)))
    for _ in range(3):
        was = centre_of(elastic)
        assert [elastic.step() for _ in range(3)] == [False, False, True]
        now, centre = everybody(comm, model), centre_of(elastic)
        assert (now == rows - (rows - was) / 8).all()
        # p times the distance of the mean from the centre; in thirds it would not be exact.
        assert (now.sum(0) - p * centre == factor * (rows.sum(0) - p * was)).all()
        assert same(comm, centre)
        rows = now


def test_beyond_the_bound_of_alpha_is_refused(comm: MPI.Intracomm) -> None:
    bound = 2 * comm.size / (1 + comm.size)
    ElasticAveraging(network(), comm, moving_rate=bound * 0.999)
    for rate in (bound, bound * 1.5, 0.0, -0.5, float("nan")):
        with pytest.raises(ValueError, match=rf"moving_rate \S+ on {comm.size} ranks is alpha = .* below {bound:.4g}"):
            ElasticAveraging(network(), comm, moving_rate=rate)


@pytest.mark.ranks(2)
def test_the_centre_is_what_stands_for_all_and_goes_into_a_state(comm: MPI.Intracomm) -> None:
    model = nn.Sequential(network(), nn.BatchNorm1d(1)).double()
    elastic = ElasticAveraging(model, comm, every=1, moving_rate=0.5)
    scattered(comm, model)
    elastic.step()
    mine, centre = flat(model), centre_of(elastic)
    model[1].running_var.fill_(1 + comm.rank)
    with elastic.consensus():
        assert (flat(model) == centre).all()
        assert (model[1].running_var == 1.5).all()
    assert (flat(model) == mine).all() and (model[1].running_var == 1 + comm.rank).all()
    other = ElasticAveraging(copy.deepcopy(model), comm, every=1, moving_rate=0.5)
    other.load_state_dict(elastic.state_dict())
    assert (centre_of(other) == centre).all() and other.steps == 1


def test_between_two_means_ranks_are_alone(comm: MPI.Intracomm) -> None:
    model = network()
    averaging = LocalSGD(model, comm, every=4)
    before = scattered(comm, model)
    assert [averaging.step() for _ in range(3)] == [False] * 3
    assert (flat(model) == before[comm.rank]).all()
    with averaging.consensus():
        assert torch.allclose(flat(model), before.mean(0), rtol=1e-15)
    assert (flat(model) == before[comm.rank]).all()
    assert averaging.step()
    assert torch.allclose(flat(model), before.mean(0), rtol=1e-15)  # three whole numbers have no exact mean
    assert same(comm, flat(model))


@pytest.mark.ranks(2)
def test_frozen_parameters_stay_and_two_types_are_averaged(comm: MPI.Intracomm) -> None:
    model = nn.ModuleList([nn.Linear(2, 2).double(), nn.Linear(2, 2), nn.Linear(2, 2)])
    model[2].requires_grad_(False)
    averaging = LocalSGD(model, comm, every=1)
    for layer in model:
        nn.init.constant_(layer.weight, comm.rank)
    averaging.step()
    assert (model[0].weight == 0.5).all() and (model[1].weight == 0.5).all()
    assert (model[2].weight == comm.rank).all()


def go_on(averaging: Any, steps: int) -> None:
    for _ in range(steps):
        averaging.step()
    averaging.settle()


KINDS = pytest.mark.parametrize("kind", [LocalSGD, Gossip, ElasticAveraging])


@KINDS
@pytest.mark.thorough(but="LocalSGD")
def test_a_model_may_change_on_the_way_on_all_ranks(comm: MPI.Intracomm, kind: Any) -> None:
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
    model[0].requires_grad_(False)
    averaging = kind(model, comm, every=2)
    for change in (
        lambda: model[0].requires_grad_(True),
        lambda: model.double() and None,
        lambda: model.__setitem__(1, nn.Linear(4, 3).double()) or model[1],
        lambda: model.__setitem__(1, nn.Linear(4, 3).double()) or model[1],
        lambda: (
            model.load_state_dict({name: each.clone() for name, each in model.state_dict().items()}, assign=True)
            and model
        ),
        lambda: model[0].requires_grad_(False) and None,  # the others have not yet got what it has learnt
    ):
        new = change()
        scattered(comm, model)
        if new or kind is not ElasticAveraging:  # whose centre is older
            mean = everybody(comm, new or model).mean(0)
            averaging.settle()
            assert torch.allclose(flat(new or model), mean)
        scattered(comm, model)
        go_on(averaging, 2)
        assert same(comm, flat(model))
    model[1].requires_grad_(False)
    model.append(nn.Linear(3, 1 + (comm.rank == 0)).double())
    with pytest.raises(MismatchError, match=kind.__name__):
        go_on(averaging, 2)  # of three ranks one has nobody to gossip with


@KINDS
@pytest.mark.thorough(but="LocalSGD")
def test_unequal_numbers_of_steps_are_told_to_all(comm: MPI.Intracomm, kind: Any) -> None:
    averaging = kind(network(), comm, every=5)
    with pytest.raises(MismatchError, match=r"after 9 steps") as told:
        go_on(averaging, 12 if comm.rank == 0 else 9)
    assert "rank 0: " in str(told.value) and same(comm, str(told.value))


@KINDS
@pytest.mark.thorough(but="LocalSGD")
def test_who_resumes_averages_behind_the_same_steps_and_with_the_same_partners(
    comm: MPI.Intracomm, kind: Any, folder: Path
) -> None:
    models = network(), network(1)
    averaging, resumed = (kind(model, comm, every=2) for model in models)
    go_on(averaging, 3)
    save_checkpoint(folder, model=models[0], extra=averaging.state_dict(), comm=comm)
    resumed.load_state_dict(load_checkpoint(folder, model=models[1], comm=comm).extra)
    for _ in range(5):
        for model in models:
            scattered(comm, model)
        assert averaging.step() == resumed.step()
        assert (flat(models[0]) == flat(models[1])).all()


@KINDS
@pytest.mark.thorough(but="LocalSGD")
def test_bad_or_different_arguments_are_refused_by_all(comm: MPI.Intracomm, kind: Any) -> None:
    with pytest.raises(ValueError, match="every must be a positive number of steps, got 0"):
        kind(network(), comm, every=0 if comm.rank == comm.size - 1 else 4)
    with pytest.raises(MismatchError, match=kind.__name__):
        kind(network(), comm, every=4 + (comm.rank == 1))
    with pytest.raises(MismatchError):
        kind(nn.Linear(2, 2 + (comm.rank == 1)), comm)


@pytest.mark.ranks(2, 3)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_local_training_with_a_mean_in_every_step_follows_the_synchronous_one(comm: MPI.Intracomm) -> None:
    """Also where the last batch is not dealt out evenly, or leaves ranks without a sample."""
    task = noise(6 * comm.size + 1)
    options = {"recipe": Recipe(optimizer="sgd", lr=0.01, momentum=0.0), "batch_size": 4 * comm.size}
    sync = make_run(task, comm, build().double(), **options)
    local = make_run(task, comm, build().double(), mode=LocalConfig(every=1), micro_batch=2, **options)
    for training in (sync, local):
        train(training, 2)
    assert sync.progress.step == local.progress.step == 4
    assert_trained_alike(sync, local)
    assert (flat(local.model) - flat(build())).norm() > 0.01


@pytest.mark.parametrize("kind", [GossipConfig, ElasticConfig])
@pytest.mark.thorough
def test_at_the_end_all_ranks_have_what_was_evaluated(comm: MPI.Intracomm, kind: Any) -> None:
    """The slow one has held them up."""
    task = noise(48)
    options = {"recipe": Recipe(optimizer="sgd", lr=0.01), "batch_size": 4 * comm.size, "pace": Pace(0.002, 0, 5)}
    training = make_run(task, comm, build().double(), mode=kind(every=3), **options)
    epochs = train(training, 3)
    assert epochs[-1].loss < epochs[0].loss
    assert training.strategy.spread() == 0 and not training.strategy.remark.endswith("by up to 0")
    assert all(0 < epoch.communication < 1 for epoch in epochs)
    # The median: the rate is over the ranks' mean time, and a rank that begins an epoch late has a shorter one.
    # The slow rank's steps take 10 ms or more, the others' 2 ms.
    assert sorted(epoch.samples_per_s for epoch in epochs)[1] <= 48 / (4 * 0.008)


@pytest.mark.parametrize("kind", [GossipConfig, ElasticConfig, LocalConfig])
@pytest.mark.thorough
def test_a_saved_training_goes_on_to_the_bit_and_others_from_its_consensus(
    comm: MPI.Intracomm, folder: Path, kind: Any
) -> None:
    task = noise(48)

    def make(comm: MPI.Intracomm) -> Any:
        recipe = Recipe(optimizer="sgd", lr=0.01)
        return make_run(task, comm, build().double(), mode=kind(every=3), batch_size=12, recipe=recipe)

    whole, begun, again, alone = make(comm), make(comm), make(comm), make(MPI.COMM_SELF)
    train(whole, 3)
    train(begun, 3, lambda _: begun.progress.step == 5)  # between two averages, and amid an epoch
    begun.save(folder)
    assert again.resume(folder) is not None and torch.equal(flat(again.model), flat(begun.model))
    train(again, 3)
    assert torch.equal(flat(again.model), flat(whole.model)) and again.progress.step == whole.progress.step
    assert [each.loss for each in again.history] == [each.loss for each in whole.history]

    assert alone.resume(folder) is not None
    with begun.strategy.consensus():
        assert torch.equal(flat(alone.model), flat(begun.model))
    assert len(train(alone, 3)) == 2 and alone.progress.step == whole.progress.step


@pytest.mark.ranks(2)
def test_what_stands_for_all_has_the_mean_of_their_statistics(comm: MPI.Intracomm) -> None:
    model = nn.BatchNorm1d(1)
    local = LocalSGD(model, comm, every=4)
    model.running_var.fill_(1 + comm.rank)
    with local.consensus():
        assert model.running_var == 1.5
