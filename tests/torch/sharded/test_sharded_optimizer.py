"""Steps of a ShardedOptimizer are steps of one process on the batches of all ranks."""

import copy
import errno
import os
import random
import warnings
from functools import partial

import pytest

import hpcdl
from hpcdl.errors import MismatchError

torch = pytest.importorskip("torch", reason="torch is not installed")

from sharding import ADAMW, FUSED, SGD, WHOLE, Network, Twins, act, close, placed, words  # noqa: E402
from torch import nn, optim  # noqa: E402
from torch.multiprocessing.reductions import StorageWeakRef  # noqa: E402
from torch.nn.utils import clip_grad_norm_  # noqa: E402

from hpcdl.torch import (  # noqa: E402
    DistributedDataParallel,
    DistributedOptimizer,
    ExactGradients,
    GradScaler,
    ShardedOptimizer,
    broadcast_optimizer_state,
    broadcast_parameters,
    check_consistent,
)
from hpcdl.torch.optim.fast_import import light  # noqa: E402
from hpcdl.torch.sharded import block, wrapped  # noqa: E402

everywhere = pytest.mark.parametrize("placement", ["shared", "private", "nodes"])
two = pytest.mark.ranks(2)
pytestmark = pytest.mark.ranks(3)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    """The test network then has several tiles, and gradients on both sides of "large"."""
    for name, value in {"TILE": 192, "LARGE_BYTES": 200, "CACHE_BYTES": 0}.items():
        monkeypatch.setattr(block, name, value)


class Normalised(optim.SGD):
    """A subclass that needs whole tensors, counts its steps, and assigns to .data."""

    def step(self):
        for group in self.param_groups:
            group["count"] = group.get("count", 0) + 1
            for each in group["params"]:
                if each.grad is not None:
                    each.data = each.data - group["lr"] / group["count"] * each.grad / (each.grad.norm() + 1)


@everywhere
@pytest.mark.ranks(1, 3, 4)
@pytest.mark.parametrize("make", [SGD, FUSED, WHOLE], ids=["sgd", "adamw", "lars"])
@pytest.mark.thorough
@pytest.mark.exhaustive(but=["sgd-shared-np3", "adamw-nodes-np1", "lars-nodes-np1"])
def test_any_loop_follows_the_plain_one(comm, placement, make, request):
    with placed(comm, placement) as (own, options):
        for seed in range(2 if request.config.getoption("--all") else 1):
            twins, dice = Twins(own, make, **options), random.Random(f"{seed} {placement} {comm.size}")
            for _ in range(50):
                act(twins, dice)
                twins.check()
            twins.train(1).check()
            assert check_consistent(twins.ours, own) is None
        if placement != "nodes" or comm.size == 4:
            assert twins.optimizer.shares_parameters == (placement != "private" and comm.size > 1)


@pytest.mark.parametrize("make", [SGD, FUSED], ids=["sgd", "adamw"])
@pytest.mark.ranks(2, 5)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="sgd-np2")
def test_a_loop_that_never_reads_gradients_follows_the_plain_one(comm, make):
    """There a rank does not copy the gradients that only it reads."""
    twins, dice = Twins(comm, make), random.Random(comm.size)
    for _ in range(80):
        act(twins, dice, reads=False)
        twins.check()
    assert twins.optimizer._coordinator.shards.has_uncopied_gradients == (comm.size > 1)


@two
@pytest.mark.parametrize("kind", [*wrapped.ELEMENTWISE, optim.Adafactor, Normalised, light(optim.Adam)])
@pytest.mark.thorough(but="SGD")
def test_every_optimiser_follows_the_plain_one_and_has_its_state(comm, kind):
    twins = Twins(comm, partial(kind, lr=0.01), independent=kind is Normalised or None).train()
    twins.check()
    assert wrapped.is_elementwise(twins.inner) == (kind not in (optim.Adafactor, Normalised))
    ours, theirs = twins.optimizer.state_dict(), twins.reference.state_dict()
    close(ours["state"], theirs["state"])
    assert ours["param_groups"] == theirs["param_groups"]
    twins.optimizer.load_state_dict(copy.deepcopy(theirs))
    twins.train(2).check(1e-7)  # NAdam and ASGD keep float32 scalars, which loading widens


