"""DistributedDataParallel: training on several ranks is training on one with all their data."""

import copy
import gc
import time
import weakref
from contextlib import nullcontext
from functools import partial
from typing import Any

import numpy as np
import pytest
from mpi4py import MPI
from pretended import on_nodes

import hpcdl

torch = pytest.importorskip("torch", reason="torch is not installed")

from loaded import Numbers  # noqa: E402
from torch import Tensor, nn  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402
from training import SGD, SMALL, WIDTH, Branches, assert_follows, data, everything, flat, follow, loss_of, network, same  # noqa: E402

from hpcdl.collectives.algorithms.ring import ring  # noqa: E402
from hpcdl.comm.channel import channel  # noqa: E402
from hpcdl.torch import DistributedDataParallel, GradScaler, SyncBatchNorm  # noqa: E402
from hpcdl.torch.ddp import parallel  # noqa: E402

pytestmark = pytest.mark.ranks(2)

ADAMW = partial(torch.optim.AdamW, lr=0.01)


@pytest.fixture(params=[False, True], ids=["at the end", "overlap"])
def overlap(request: pytest.FixtureRequest) -> bool:
    return bool(request.param)


@pytest.mark.ranks(1, 2, 3)
@pytest.mark.parametrize(("set_to_none", "optimiser"), [(True, SGD), (False, ADAMW)], ids=["SGD", "AdamW"])
@pytest.mark.thorough(but="at the end-SGD-np3")
@pytest.mark.exhaustive(only="np2")
def test_ranks_follow_one_process_with_all_their_data(
    comm: MPI.Intracomm, overlap: bool, set_to_none: bool, optimiser: Any
) -> None:
    # The ranks start from different parameters: rank 0's count.
    ddp = DistributedDataParallel(network(comm.rank), comm, overlap=overlap, **SMALL)
    assert len(ddp.reducer.buckets) > 2
    follow(comm, ddp, network(0), optimiser=optimiser, set_to_none=set_to_none)


def test_gradients_lie_in_one_set_of_buckets_in_memory_of_the_node(comm: MPI.Intracomm) -> None:
    model = nn.Sequential(*(nn.Linear(300, 300) for _ in range(4)))
    ddp = DistributedDataParallel(model, comm, bucket_cap_mb=0.5, gradient_as_bucket_view=True)
    for _ in range(2):
        ddp.zero_grad()
        ddp(torch.ones(2, 300)).sum().backward()
    buckets, parameters = ddp.reducer.buckets, list(model.parameters())
    assert len(buckets) > 2
    names = [slot.name for bucket in buckets for slot in bucket.slots]
    assert names == [name for name, _ in model.named_parameters()][::-1]  # as gradients come
    assert sum(each.flat.nbytes for each in buckets) < sum(each.nbytes for each in parameters) + 64 * len(parameters)
    for bucket in buckets:
        assert channel(comm).find(bucket.flat.data_ptr(), bucket.flat.nbytes) is not None
        for slot in bucket.slots:
            assert slot.parameter.grad.data_ptr() == slot.view.data_ptr()
            assert slot.view.data_ptr() % 64 == 0
            assert slot.view.untyped_storage().data_ptr() == bucket.flat.untyped_storage().data_ptr()


@pytest.mark.thorough(but="at the end")
def test_types_never_share_a_bucket_and_a_length_may_be_0(comm: MPI.Intracomm, overlap: bool) -> None:
    kinds = "float32", "float16", "bfloat16", "float64", "complex64", "float32", "float16", "float32"
    parts = nn.ParameterList([torch.ones(length, dtype=getattr(torch, kind)) for length, kind in enumerate(kinds)])
    ddp = DistributedDataParallel(parts, comm, overlap=overlap)
    for _ in range(3):
        ddp.zero_grad()
        sum((part * number * 2 * comm.rank).sum().real.double() for number, part in enumerate(parts)).backward()
        for number, part in enumerate(parts):
            assert part.grad.dtype == part.dtype and part.grad.shape == part.shape
            assert (part.grad == number).all()  # the mean of 0 and twice that, exact in 16 bits
    for bucket in ddp.reducer.buckets:
        assert {slot.parameter.dtype for slot in bucket.slots} == {bucket.flat.dtype}


