"""With overlap=True a ShardedOptimizer exchanges while the model computes, and still takes the plain loop's steps."""

import random
from contextlib import contextmanager, nullcontext, suppress
from functools import partial

import pytest

import hpcdl
from hpcdl.errors import MismatchError

torch = pytest.importorskip("torch", reason="torch is not installed")

from pretended import on_nodes  # noqa: E402
from sharding import ADAMW, FUSED, SGD, WHOLE, Network, Twins, act, close, words  # noqa: E402
from torch import nn  # noqa: E402
from torch.nn.utils import clip_grad_norm_  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

from hpcdl.torch import (  # noqa: E402
    DistributedDataParallel,
    GradScaler,
    ShardedOptimizer,
    check_consistent,
    load_checkpoint,
    save_checkpoint,
)
from hpcdl.torch.calls import CallQueue, Ticket  # noqa: E402
from hpcdl.torch.sharded.block import Block  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.thorough(only="np4")]
OVERLAP = {"overlap": True, "bucket_cap_mb": 400 / 2**20}
"""The test network then has five buckets."""


@contextmanager
def two_nodes(comm):
    """Four ranks share a copy of the parameters on each node, and three have nodes of unequal size."""
    with on_nodes(comm, ",".join(str(rank % 2) for rank in range(comm.size))) as own:
        yield own


@pytest.fixture
def nodes(comm):
    with two_nodes(comm) as own:
        yield own


@pytest.fixture
def reductions(monkeypatch):
    """The blocks whose reduction was started."""
    started, reduce = [], Block.reduce_overlapped
    monkeypatch.setattr(Block, "reduce_overlapped", lambda block: (started.append(block), reduce(block))[1])
    return started


@pytest.fixture
def slow_network(nodes, monkeypatch):
    """Nothing is sent until a rank waits for it, so a missing wait shows. All ranks must then wait for the same."""
    held, add, wait = [], CallQueue.add, CallQueue.wait

    def hold(*arguments):
        held.append((Ticket(None), arguments))
        return held[-1][0]

    def send(_, ticket):
        while not ticket.is_done:
            first, arguments = held.pop(0)
            wait(arguments[0], add(*arguments))
            first.is_done = True

    monkeypatch.setattr(CallQueue, "add", hold)
    monkeypatch.setattr(CallQueue, "wait", send)


def blocks_of(twins):
    return twins.optimizer._coordinator.parameters.blocks


def complete_reductions(twins):
    """As a fast network would, so that a change which goes unnoticed shows."""
    early = twins.optimizer._coordinator.early
    early.queue.wait(early._last_ticket)


# ---- any loop --------------------------------------------------------------------------------------------------------


@pytest.mark.ranks(3, 4)
@pytest.mark.parametrize("make", [SGD, FUSED, WHOLE], ids=["sgd", "adamw", "lars"])
@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 8), marks=pytest.mark.exhaustive)], ids=str)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="sgd-np3")
def test_any_loop_follows_the_plain_one(nodes, make, seeds):
    for seed in seeds:
        twins, dice = Twins(nodes, make, **OVERLAP), random.Random(f"{seed} {nodes.size} {make.func.__name__}")
        for _ in range(40):
            act(twins, dice)
            if dice.random() < 0.3 and dice.randrange(nodes.size) == nodes.rank:
                twins.check()
            dice.seed(nodes.bcast(dice.random()))
        twins.train(2).check()
        assert check_consistent(twins.ours, nodes) is None
        assert twins.optimizer.overlaps
        assert twins.optimizer.shares_parameters == (nodes.size == 4)


@pytest.mark.ranks(3, 4)
@pytest.mark.parametrize(
    ("make", "dtype"), [(FUSED, None), (SGD, torch.float16), (WHOLE, torch.bfloat16)], ids=["adamw", "fp16", "lars"]
)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_the_bits_do_not_depend_on_when_a_block_is_reduced(nodes, make, dtype):
    def trained(late):
        twins = Twins(nodes, make, partial(Network, dtype=torch.float32), wire_dtype=dtype, **OVERLAP)
        with twins.optimizer.no_sync() if late else nullcontext():
            twins.train(3).check(1e-2)
        return twins.ours.state_dict()

    close(trained(False), trained(nodes.rank == 1), 0)


@pytest.mark.thorough
def test_on_one_node_a_shared_copy_has_nothing_to_overlap(comm):
    for share in True, False:
        twins = Twins(comm, share_parameters=share, **OVERLAP).train(2)
        assert (twins.optimizer.overlaps, len(blocks_of(twins)) > 1) == (not share, not share)
        twins.check()


@pytest.mark.thorough
def test_whole_tensors_are_dealt_evenly_over_all_buckets(nodes):
    layers = nn.Sequential(*(nn.Linear(16, 16, bias=False) for _ in range(6)))
    optimizer = ShardedOptimizer(WHOLE(layers.parameters()), layers, comm=nodes, **OVERLAP)
    layers(torch.ones(16)).sum().backward()
    optimizer.step()
    assert len(optimizer.local_state) == 3