@two
@pytest.mark.parametrize("kind", [optim.SparseAdam, optim.SGD, optim.Adagrad])
@pytest.mark.thorough(but="SparseAdam")
def test_sparse_gradients(comm, kind):
    def network(seed):
        model = Network(seed, sparse=True).requires_grad_(False)
        model.embedding.requires_grad_(True)
        return model

    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Sparse invariant")
        Twins(comm, partial(kind, lr=0.1), network).train().check()


@two
def test_muon_beside_adamw(comm):
    twins = Twins(comm, lambda _: ADAMW([*_][2:4]))
    muons = [optim.Muon([model.expert.weight]) for model, _ in twins.both]
    muons[0] = ShardedOptimizer(muons[0], twins.ours, comm=comm)
    for _ in range(2):
        twins.train(1)
        for each in muons:
            each.step()
            each.zero_grad()
    twins.check(1e-3)  # Muon computes in bfloat16


@two
@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore")
def test_a_model_may_be_compiled_on_one_rank_between_backward_passes(comm):
    twins = Twins(comm)
    twins.backward()
    if comm.rank == 0:
        twins.ours.expert.compile(backend="aot_eager")
    twins.backward()
    twins.step()
    twins.train(1).check()


def test_the_state_is_divided_and_a_node_has_one_copy(comm):
    twins = Twins(comm, ADAMW).train(1)
    trainable = sum(each.numel() for each in twins.ours.parameters() if each.requires_grad)
    held = comm.allgather(sum(each["exp_avg"].numel() for each in twins.optimizer.state.values()))
    assert sum(held) == trainable
    assert max(held) <= trainable / comm.size + 64 * 7
    assert len({each.untyped_storage().data_ptr() for each in twins.ours.parameters()}) == 9  # for safetensors


@pytest.mark.parametrize("make", [SGD, WHOLE], ids=["cut", "dealt"])
@pytest.mark.thorough(but="cut")
def test_fewer_elements_than_ranks_and_mixed_types(comm, make):
    kinds = [(1, torch.float32), (0, torch.float32), (3, torch.float64), ((2, 2), torch.float32)]
    ours, plain = ([nn.Parameter(torch.ones(shape, dtype=kind)) for shape, kind in kinds] for _ in range(2))
    for parameters, optimizer, weight in (
        (ours, ShardedOptimizer(make(ours), comm=comm), comm.rank),
        (plain, make(plain), (comm.size - 1) / 2),
    ):
        for _ in range(3):
            optimizer.zero_grad()
            sum(weight * each.square().sum() for each in parameters).backward()
            optimizer.step()
    close(ours, plain, 1e-6)


@everywhere
@pytest.mark.ranks(3, 4)
@pytest.mark.parametrize("make", [SGD, partial(Normalised, lr=0.1)], ids=["cut", "dealt"])
@pytest.mark.thorough(but="cut-shared-np3")
@pytest.mark.exhaustive(but=["shared-np3", "cut-shared"])
def test_master_weights_keep_updates_that_bfloat16_would_lose(comm, placement, make):
    with placed(comm, placement) as (own, options):
        ours, plain = nn.Parameter(torch.ones(300, dtype=torch.bfloat16)), nn.Parameter(torch.ones(300))
        pairs = (ours, ShardedOptimizer(make([ours]), comm=own, independent=True, **options)), (plain, make([plain]))
        for step in range(12):
            for parameter, optimizer in pairs:
                optimizer.zero_grad()
                (parameter.float().sum() * 2.0**-6).backward()
                optimizer.step()
                if step == 5:
                    parameter.data[:7] = 0.5
        close(pairs[0][1].state_dict()["master_weights"][0], plain.detach(), 1e-6)
        assert ours.equal(plain.bfloat16())
        assert (ours != 1).all()


@pytest.mark.parametrize("clips", [False, True])
@pytest.mark.thorough(but="False")
def test_aliases_of_gradients_that_only_one_rank_keeps(comm, clips):
    ours, plain = ([nn.Parameter(torch.linspace(0, 1, 200).double()) for _ in range(4)] for _ in range(2))
    sharded, reference = ShardedOptimizer(SGD(ours), comm=comm), SGD(plain)
    for step in range(4):
        for parameters, optimizer, weight in (ours, sharded, comm.rank), (plain, reference, (comm.size - 1) / 2):
            sum((weight + number) * each.square().sum() for number, each in enumerate(parameters)).backward()
            for alias in [each.grad.detach() for each in parameters] if clips and step == 2 else ():
                alias.clamp_(max=1)
            optimizer.step()
            for each in parameters[: 1 + step]:
                each.grad.data.zero_()
    close(ours, plain)