@pytest.mark.thorough
def test_parameters_stay_equal_and_runs_repeat_whatever_the_timing(comm: MPI.Intracomm) -> None:
    ends = []
    for seed in (1, 2):
        random, model = np.random.default_rng(10 * seed + comm.rank), network()
        ddp = DistributedDataParallel(model, comm, overlap=True, **SMALL)
        follow(comm, ddp, network(), steps=40, between=lambda _, random=random: time.sleep(random.exponential(3e-4)))
        ends.append(flat(model))
    assert torch.equal(*ends)


# ---- loops of any form ---------------------------------------------------------------------------------------------


def a_graph_used_twice(model: Any, x: Tensor) -> Tensor:
    loss = loss_of(model, x)
    loss.backward(retain_graph=True)
    return loss * 2


def gradients_added_up_under_no_sync(model: Any, x: Tensor) -> Tensor:
    with getattr(model, "no_sync", nullcontext)():
        loss_of(model, x + 1).backward()
        loss_of(model, x - 1).backward()
    return loss_of(model, x)


def a_backward_that_raised(model: Any, x: Tensor) -> Tensor:
    def fail(_: Tensor) -> None:
        handle.remove()
        raise ArithmeticError("on all ranks")

    handle = next(model.parameters()).register_hook(fail)
    with pytest.raises(ArithmeticError):
        loss_of(model, x).backward()
    model.zero_grad()
    return loss_of(model, x)


LOOPS = {
    "several forward passes": lambda model, x: loss_of(model, x) + 2 * loss_of(model, x + 1),
    "a graph used twice": a_graph_used_twice,
    "gradients added up under no_sync": gradients_added_up_under_no_sync,
    "a backward that raised": a_backward_that_raised,
    "the inner module on its own": lambda model, x: loss_of(getattr(model, "module", model), x),
    "all of it checkpointed": lambda model, x: loss_of(partial(checkpoint, model, use_reentrant=False), x),
}


@pytest.mark.parametrize("loss", LOOPS.values(), ids=LOOPS)
@pytest.mark.thorough(but="at the end-several forward passes")
def test_a_loop_of_any_form_follows_one_process(comm: MPI.Intracomm, overlap: bool, loss: Any) -> None:
    follow(comm, DistributedDataParallel(network(), comm, overlap=overlap, **SMALL), network(), loss=loss)


@pytest.mark.parametrize("change", ["detach_", "throw away", "exchange", "in place", "clip"])
@pytest.mark.thorough(but="at the end-detach_")
def test_users_may_do_what_they_like_with_a_gradient(comm: MPI.Intracomm, overlap: bool, change: str) -> None:
    def between(model: nn.Module) -> None:
        if change == "clip":
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            return
        for each in list(model.parameters())[::2]:
            each.grad = {
                "detach_": torch.Tensor.detach_,
                "throw away": lambda gradient: None,
                "exchange": lambda gradient: gradient * 3,
                "in place": lambda gradient: gradient.mul_(3),
            }[change](each.grad)

    ddp = DistributedDataParallel(network(), comm, overlap=overlap, **SMALL)
    follow(comm, ddp, network(), between=between, set_to_none=False)


@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.thorough(but="at the end-False")
def test_shared_weights_and_checkpoints_are_reduced_once(comm: MPI.Intracomm, overlap: bool, reentrant: bool) -> None:
    def tied() -> nn.Module:
        torch.manual_seed(0)
        shared, block = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        block.forward = partial(checkpoint, block.forward, use_reentrant=reentrant)  # computed again in backward
        return nn.Sequential(shared, block, block, shared, nn.Linear(WIDTH, 1)).double()

    ddp = DistributedDataParallel(tied(), comm, average=False, overlap=overlap, **SMALL)
    follow(comm, ddp, tied(), loss=lambda model, x: loss_of(model, x) / (comm.size if model is ddp else 1))