def test_bad_arguments_are_refused_on_all_ranks(comm):
    for error, words_, options in (
        (TypeError, "overlap must be True or False", {"overlap": "auto"}),
        (ValueError, "bucket_cap_mb must be", {"overlap": True, "bucket_cap_mb": 0}),
        (ValueError, "bucket_cap_mb requires overlap=True", {"bucket_cap_mb": 1}),
        (MismatchError, "overlap", {"overlap": comm.rank == 0}),
    ):
        with pytest.raises(error, match=words_):
            Twins(comm, **options)


# ---- the reduce-scatter ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("passes", [1, 3])
@pytest.mark.thorough(but="1")
def test_each_block_is_reduced_once_and_in_the_last_backward_pass(nodes, reductions, passes):
    twins = Twins(nodes, **OVERLAP)
    for step in range(3):
        reductions.clear()
        for _, optimizer in twins.both:
            optimizer.zero_grad(set_to_none=False)
        for _ in range(passes):
            assert not reductions
            twins.backward(no_expert=range(nodes.size))
        during_backward = len(reductions)
        twins.optimizer.clip_grad_norm_(1e9)
        twins.step()
        assert len(reductions) == len({*reductions}) >= 3
        assert during_backward == (len(reductions) if step else 0)
    twins.check()


def test_blocks_start_in_the_order_of_backward_and_not_of_registration(nodes, reductions):
    layers = nn.ModuleList(nn.Linear(10, 10, bias=False) for _ in range(4))
    optimizer, started = ShardedOptimizer(SGD(layers.parameters()), layers, comm=nodes, **OVERLAP), []
    for _ in range(2):
        reductions.clear()
        started.clear()
        x = torch.ones(10, requires_grad=True)
        for layer in reversed(layers):
            x.register_hook(lambda _: started.append(len(reductions)))
            x = layer(x)
        x.sum().backward()
        optimizer.step()
    assert started[:3] == [1, 2, 3]


def test_no_sync_keeps_a_varying_number_of_passes_overlapped(nodes, reductions):
    twins = Twins(nodes, **OVERLAP).train(1)
    for earlier in 2, 0, 1:
        reductions.clear()
        with twins.optimizer.no_sync():
            for _ in range(earlier):
                twins.backward()
        assert not reductions
        twins.backward()
        assert len(reductions) == len(blocks_of(twins))
        twins.step()
        assert len(reductions) == len(blocks_of(twins))
    twins.check()


def _scale_through_data(model, optimizer):
    with optimizer.local_gradients() if hasattr(optimizer, "local_gradients") else nullcontext():
        model.head.bias.grad.data.mul_(3)


CHANGES = {
    "zero_grad": lambda model, optimizer: optimizer.zero_grad(set_to_none=False),
    "zero_": lambda model, optimizer: model.head.bias.grad.data.zero_(),
    "none": lambda model, optimizer: setattr(model.head.bias, "grad", None),
    "assign": lambda model, optimizer: setattr(model.head.bias, "grad", torch.ones_like(model.head.bias)),
    "assign data": lambda model, optimizer: setattr(model.head.bias.grad, "data", torch.ones_like(model.head.bias)),
    "local": _scale_through_data,
    "torch's clipping": lambda model, optimizer: clip_grad_norm_(model.parameters(), 0.1),
    "algorithm": lambda model, optimizer: getattr(optimizer, "set_algorithm", str)("ring"),
    "unfreeze": lambda model, optimizer: model.frozen.requires_grad_(True),
}


@pytest.mark.thorough
def test_what_is_done_to_gradients_after_their_reduction_has_started_counts(nodes, reductions):
    twins = Twins(nodes, **OVERLAP)
    for name, change in CHANGES.items():
        twins.train(1)
        reductions.clear()
        twins.backward()
        assert len(reductions) == len(blocks_of(twins)), name
        complete_reductions(twins)
        for pair in twins.both:
            change(*pair)
        twins.step()
        twins.check()


def test_a_rank_may_start_alone_and_the_algorithm_change_meanwhile(nodes):
    twins = Twins(nodes, **OVERLAP).train(2)
    twins.backward(idle=[1])
    twins.optimizer.set_algorithm("ring")
    twins.step()
    twins.train(1).check()


def test_a_layer_may_be_unfrozen_when_only_some_ranks_have_started(nodes):
    twins = Twins(nodes, **OVERLAP).train(2)
    for model, _ in twins.both:
        model.frozen.requires_grad_(True)
    twins.train(1, idle=[1]).train(1).check()


def test_a_hook_that_changes_a_gradient_delays_its_block(nodes, reductions):
    twins = Twins(nodes, **OVERLAP)
    twins.ours.expert.weight.register_post_accumulate_grad_hook(lambda each: (each.grad.data.mul_(2), None)[1])
    twins.plain.expert.weight.register_hook(lambda gradient: 2 * gradient)
    twins.train(1)
    reductions.clear()
    twins.train(2).check()
    assert len(reductions) == 2 * len(blocks_of(twins))