def test_a_model_that_has_no_truth_value_is_clipped(comm):
    class LikeCompiled(nn.Linear):
        def __len__(self):
            raise TypeError("does not support len()")

    model = LikeCompiled(3, 1, bias=False)
    optimizer = ShardedOptimizer(SGD(model.parameters()), model, comm=comm, reduced=True)
    model(torch.tensor([0.0, 3, 4])).backward()
    assert optimizer.clip_grad_norm_(1) == 5


def test_gradients_of_many_pages_are_kept_and_later_moved(comm, monkeypatch):
    monkeypatch.setattr(block, "TILE", 4096)
    ours, plain = ([nn.Parameter(torch.linspace(0, 1, 5001).double()) for _ in range(7)] for _ in range(2))
    sharded, reference = ShardedOptimizer(SGD(ours), comm=comm), SGD(plain)
    for step in range(4):
        for parameters, optimizer, weight in (ours, sharded, comm.rank), (plain, reference, (comm.size - 1) / 2):
            optimizer.zero_grad()
            sum((weight + number) * each.square().sum() for number, each in enumerate(parameters)).backward()
            if step == 2:
                clip_grad_norm_(parameters, 1)
            optimizer.step()
            parameters[step].detach().numpy()[2500] = 7
    close(ours, plain)


@everywhere
@pytest.mark.ranks(3, 4)
@pytest.mark.thorough(but="shared")
@pytest.mark.exhaustive(only=["np4", "nodes"])
def test_torchs_clipping_acts_on_the_mean(comm, placement):
    with placed(comm, placement) as (own, options):
        twins = Twins(own, **options)
        for step in range(4):
            twins.backward()
            close(*(clip_grad_norm_(model.parameters(), 0.2) for model, _ in twins.both))
            for model, optimizer in twins.both:
                nn.utils.clip_grad_value_(model.parameters(), 0.03)
                model.head.bias.grad.data.clamp_(min=0)
                optimizer.step()
                model.zero_grad()
                model.frozen.requires_grad_(step > 0)
        twins.check()


@two
def test_gradients_used_on_one_rank_alone_are_an_error_that_loses_nothing(comm):
    twins = Twins(comm)
    twins.backward()
    if comm.rank == 0:  # none of these needs the mean
        assert twins.ours.to("cpu").head.bias.grad.shape == (11,)
    with pytest.raises(MismatchError, match=r"(?s)rank 0: a use of .grad.*rank 1: step.*synchronize"):
        twins.optimizer.step() if comm.rank else twins.ours.head.bias.grad.norm()
    twins.step()
    twins.check()

    kept = twins.ours.head.bias.grad
    close(copy.deepcopy(kept), twins.plain.head.bias.grad)
    twins.train(1, no_expert=[1])
    with pytest.raises(RuntimeError, match=r"head\.bias was cleared"):
        kept.sum()
    with pytest.raises(MismatchError, match=r"expert\.weight has a gradient on some ranks only"):
        clip_grad_norm_(twins.ours.parameters(), 1)


@two
@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.thorough(but="False")
def test_gradients_that_the_program_writes_are_averaged(comm, in_place):
    twins = Twins(comm).train(1)
    for model, optimizer in twins.both:
        for each in model.parameters():
            value = comm.rank if model is twins.ours else 0.5
            if not in_place:
                each.grad = torch.full_like(each, value)
            elif each.grad is not None:
                each.grad.add_(value)
        optimizer.step()
    twins.check()