@pytest.mark.thorough(but="at the end")
def test_a_sum_is_the_sum_and_an_inner_no_sync_does_not_end_the_outer_one(comm: MPI.Intracomm, overlap: bool) -> None:
    layer = nn.Linear(3, 2)
    ddp = DistributedDataParallel(layer, comm, average=False, overlap=overlap)
    x = torch.full((1, 3), comm.rank + 1.0)
    for model in (layer, ddp):  # also if the inner module is called on its own
        for _ in range(2):
            ddp.zero_grad(set_to_none=False)
            with ddp.no_sync():
                with ddp.no_sync():
                    pass
                model(x).sum().backward()
            assert (layer.weight.grad == comm.rank + 1).all()
            model(x).sum().backward()
            assert (layer.weight.grad == 2 * 3).all()


@pytest.mark.thorough(but="at the end")
def test_two_networks_with_two_optimisers(comm: MPI.Intracomm, overlap: bool) -> None:
    def trained(wrap: Any, batches: Any) -> nn.Module:
        """One's loss goes through the other, which throws its gradients away."""
        torch.manual_seed(0)
        makes, judges = (wrap(nn.Linear(WIDTH, width).double()) for width in (WIDTH, 1))
        maker, judge = SGD(makes.parameters()), SGD(judges.parameters())
        for step in range(3):
            x = batches(step)
            judge.zero_grad()
            (judges(makes(x).detach()).mean() - judges(x).mean()).backward()
            judge.step()
            maker.zero_grad()
            (-judges(makes(x)).mean()).backward()
            maker.step()
        return nn.ModuleList([makes, judges])

    wrap = partial(DistributedDataParallel, comm=comm, overlap=overlap)
    ours = trained(wrap, lambda step: data(step, comm.rank))
    assert_follows(comm, ours, trained(lambda module: module, lambda step: everything(step, comm.size)))


@pytest.mark.filterwarnings("ignore:Full backward hook is firing:UserWarning")
def test_the_users_own_messages_may_be_under_way_beside_a_thread_of_ours(comm: MPI.Intracomm) -> None:
    model = nn.Sequential(*network(), SyncBatchNorm(1, comm=comm).double())
    ddp = DistributedDataParallel(model, comm, overlap=True, **SMALL)
    x, total = np.ones(1000), np.empty(1000)

    def meanwhile(*_: object) -> None:
        comm.Allreduce(x, total)
        assert (hpcdl.allreduce(x.copy(), comm) == comm.size).all()

    for layer in model:
        layer.register_full_backward_hook(meanwhile)
    alone = nn.Sequential(*network(), nn.BatchNorm1d(1).double())
    follow(comm, ddp, alone, steps=10, loss=lambda model, x: (model(x) * x[:, :1]).mean())
    assert (total == comm.size).all()


@pytest.mark.filterwarnings("ignore:This DataLoader will create")  # where a rank has one core
def test_a_data_loaders_workers_do_no_harm(comm: MPI.Intracomm) -> None:
    ddp = DistributedDataParallel(network(), comm, overlap=True)
    loader = torch.utils.data.DataLoader(Numbers(WIDTH), 2, num_workers=2, multiprocessing_context="fork")
    optimiser = SGD(ddp.parameters())
    for x in loader:
        optimiser.zero_grad()
        loss_of(ddp, x).backward()
        optimiser.step()
    assert same(comm, flat(ddp))


# ---- what not all ranks do, or have --------------------------------------------------------------------------------


def drift(model: Any) -> None:
    model[4].bias.data += 1e-12


