"""A training step gives the weights of torch's wrapper, whatever the program has written to buffers."""

import copy
import random
from contextlib import nullcontext

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from torch.nn.utils import prune  # noqa: E402
from training import flat, same  # noqa: E402

from hpcdl import MismatchError  # noqa: E402
from hpcdl.torch import DistributedDataParallel  # noqa: E402

pytestmark = pytest.mark.ranks(2)


class Model(nn.Module):
    """Its forward pass reads `scale`, reads and writes `centre`, and never uses `best`."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.norm, self.last = nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2)
        for name, value in ("scale", torch.ones(4)), ("centre", torch.zeros(3)), ("best", torch.tensor(9.0)):
            self.register_buffer(name, value)

    def forward(self, x):
        output = self.last((self.norm(self.first(x - self.centre)) * self.scale.clone()).tanh())
        if self.training:
            self.centre.data.lerp_(x.mean(0), 0.3)
        return output


def loss_of(model):
    return model(torch.randn(5, 3)).square().mean()


WRITES = [
    lambda model, rank: None,
    lambda model, rank: model.scale.mul_(1 + torch.rand(4) / 4),
    lambda model, rank: rank or model.scale.data.add_(0.1),
    lambda model, rank: setattr(model, "centre", torch.rand(3)),
    lambda model, rank: rank or model.best.sub_(1),
    lambda model, rank: prune.random_unstructured(model.first, "weight", 0.1),
]


def trained(wrap, rank, seed):
    model, dice = Model(), random.Random(seed)
    wrapper, optimizer = wrap(model), torch.optim.SGD(model.parameters(), 0.1)
    torch.manual_seed(rank)
    for _ in range(8):
        dice.choice(WRITES)(model, rank)
        passes = dice.choice([1, 1, 2, 3])
        if dice.random() < 0.3:  # torch broadcasts before the evaluation then, and not after it
            with torch.no_grad():
                loss_of(wrapper.eval())
            wrapper.train()
        optimizer.zero_grad()
        for left in reversed(range(passes)):
            with wrapper.no_sync() if left else nullcontext():
                loss_of(wrapper).backward()
            if left:
                dice.choice(WRITES[:4])(model, rank)
        optimizer.step()
    return flat(model)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(6))
def test_random_writes_give_the_weights_of_torchs_wrapper(comm, world, seed):
    expected = trained(nn.parallel.DistributedDataParallel, comm.rank, seed)
    torch.testing.assert_close(trained(lambda model: DistributedDataParallel(model, comm), comm.rank, seed), expected)


def test_a_model_that_trains_in_evaluation_mode_gets_the_buffers_too(comm):
    model = Model().eval()
    wrapper = DistributedDataParallel(model, comm)
    loss_of(wrapper).backward()
    model.scale.fill_(2 + comm.rank)
    loss_of(wrapper)
    assert model.scale.tolist() == [2] * 4


@pytest.mark.parametrize("alone", [0, 1])
def test_one_rank_may_evaluate_and_take_derivatives_alone(comm, alone):
    model = Model()
    wrapper = DistributedDataParallel(model, comm)
    for step in range(2):
        if comm.rank == alone:
            x = torch.ones(2, 3, requires_grad=True)
            torch.autograd.grad(wrapper.eval()(x).sum(), x)
            torch.autograd.grad(model.train()(x).sum(), x)
            with torch.inference_mode():
                loss_of(wrapper.train())
        comm.Barrier()
        model.scale.fill_(step + comm.rank)
        loss = loss_of(wrapper.train())
        assert model.scale.tolist() == [step] * 4
        if comm.rank == alone:
            loss_of(wrapper.eval())  # which is not the pass that trains
        loss.backward()


@pytest.mark.parametrize("alone", [0, 1])
def test_a_training_pass_on_one_rank_alone_raises_on_all_with_its_remedy(comm, alone):
    wrapper = DistributedDataParallel(Model(), comm)
    if comm.rank == alone:
        torch.autograd.grad(loss_of(wrapper), [*wrapper.parameters()])
    with pytest.raises(MismatchError, match=r"^call ddp.module, or eval\(\) first"):
        loss_of(wrapper).backward()


class Cached(nn.Linear):
    """Its first pass fills a cache, as that of a rotary embedding does."""

    def __init__(self):
        super().__init__(3, 2)
        self.register_buffer("angles", None, persistent=False)

    def forward(self, x):
        if self.angles is None:
            self.angles = torch.arange(2.0)
        return super().forward(x) + self.angles


def test_one_rank_may_fill_a_cache_by_evaluating_alone(comm):
    wrapper = DistributedDataParallel(Cached(), comm)
    if comm.rank == 0:
        with torch.no_grad():
            loss_of(wrapper)
    loss_of(wrapper).backward()
    assert same(comm, wrapper.module.weight.grad)


def test_ignored_buffers_leave_a_training_pass_local(comm):
    wrapper = DistributedDataParallel(Cached(), comm, ignore=["angles"])
    if comm.rank == 1:
        torch.autograd.grad(loss_of(wrapper), [*wrapper.parameters()])
    loss_of(wrapper).backward()
    assert same(comm, wrapper.module.weight.grad)


def test_the_statistics_of_batch_normalisation_leave_a_training_pass_local(comm):
    wrapper = DistributedDataParallel(nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2)), comm)
    if comm.rank == 1:
        torch.autograd.grad(loss_of(wrapper), [*wrapper.parameters()])
    comm.Barrier()
    loss_of(wrapper).backward()
    assert same(comm, wrapper.module[1].running_mean)


def test_the_statistics_of_a_frozen_layer_are_broadcast_before_they_are_read(comm):
    norm = nn.BatchNorm1d(2).eval()
    wrapper = DistributedDataParallel(nn.Sequential(nn.Linear(3, 2), norm), comm)
    norm.running_mean.fill_(comm.rank)
    assert same(comm, wrapper(torch.ones(2, 3)).detach())


def test_any_reduction_ends_an_accumulation(comm):
    model = Model()
    wrapper = DistributedDataParallel(model, comm)
    with wrapper.no_sync():
        loss_of(wrapper).backward()
    wrapper.reducer.reduce()
    model.scale.fill_(2 + comm.rank)
    loss_of(wrapper)
    assert model.scale.tolist() == [2] * 4


def test_a_rank_that_has_joined_takes_part_in_the_broadcast(comm):
    model = Model()
    wrapper, optimizer = DistributedDataParallel(model, comm), torch.optim.SGD(model.parameters(), 0.1)
    with wrapper.join():
        for step in range(1 + 2 * comm.rank):
            model.scale.fill_(step + comm.rank)
            loss = loss_of(wrapper)
            assert model.scale[0] == (step + 1 if step else 0)  # the first rank with data is the root
            loss.backward()
            optimizer.step()
    assert same(comm, flat(model))


def sharpness_aware_step(wrapper, optimizer, by_derivative):
    parameters = [*wrapper.parameters()]
    before = copy.deepcopy(parameters)
    optimizer.zero_grad()
    if by_derivative:
        slopes = torch.autograd.grad(loss_of(wrapper), parameters)
    else:
        with wrapper.no_sync():
            loss_of(wrapper).backward()
        slopes = [each.grad for each in parameters]
    for parameter, slope in zip(parameters, slopes, strict=True):
        parameter.detach().add_(slope, alpha=0.05)
    optimizer.zero_grad()
    loss_of(wrapper).backward()
    for parameter, value in zip(parameters, before, strict=True):
        parameter.detach().copy_(value.detach())
    optimizer.step()


@pytest.mark.parametrize("by_derivative", [False, True])
def test_each_rank_may_perturb_its_weights_between_two_passes_but_not_drift(comm, by_derivative):
    wrapper = DistributedDataParallel(Model(), comm)
    optimizer = torch.optim.SGD(wrapper.parameters(), 0.1)
    torch.manual_seed(comm.rank)
    for _ in range(8):
        sharpness_aware_step(wrapper, optimizer, by_derivative)
    assert same(comm, flat(wrapper))
    for parameter in wrapper.parameters():
        parameter.data += comm.rank
    with pytest.raises(MismatchError, match="not have the same parameters"):
        sharpness_aware_step(wrapper, optimizer, by_derivative)