@two
@pytest.mark.parametrize("placement", ["shared", "private"])
@pytest.mark.parametrize("kind", ["torch", "hpcdl"])
@pytest.mark.thorough(but="torch-shared")
def test_an_overflow_on_one_rank_skips_the_step_on_all(comm, placement, kind):
    twins = Twins(comm, FUSED, partial(Network, dtype=torch.float32), share_parameters=placement == "shared")
    scaler = GradScaler(comm, init_scale=1024) if kind == "hpcdl" else torch.amp.GradScaler("cpu", 1024.0)
    for step in range(4):
        overflow = float("inf") if (step, comm.rank) == (1, 1) else 1.0
        twins.backward(scale=scaler.scale(torch.tensor(overflow)))
        if step > 1:
            scaler.unscale_(twins.optimizer)
            close(twins.optimizer.clip_grad_norm_(0.1), clip_grad_norm_(twins.plain.parameters(), 0.1), 1e-5)
        scaler.step(twins.optimizer)
        scaler.update()
        if step != 1:
            twins.reference.step()
        for model, _ in twins.both:
            model.zero_grad()
    twins.check(1e-5)
    assert scaler.get_scale() == 512
    assert kind == "torch" or scaler.culprit.rank == 1


@two
@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("when", ["before", "after", "after, of the inner one"])
@pytest.mark.thorough(but="before")
def test_schedulers_hooks_closures_and_new_groups(comm, when):
    ours, plain, calls = Network(), Network(), []
    inner, reference = (SGD(model.convolution.parameters()) for model in (ours, plain))
    schedule = partial(optim.lr_scheduler.ExponentialLR, gamma=0.7)
    inner.register_step_pre_hook(lambda *_: calls.append("pre"))
    scheduler = schedule(inner) if when == "before" else None
    optimizer = ShardedOptimizer(inner, comm=comm)
    optimizer.register_step_post_hook(lambda *_: calls.append("post"))
    schedulers = scheduler or schedule(optimizer if when == "after" else inner), schedule(reference)
    ours.expert.bias.data += comm.rank
    for step in range(4):

        def closure(model, ranks, step=step):
            model.zero_grad()
            (loss := sum(model(words(step, rank)) for rank in ranks) / len(ranks)).backward()
            return loss

        if step == 0:
            optimizer.add_param_group({"params": ours.expert.parameters(), "lr": 0.2})
            reference.add_param_group({"params": plain.expert.parameters(), "lr": 0.2})
        loss = (inner if step == 2 else optimizer).step(partial(closure, ours, [comm.rank]))
        close(comm.allreduce(loss.item()) / 2, reference.step(partial(closure, plain, [0, 1])).item())
        for each in schedulers:
            each.step()
    close(ours.state_dict(), plain.state_dict())
    assert calls == ["pre", "post"] * 4
    assert isinstance(optimizer, optim.Optimizer)


@pytest.mark.parametrize("make", [ADAMW, WHOLE], ids=["cut", "dealt"])
@pytest.mark.thorough(but="cut")
def test_all_ranks_start_with_the_state_that_rank_0_has(comm, make):
    twins = Twins(comm, make)
    for _ in range(2):
        twins.backward()
        twins.reference.step()
    twins.ours = Network(comm.rank)
    inner = make(twins.ours.parameters())
    if comm.rank == 0:
        twins.ours.load_state_dict(twins.plain.state_dict())
        inner.load_state_dict(copy.deepcopy(twins.reference.state_dict()))
    twins.optimizer = ShardedOptimizer(inner, twins.ours, comm=comm)
    twins.both = (twins.ours, twins.optimizer), twins.both[1]
    twins.optimizer.param_groups[0]["lr"] *= comm.rank + 1
    broadcast_optimizer_state(twins.optimizer, comm)
    twins.train(2).check()


@two
def test_buffers_are_rank_0s_after_a_step(comm):
    model, x = nn.BatchNorm1d(3), torch.arange(12.0).view(4, 3)
    optimizer = ShardedOptimizer(SGD(model.parameters()), model, comm=comm)
    model(x + 100 * comm.rank).square().sum().backward()
    optimizer.step()
    close(model.running_mean, 0.1 * x.mean(0), 1e-6)


@two
@pytest.mark.parametrize("told", [True, False])
@pytest.mark.parametrize("wrapper", ["hpcdl", "torch"])
@pytest.mark.thorough(but="hpcdl-True")
def test_a_model_under_ddp(comm, world, wrapper, told):
    ours, plain = Network(comm.rank), Network()
    ddp = DistributedDataParallel(ours, comm) if wrapper == "hpcdl" else nn.parallel.DistributedDataParallel(ours)
    optimizer, reference = (
        ShardedOptimizer(SGD(ddp.parameters()), ddp if told else None, comm=comm),
        SGD(plain.parameters()),
    )
    for step in range(3):
        with ddp.no_sync():
            ddp(words(step + 9, comm.rank)).backward()
        ddp(words(step, comm.rank)).backward()
        (sum(plain(words(each, rank)) for each in (step, step + 9) for rank in (0, 1)) / 2).backward()
        for model, each in (ours, optimizer), (plain, reference):
            clip_grad_norm_(model.parameters(), 0.5)
            each.step()
            each.zero_grad()
    close(ours.state_dict(), plain.state_dict())