def test_training_goes_on_after_an_exception_in_one_ranks_backward(nodes):
    def fail(_):
        raise ArithmeticError

    twins = Twins(nodes, **OVERLAP).train(2)
    with twins.ours.convolution.weight.register_hook(fail) if nodes.rank else nullcontext(), suppress(ArithmeticError):
        twins.ours(words(0, nodes.rank)).backward()
    twins.train(2).check()


def test_reentrant_checkpoints_of_a_layer_that_runs_twice(nodes, reductions):
    class Twice(nn.Sequential):
        def __init__(self, seed):
            torch.manual_seed(seed)
            super().__init__(*(nn.Linear(8, 8, dtype=torch.float64) for _ in range(2)))

        def forward(self, words, _):
            x = self[0](words.flatten().double())
            for _ in range(2):
                x = checkpoint(self[1], x.tanh(), use_reentrant=True)
            return x.square().mean()

    twins = Twins(nodes, network=Twice, **OVERLAP).train(3)
    twins.check()
    assert len(reductions) == 3 * len(blocks_of(twins))


@pytest.mark.ranks(2, 4)
def test_loss_scaling_keeps_the_overlap_and_names_the_rank_that_overflows(nodes, reductions):
    twins, scaler = Twins(nodes, **OVERLAP), GradScaler(nodes, init_scale=3.0 * 2**10)
    for step in range(5):
        reductions.clear()
        for _, optimizer in twins.both:
            optimizer.zero_grad()
        twins.backward(scale=scaler.scale(torch.tensor(torch.inf if (step, nodes.rank) == (2, 1) else 1.0)))
        during_backward = len(reductions)
        scaler.unscale_(twins.optimizer)
        scaler.step(twins.optimizer)
        scaler.update()
        assert scaler.skipped == (step == 2)
        if not scaler.skipped:
            twins.reference.step()
        assert len(reductions) == len(blocks_of(twins))
        assert during_backward == (0 if step in (0, 3) else len(reductions))
    assert scaler.culprit.rank == 1
    twins.check(1e-6)  # the scale's inverse is a float32


# ---- the all-gather --------------------------------------------------------------------------------------------------


@pytest.mark.ranks(2, 4)
def test_a_step_returns_with_the_new_parameters(nodes, slow_network):
    twins = Twins(nodes, **OVERLAP)
    for _ in range(3):
        twins.train(1)
        close(
            [*map(torch.Tensor.detach, twins.ours.parameters())], [*map(torch.Tensor.detach, twins.plain.parameters())]
        )
        assert {*map(type, twins.ours.parameters())} == {nn.Parameter}


def test_ctrl_c_inside_the_step_leaves_no_call_behind(nodes, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    twins = Twins(nodes, **OVERLAP).train(2)
    overlap = twins.optimizer._coordinator.parameters.overlap
    twins.backward()
    monkeypatch.setattr(overlap, "wait_for_allgathers", interrupt)
    with pytest.raises(KeyboardInterrupt):
        twins.optimizer.step()
    assert not overlap.queue._tickets


def test_a_tensor_that_shares_a_parameters_memory_is_up_to_date_after_the_step(nodes, slow_network):
    twins = Twins(nodes, **OVERLAP)
    alias = twins.ours.convolution.weight.detach().numpy()
    twins.train(2)
    close(torch.from_numpy(alias), twins.plain.convolution.weight.detach())
    twins.check()


@pytest.mark.thorough
def test_two_optimisers_and_distributed_data_parallel(nodes):
    twins = Twins(nodes, lambda parameters: ADAMW([*parameters][:4]), **OVERLAP)
    others = [SGD([*model.parameters()][4:]) for model, _ in twins.both]
    others[0] = ShardedOptimizer(others[0], twins.ours, comm=nodes, **OVERLAP)
    for _ in range(3):
        twins.train(1)
        for each in others:
            each.step()
            each.zero_grad()
    twins.check()

    twins.ours = DistributedDataParallel(module := twins.ours, nodes)
    pairs = [(model, SGD(model.parameters())) for model in (twins.ours, twins.plain)]
    twins.both = (twins.ours, ShardedOptimizer(pairs[0][1], twins.ours, comm=nodes, **OVERLAP)), pairs[1]
    twins.train(3)
    close(module.state_dict(), twins.plain.state_dict())


@pytest.mark.ranks(3, 4)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_a_checkpoint_moves_between_buckets_and_none(nodes, folder, slow_network):
    first = Twins(nodes, ADAMW, **OVERLAP).train(2)
    for options in {}, OVERLAP:
        save_checkpoint(folder, model=first.ours, optimizer=first.optimizer, comm=nodes)
        second = Twins(nodes, ADAMW, **options).train(1)
        for model, optimizer in second.both:
            load_checkpoint(folder, model=model, optimizer=optimizer, comm=nodes)
        close(second.ours.state_dict(), first.plain.state_dict())
        close(second.optimizer.state_dict()["state"], first.reference.state_dict()["state"])
        first = second.train(1)
    first.check()


def test_the_communicator_may_be_freed_after_a_step(comm):
    with two_nodes(comm) as own:
        twins = Twins(own, **OVERLAP).train(2)
    twins.check()
    hpcdl.barrier(comm)