def give_up(model: Any) -> None:
    """Catch what backward raises, and go on with the next batch."""
    x = data(0, 0).requires_grad_()
    x.register_hook(lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        loss_of(model, x).backward()


@pytest.mark.parametrize(
    ("act", "told"), [(drift, "not have the same parameters any more, as 4.bias"), (give_up, "raised on some ranks")]
)
@pytest.mark.thorough(but="at the end-drift")
def test_what_one_rank_does_alone_all_are_told_of(comm: MPI.Intracomm, overlap: bool, act: Any, told: str) -> None:
    ddp = DistributedDataParallel(network(), comm, overlap=overlap, **SMALL)
    loss_of(ddp, data(0, comm.rank)).backward()
    if comm.rank:
        act(ddp.module)

    def train() -> None:
        for _ in ddp.parameters():  # each is looked at in its turn
            loss_of(ddp, data(0, comm.rank)).backward()

    with pytest.raises(hpcdl.MismatchError, match=told):
        train()


@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.thorough(but="at the end-True")
def test_unequal_numbers_of_backward_passes_are_named_as_the_cause(comm, overlap, set_to_none):
    ddp = DistributedDataParallel(network(), comm, overlap=overlap, **SMALL)
    optimiser = torch.optim.SGD(ddp.parameters(), 0.1)

    def train():
        for step in range(9):
            optimiser.zero_grad(set_to_none)
            for _ in range(2 if step == 2 and comm.rank == 1 else 1):
                loss_of(ddp, data(step, comm.rank)).backward()
            optimiser.step()

    with pytest.raises(hpcdl.MismatchError, match=r"and rank 1 has not\. .*same number of backward passes.*no_sync"):
        train()


@pytest.mark.ranks(3)
def test_a_rank_that_leaves_out_a_synchronised_forward_is_told_of_by_all(comm: MPI.Intracomm) -> None:
    ddp = DistributedDataParallel(nn.Sequential(nn.Linear(WIDTH, 2), SyncBatchNorm(2, comm=comm)), comm)
    ddp(torch.ones(4, WIDTH)).sum().backward()
    ddp.train(comm.rank != 0)
    with pytest.raises(hpcdl.MismatchError, match=r"(?s)rank 0: allreduce.*ranks 1-2: allgather"):
        ddp(torch.ones(4, WIDTH)).sum().backward()


def test_ranks_whose_parameters_may_differ_train_on(comm: MPI.Intracomm) -> None:
    model = nn.Linear(1, 1, bias=False)
    ddp = DistributedDataParallel(model, comm, compare_parameters=False)
    model.weight.data.fill_(comm.rank)
    ddp(torch.tensor([[2.0 * comm.rank]])).sum().backward()
    assert model.weight.grad == comm.size - 1


@pytest.mark.parametrize(("optimiser", "set_to_none"), [(SGD, False), (ADAMW, True)], ids=["momentum", "AdamW"])
@pytest.mark.thorough(but="at the end-momentum")
def test_what_no_rank_uses_stays(comm: MPI.Intracomm, overlap: bool, optimiser: Any, set_to_none: bool) -> None:
    ddp = DistributedDataParallel(Branches(), comm, overlap=overlap, **SMALL)
    follow(comm, ddp, Branches(), optimiser=optimiser, set_to_none=set_to_none)
    assert ddp.module.never.weight.grad is None


@pytest.mark.ranks(3)
@pytest.mark.thorough(but="at the end")
def test_what_one_rank_uses_has_a_gradient_on_all(comm: MPI.Intracomm, overlap: bool) -> None:
    model, x = Branches(), data(0, 0)
    ddp = DistributedDataParallel(model, comm, overlap=overlap)
    for used in (True, False, True):
        ddp.zero_grad()
        ddp(x, sometimes=used and comm.rank == 2).sum().backward()
        torch.testing.assert_close(model.always.weight.grad, x.sum(0, keepdim=True))
        if used:
            torch.testing.assert_close(model.sometimes.weight.grad, x.sum(0, keepdim=True) / 3)
        else:
            assert model.sometimes.weight.grad is None


@pytest.mark.parametrize("frozen", [nn.ReLU(), network().requires_grad_(False)], ids=["none", "frozen ones"])
@pytest.mark.thorough(but="none")
def test_a_module_without_trainable_parameters_works(comm: MPI.Intracomm, frozen: nn.Module) -> None:
    x = data(0, comm.rank).requires_grad_()
    ddp = DistributedDataParallel(frozen, comm)
    ddp(x).sum().backward()
    assert x.grad is not None and all(each.grad is None for each in frozen.parameters())


@pytest.mark.thorough(but="at the end")
def test_sparse_gradients_follow_dense_ones(comm: MPI.Intracomm, overlap: bool) -> None:
    def words(sparse: bool) -> nn.Module:
        torch.manual_seed(0)
        return nn.Sequential(nn.Embedding(50, 3, sparse=sparse), nn.Linear(3, 1)).double()

    def loss(model: Any, x: Tensor) -> Tensor:
        return model((x.abs() * 10).long().clamp(max=20)).square().mean()

    ddp = DistributedDataParallel(words(True), comm, overlap=overlap)
    follow(comm, ddp, words(False), loss=loss, set_to_none=False)


def test_channels_last_follows_contiguous(comm: MPI.Intracomm) -> None:
    def convolutions() -> nn.Module:
        torch.manual_seed(0)
        return nn.Sequential(nn.Conv2d(4, 8, 3), nn.Conv2d(8, 2, 2)).double()

    def loss(model: nn.Module, x: Tensor) -> Tensor:
        return model(x.repeat(1, 20).reshape(-1, 4, 5, 5)).square().mean()

    model = convolutions().to(memory_format=torch.channels_last)
    # A fused optimiser takes for granted that a gradient lies as its parameter does.
    optimiser = partial(torch.optim.SGD, lr=0.1, momentum=0.9, fused=True)
    follow(comm, DistributedDataParallel(model, comm), convolutions(), loss=loss, optimiser=optimiser)
    assert model[0].weight.grad.stride() == model[0].weight.stride() != model[0].weight.contiguous().stride()


def test_buffers_are_rank_0s_after_each_step_and_evaluation_talks_to_nobody(comm: MPI.Intracomm) -> None:
    model = nn.Sequential(nn.Linear(WIDTH, 3), nn.BatchNorm1d(3)).double()
    ddp = DistributedDataParallel(model, comm)
    for step in range(3):
        ddp(data(step, comm.rank)).square().mean().backward()
        assert same(comm, flat(model), *model.buffers())
        assert int(model[1].num_batches_tracked) == step + 1
        if comm.rank == 0:  # alone
            ddp.eval()
            ddp(data(step, 0))
            ddp.train()


# ---- how a bucket is added up --------------------------------------------------------------------------------------


@pytest.mark.thorough(but="at the end")
def test_another_function_may_add_up_the_buckets_in_their_order(comm: MPI.Intracomm, overlap: bool) -> None:
    ddp, seen = DistributedDataParallel(network(), comm, overlap=overlap, **SMALL), []
    plain = ddp.reducer.hook

    def noted(bucket: Any) -> None:
        seen.append((bucket.index, bucket.is_last))
        plain(bucket)

    ddp.reducer.hook = noted
    follow(comm, ddp, network())
    last = len(ddp.reducer.buckets) - 1
    assert seen == [(number, number == last) for number in range(last + 1)] * 4


@pytest.mark.ranks(2, 3, 4)
@pytest.mark.parametrize(("average", "overlap"), [(True, False), (True, True), (False, False)])
@pytest.mark.thorough(but="True-False-np3")
@pytest.mark.exhaustive(only="np2")
def test_only_between_nodes_gradients_travel_as_16_bits(comm: MPI.Intracomm, average: bool, overlap: bool) -> None:
    apart = {2: "1+1", 3: "2+1", 4: "2+2"}[comm.size]
    for nodes, dtype in ((apart, torch.bfloat16), (apart, torch.float16), (str(comm.size), torch.bfloat16)):
        with on_nodes(comm, nodes) as among:
            layer = nn.Linear(100, 3, bias=False)
            ddp = DistributedDataParallel(layer, among, wire_dtype=dtype, average=average, overlap=overlap)
            for _ in range(2):
                ddp.zero_grad()
                ddp(torch.linspace(1, 2, 100)[None] * (comm.rank + 1)).sum().backward()
            exact = torch.linspace(1, 2, 100).expand(3, -1) * (comm.size + 1) / 2 * (1 if average else comm.size)
            gradient = layer.weight.grad
            # Rounded twice: once on the way, once as the result. On one node nothing is.
            assert torch.allclose(gradient, exact, rtol=2 * torch.finfo(dtype).eps)
            assert torch.allclose(gradient, exact, rtol=1e-6) == (nodes != apart)
            assert nodes != apart or not average or torch.equal(gradient.to(dtype).float(), gradient)
            assert same(comm, gradient)


def test_16_bits_do_not_overflow_before_the_mean(comm: MPI.Intracomm) -> None:
    with on_nodes(comm, "1+1") as duplicate:
        layer = nn.Linear(8, 1, bias=False)
        ddp = DistributedDataParallel(layer, duplicate, wire_dtype=torch.float16)
        ddp(torch.full((1, 8), 60000.0)).sum().backward()
        assert (layer.weight.grad == 60000 - 60000 % 32).all()


def test_gradients_may_be_reduced_by_an_algorithm_of_ones_own(comm: MPI.Intracomm) -> None:
    asked = set()

    def mine(group: Any, me: int, span: Any) -> Any:
        asked.add(me)
        return (yield from ring(group, me, span))

    follow(comm, DistributedDataParallel(network(), comm, algorithm=mine), network())
    assert comm.rank in asked


# ---- a module like any other ---------------------------------------------------------------------------------------


def test_keys_are_plain_and_torchs_own_can_be_loaded(comm: MPI.Intracomm) -> None:
    ddp = DistributedDataParallel(network(), comm)
    assert list(ddp.state_dict()) == list(network().state_dict())
    for seed, prefix in ((7, "module."), (8, "")):
        ddp.load_state_dict({f"{prefix}{name}": value for name, value in network(seed).state_dict().items()})
        assert torch.equal(flat(ddp), flat(network(seed)))


@pytest.mark.thorough
def test_a_module_can_be_wrapped_anew_and_a_dropped_wrapper_keeps_nothing(comm: MPI.Intracomm, overlap: bool) -> None:
    wrap = partial(DistributedDataParallel, comm=comm, average=False, overlap=overlap)
    ddp = wrap(network().float())
    loss_of(ddp, data(0, comm.rank).float()).backward()
    ddp.double()
    ddp.zero_grad()
    alone, reducer = copy.deepcopy(ddp.module), weakref.ref(ddp.reducer)
    ddp = wrap(ddp.module)
    follow(comm, ddp, alone, loss=lambda model, x: loss_of(model, x) / (1 if model is alone else comm.size))
    kept = [weakref.ref(each) for each in (ddp.reducer, *ddp.parameters())]
    del ddp
    gc.collect()
    assert [each() for each in (reducer, *kept)] == [None] * (1 + len(kept))


@pytest.mark.parametrize("level", [MPI.THREAD_FUNNELED, MPI.THREAD_SERIALIZED])
@pytest.mark.thorough(but="1")
def test_no_thread_calls_an_mpi_that_was_not_asked_for_it(
    comm: MPI.Intracomm, level: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(MPI, "Query_thread", lambda: level)
    monkeypatch.setattr(parallel, "cores_per_rank", lambda _: 2)
    assert not DistributedDataParallel(nn.Linear(1, 1), comm).reducer.overlap
    with pytest.raises(hpcdl.HpcdlError, match=r"must be started with MPI\.THREAD_MULTIPLE"):
        DistributedDataParallel(nn.Linear(1, 1), comm, overlap=True)


def test_second_derivatives_are_refused_with_the_parameters_name(comm: MPI.Intracomm) -> None:
    ddp = DistributedDataParallel(network(), comm)
    with pytest.raises(RuntimeError, match=r"create_graph=True\) gave 4.bias a gradient"):
        loss_of(ddp, data(0, comm.rank)).backward(create_graph=True)


@pytest.mark.ranks(2, 3)
@pytest.mark.exhaustive(only="np2")
def test_modules_that_differ_are_refused_with_the_parameters_name_and_the_rank(comm: MPI.Intracomm) -> None:
    last = comm.size - 1
    order = "ba" if comm.rank == last else "ab"
    with pytest.raises(hpcdl.HpcdlError, match=rf"(?s)a\.weight.*rank {last}|rank {last}.*b\.weight"):
        DistributedDataParallel(nn.ModuleDict({name: nn.Linear(2, 2) for name in order}), comm)
    with pytest.raises(hpcdl.HpcdlError, match=f"(?s)weight.*rank {last}|rank {last}.*weight"):
        DistributedDataParallel(nn.Linear(2 + (comm.rank == last), 2), comm)


# ---- short gradients are copied together ---------------------------------------------------------------------------


@pytest.mark.thorough(but="at the end")
@pytest.mark.filterwarnings("ignore:Full backward hook is firing:UserWarning")
def test_a_long_gradient_is_moved_at_once_and_short_ones_with_their_bucket(comm, overlap):
    model, seen = nn.Sequential(nn.Linear(WIDTH, 200), nn.Linear(200, 200)).double(), {}
    ddp = DistributedDataParallel(model, comm, overlap=overlap, gradient_as_bucket_view=True)
    slots = ddp.reducer.slots
    model[0].register_full_backward_pre_hook(lambda *_: seen.update({s.name: s.holds_gradient() for s in slots[:2]}))
    loss_of(ddp, data(0, comm.rank).requires_grad_()).backward()
    for context in nullcontext, ddp.no_sync:
        ddp.zero_grad()
        with context():
            loss_of(ddp, data(0, comm.rank).requires_grad_()).backward()
        assert seen == {"1.weight": True, "1.bias": False}
        assert all(slot.holds_gradient() for slot in slots)


@pytest.mark.thorough(but="at the end")
@pytest.mark.parametrize("views", [False, True])
def test_gradients_that_autograd_gives_the_same_memory_add_up_separately(comm, overlap, views):
    parts = nn.ParameterList([torch.ones(2, 2), torch.ones(2, 2)])
    ddp = DistributedDataParallel(parts, comm, overlap=overlap, gradient_as_bucket_view=views)

    def double(part):
        part.grad.mul_(2)

    for each in parts:
        each.register_post_accumulate_grad_hook(double)
    for _ in range(2):
        ddp.zero_grad()
        for context in ddp.no_sync, nullcontext:
            with context():
                ((parts[0].view(4) + parts[1].view(4)) * torch.full((4,), 3.0)).sum().backward()
        assert all((each.grad == 2 * (2 * 3 + 3)).all() for each in parts)


@pytest.mark.thorough(but="at the end")
def test_a_gradient_that_a_later_hook_replaces_is_reduced(comm, overlap):
    model, alone = network(), network()
    ddp = DistributedDataParallel(model, comm, overlap=overlap, **SMALL)
    for each in model, alone:
        each[4].bias.register_post_accumulate_grad_hook(lambda bias: setattr(bias, "grad", bias.grad * 2))
    follow(comm, ddp, alone)


# ---- a single rank, whose gradients pass through the buckets only if something reads them there


@pytest.mark.ranks(1)
def test_a_single_ranks_hook_gets_the_gradients_and_sets_them(comm: MPI.Intracomm) -> None:
    ddp = DistributedDataParallel(nn.Linear(2, 1), comm)
    ddp.register_comm_hook(None, lambda _, bucket: bucket.buffer() * 2)
    ddp(torch.tensor([3.0, 4.0])).sum().backward()
    assert ddp.module.weight.grad.tolist() == [[6, 8]]


@pytest.mark.ranks(1)
def test_a_single_ranks_scaler_sees_the_gradients_before_their_reduction(comm: MPI.Intracomm) -> None:
    scaler = GradScaler(comm)
    ddp = DistributedDataParallel(nn.Linear(2, 1), comm, scaler=scaler)
    scaler.scale(ddp(torch.tensor([3.0, torch.inf])).sum()).backward()
    scaler.step(SGD(ddp.parameters()))
    scaler.update()
    assert scaler.culprit == (0, 0, "weight")