@pytest.mark.parametrize("placement", ["shared", "private"])
@pytest.mark.parametrize("make", [SGD, FUSED, WHOLE], ids=["sgd", "adamw", "lars"])
@pytest.mark.thorough(but="sgd")
@pytest.mark.exhaustive(but=["sgd-shared", "adamw-private"])
def test_exact_sums_give_the_bits_of_the_unsharded_step(comm, placement, make):
    def trained(is_sharded):
        model = Network(dtype=torch.float32)
        optimizer = make([*model.parameters()][::-1])
        clip = partial(clip_grad_norm_, [*model.parameters()])
        if is_sharded:
            shares = placement == "shared"
            optimizer = ShardedOptimizer(optimizer, model, comm=comm, reduced=True, share_parameters=shares)
            clip = optimizer.clip_grad_norm_
        exact = ExactGradients(model, comm)
        for step in range(4):
            for part in exact.parts([words(step, number) for number in range(3)]):
                model(part, expert=step != 2).backward()
            clip(0.5)
            optimizer.step()
        return model.state_dict()

    close(trained(True), trained(False), 0)


# ---- writes to parameters --------------------------------------------------------------------------------------------


@everywhere
@pytest.mark.ranks(3, 4)
@pytest.mark.parametrize("how", ["in place", "through data", "assigned"])
@pytest.mark.thorough(but="in place")
@pytest.mark.exhaustive(but=["shared-np3", "assigned-private-np3", "assigned-nodes-np3"])
def test_unequal_writes_are_an_error_until_they_are_mended(comm, placement, how):
    with placed(comm, placement) as (own, options):
        twins = Twins(own, **options).train(1)
        weight = twins.ours.expert.weight
        if comm.rank == 1 and how == "assigned":
            weight.data = weight.data + 1
        elif comm.rank == 1:
            (weight.detach() if how == "in place" else weight.data)[2, 3] += 1
        comm.Barrier()
        close(weight[2, 3], twins.plain.expert.weight[2, 3] + (comm.rank == 1))
        with pytest.raises(MismatchError, match=r"expert\.weight was written to.*rank 1.*broadcast_parameters"):
            twins.optimizer.step()
        broadcast_parameters(twins.ours, own)
        twins.train(2).check()


@two
def test_one_rank_may_swap_other_weights_in_while_the_other_goes_on(comm):
    twins = Twins(comm).train(1)
    for _ in range(2):
        if comm.rank == 0:
            kept, other = copy.deepcopy(twins.ours.state_dict()), Network(7)
            twins.ours.load_state_dict(other.state_dict())
            close(twins.ours(words(0, 0)), other(words(0, 0)))
            twins.ours.load_state_dict(kept)
        twins.train(1).check()


@two
def test_max_norm_is_right_or_refused(comm):
    twins = Twins(comm, network=partial(Network, max_norm=1.0))
    for model, optimizer in twins.both:
        model(words(0, 0)).backward()
        optimizer.step()
    twins.check()
    twins.ours(words(1, comm.rank)).backward()
    with pytest.raises(MismatchError, match=r"embedding\.weight was written to.*max_norm"):
        twins.optimizer.step()


@two
def test_a_graph_from_before_a_step_is_refused_as_by_torch(comm):
    twins = Twins(comm)
    loss = twins.ours(words(0, 0))
    twins.train(1)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


@two
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_cannot_disturb_the_training(comm):
    twins = Twins(comm).train(1)
    twins.backward()
    if not (child := os.fork()):
        try:
            twins.ours(words(0, 0)).backward()
            twins.ours.head.bias.data.fill_(9)
            twins.ours.zero_grad(set_to_none=False)
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    twins.step()
    twins.check()


# ---- placement and traffic -------------------------------------------------------------------------------------------


@two
@pytest.mark.parametrize("has_room_for_parameters", [False, True])
@pytest.mark.thorough(but="False")
def test_a_short_dev_shm_leaves_private_copies(comm, monkeypatch, has_room_for_parameters):
    def full(file, offset, length):
        if offset >= length * 2 or not has_room_for_parameters:  # rank 1's gradients are the file's last third
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    hpcdl.barrier(comm)
    with monkeypatch.context() as patch, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        if comm.rank == 1:
            patch.setattr(os, "posix_fallocate", full)
        twins = Twins(comm)
    assert any("own copy of the parameters" in str(each.message) for each in caught) == (comm.rank == 0)
    assert not twins.optimizer.shares_parameters
    twins.train().check()


@pytest.mark.parametrize(
    "algorithm", [name for name in hpcdl.algorithms() if name not in ("halving", "doubling", "native")]
)
@pytest.mark.parametrize("make", [SGD, WHOLE], ids=["cut", "dealt"])
@pytest.mark.thorough(but="cut-ring")
@pytest.mark.exhaustive(only="dealt")
def test_any_algorithm(comm, algorithm, make):
    for shares in False, True:
        twins = Twins(comm, make, algorithm=algorithm, share_parameters=shares)
        twins.train(1).check()
        assert twins.optimizer.shares_parameters == shares


@everywhere
@pytest.mark.ranks(3, 4)
@pytest.mark.thorough(but="shared")
@pytest.mark.exhaustive(but="np3")
def test_an_algorithm_that_is_set_later_gives_the_same_bits(comm, placement):
    with placed(comm, placement) as (own, options):
        first, later = Twins(own, algorithm="ring", **options), Twins(own, **options)
        later.optimizer.set_algorithm("ring")
        with pytest.raises(ValueError, match="rign"):
            later.optimizer.set_algorithm("rign")
        close(*(each.train().ours.state_dict() for each in (first, later)), 0)
        later.check()


@two
def test_a_kept_gradient_is_freed_when_it_moves(comm):
    parameters, storages = [nn.Parameter(torch.ones(64)) for _ in range(2)], []
    for each in parameters:
        each.register_hook(lambda gradient: storages.append(StorageWeakRef(gradient.untyped_storage())))
    optimizer = ShardedOptimizer(SGD(parameters), comm=comm)
    sum(each.square().sum() for each in parameters).backward()
    assert sum(not each.expired() for each in storages) == 1
    optimizer.clip_grad_norm_(1)
    assert all(each.expired() for each in storages)


@pytest.mark.parametrize("make", [SGD, WHOLE], ids=["cut", "dealt"])
@pytest.mark.ranks(2, 3)
@pytest.mark.thorough(but="cut")
@pytest.mark.exhaustive(only="np2")
def test_a_step_sends_what_an_allreduce_does(comm, make):
    parameters = [nn.Parameter(torch.ones(rows, 1024)) for rows in (50, 9, 7, 3)]
    optimizer = ShardedOptimizer(make(parameters), comm=comm, algorithm="ring", share_parameters=False)
    sum(each.sum() for each in parameters).backward()
    before = hpcdl.sent_bytes()
    optimizer.clip_grad_norm_(1)
    optimizer.step()
    allreduce = 2 * (comm.size - 1) * sum(each.nbytes for each in parameters)
    assert allreduce <= comm.allreduce(hpcdl.sent_bytes() - before) <= 1.02 * allreduce


# ---- mistakes --------------------------------------------------------------------------------------------------------


@two
def test_what_cannot_be_sharded_is_refused_on_all_ranks(comm):
    def refused(kind, text, optimizer, *args, **options):
        with pytest.raises(kind, match=text):
            ShardedOptimizer(optimizer, *args, comm=comm, **options)

    model = Network()
    refused(TypeError, "must be a torch.optim.Optimizer", optim.SGD if comm.rank else SGD(model.parameters()))
    refused(TypeError, "LBFGS", optim.LBFGS(model.parameters()))
    refused(TypeError, "model must be", SGD(model.parameters()), model.parameters())
    refused(TypeError, "already", DistributedOptimizer(SGD(Network().parameters()), comm=comm))
    refused(ValueError, "differentiable", SGD(model.parameters(), differentiable=True))
    refused(ValueError, "rign", SGD(model.parameters()), algorithm="rign")
    refused(MismatchError, "same arguments", SGD(model.parameters()), reduced=bool(comm.rank))
    refused(MismatchError, r"\(3,\)", SGD([nn.Parameter(torch.ones(2 + comm.rank))]))
    refused(ValueError, "same memory", SGD([model.head.bias, nn.Parameter(model.head.bias.data)]))


@two
def test_mistakes_in_the_loop_are_errors_on_all_ranks(comm):
    twins = Twins(comm).train(1)
    twins.optimizer.param_groups[0]["lr"] += comm.rank
    with pytest.raises(MismatchError, match=r"lr of group 0 is 0\.05 on rank 0 and 1\.05 on rank 1"):
        twins.optimizer.step()
    twins.optimizer.param_groups[0]["lr"] = 0.05
    with pytest.raises(MismatchError, match="state_dict"):
        twins.optimizer.step() if comm.rank else twins.optimizer.state_dict()
    state = twins.optimizer.state_dict()
    state["state"][0]["momentum_buffer"] = torch.zeros(5)
    with pytest.raises(ValueError, match=r"momentum_buffer of temperature has shape \(5,\)"):
        twins.optimizer.load_state_dict(state)
    with pytest.raises(ValueError, match="norm_type"):
        twins.optimizer.clip_grad_norm_(1, 0)
    with pytest.raises(TypeError, match="cannot be copied"):
        copy.deepcopy(twins.optimizer)
    twins.train(1).check()

    newer = ShardedOptimizer(SGD(twins.ours.parameters()), comm=comm)
    with pytest.raises(RuntimeError, match="newer one"):
        twins.optimizer.step()
    newer.zero_grad()
    twins.ours.float()(words(0, 0)).backward()
    with pytest.raises(RuntimeError, match="convert or move the model before"):
        newer.step()


@two
@pytest.mark.parametrize("independent", [True, False])
def test_an_error_of_the_optimiser_on_one_rank_is_raised_on_all(comm, independent):
    class Failing(optim.SGD):
        def step(self):
            if comm.rank == 1:
                raise ValueError("out of luck")

    twins = Twins(comm, Failing, independent=independent)
    twins.backward()
    with pytest.raises(ValueError, match="out of luck"):
        twins.optimizer.step()


@two
@pytest.mark.skipif(not hasattr(torch.Tensor, "grad_dtype"), reason="this torch has no grad_dtype")
def test_gradients_of_another_dtype_than_their_parameters_are_refused(comm):
    model = nn.Sequential(nn.Linear(16, 16), nn.Linear(16, 16)).bfloat16()
    for each in model.parameters():
        each.grad_dtype = torch.float32
    optimizer = ShardedOptimizer(optim.SGD(model.parameters(), 0.1), model, comm=comm)
    model(torch.ones(2, 16, dtype=torch.bfloat16)).sum().backward()
    with pytest.raises(RuntimeError, match=r"0\.weight is torch\.bfloat16 and has a torch\.float32 gradient"):
        optimizer.step()


@pytest.mark.parametrize(
    ("make", "options"),
    [
        (FUSED, {}),
        (WHOLE, {"share_parameters": False, "overlap": True}),
        (partial(Normalised, lr=0.1), {"independent": True}),
        (SGD, {"independent": False}),
    ],
    ids=["shared", "overlap", "assigns", "replicated"],
)
@pytest.mark.thorough(but="shared")
def test_a_tensor_that_is_assigned_to_data_follows_the_steps_while_it_is_held(comm, make, options):
    twins, held = Twins(comm, make, **options).train(1), []
    for model, _ in twins.both:
        held.append(torch.linspace(-1, 1, 42, dtype=torch.float64))
        nn.utils.vector_to_parameters(held[-1], model.expert.parameters())
    for _ in range(2):
        twins.train(1).check()
        if not isinstance(twins.inner, Normalised):  # whose own assignment ends that
            close(*held)
            for each in held:
                each.mul_(0.5)
    held.clear()
    twins.train(1).check()
    assert not twins.optimizer._coordinator.parameters.entries[twins.ours.expert.weight].has_moved()


def test_parameters_that_are_tied_through_data_after_wrapping_are_refused(comm):
    twins = Twins(comm).train(1)
    twins.ours.expert.bias.data = twins.ours.head.bias.data[:6]
    with pytest.raises(RuntimeError, match=r"expert.bias and head.bias are two parameters in the same memory"):
        twins.optimizer.step()
