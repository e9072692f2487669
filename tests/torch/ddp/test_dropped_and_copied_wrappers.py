"""Dropping, replacing and copying the wrappers, gradients that the program keeps, and torch's arguments."""

import copy
import gc
import inspect
import os
import pickle
import sys
import threading
import warnings
from contextlib import contextmanager
from functools import partial

import pytest
from mpi4py import MPI
from pretended import on_nodes

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

import hpcdl.horovod as hvd  # noqa: E402
from hpcdl.torch import (  # noqa: E402
    DistributedDataParallel,
    DistributedOptimizer,
    broadcast_parameters,
    load_checkpoint,
    save_checkpoint,
)
from hpcdl.torch.ddp.parallel import _unpickled  # noqa: E402

pytestmark = pytest.mark.ranks(2)


@contextmanager
def warned(*parts):
    """The block gives one RuntimeWarning for each of these parts of a message, and no other."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield
    messages = [*dict.fromkeys(str(each.message) for each in caught if each.category is RuntimeWarning)]
    assert len(messages) == len(parts) and all(map(str.__contains__, messages, parts)), messages


def gradient(model, module, comm):
    """Return the weight's gradient, which is 1 on rank 0 and 2 on rank 1 before the reduction."""
    module.zero_grad()
    model(torch.full((1, 1), comm.rank + 1.0)).sum().backward()
    return module.weight.grad.item()


# ---- the wrapper owns its hooks ------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["default", "same_result", "copy", "unconnected copy"])
def test_a_dropped_wrapper_does_nothing_although_its_outputs_live(comm, kind):
    model = DistributedDataParallel(nn.Linear(1, 1), comm, same_result=kind == "same_result")
    model = copy.deepcopy(model) if "copy" in kind else model
    module, loss = model.module, model(torch.full((1, 1), comm.rank + 1.0)).sum()
    if kind != "unconnected copy":
        loss.backward(retain_graph=True)
    del model
    with warned():
        assert gradient(module, module, comm) == comm.rank + 1
        if comm.rank == 0:
            module.zero_grad()
            loss.backward()
            assert module.weight.grad == 1
    assert not module.weight._post_accumulate_grad_hooks


def test_a_forward_pass_keeps_its_reduction_if_the_wrapper_is_dropped(comm):
    module = nn.Linear(1, 1)
    unused = DistributedDataParallel(module, comm)(torch.ones(1))
    assert gradient(module, module, comm) == comm.rank + 1
    with warned():
        assert gradient(lambda x: DistributedDataParallel(module, comm, average=False)(x), module, comm) == 3
    with warned():
        unused.backward()
    assert module.bias.grad == 3


@pytest.mark.parametrize("is_copy", [False, True])
def test_of_two_wrappers_of_a_module_only_the_one_in_use_reduces(comm, is_copy):
    first = DistributedDataParallel(nn.Linear(1, 1), comm, average=False)
    first = copy.deepcopy(first) if is_copy else first
    module = first.module
    second = DistributedDataParallel(module, comm)
    models = second, module, first, module, second
    assert [gradient(each, module, comm) for each in models] == [1.5, 1.5, 3, 3, 1.5]


def test_nested_wrappers_both_reduce_and_a_shallow_copy_keeps_the_hooks(comm):
    module = nn.Linear(1, 1)
    wrap = partial(DistributedDataParallel, comm=comm, average=False)
    model = copy.copy(wrap(wrap(module)))
    assert [gradient(each, module, comm) for each in (model, module)] == [6, 6]


def test_an_optimiser_may_be_wrapped_again_and_its_hooks_go_with_it(comm):
    module = nn.Linear(1, 1)
    optimizer = DistributedOptimizer(torch.optim.SGD(module.parameters(), 0), comm=comm, backward_passes_per_step=1)
    broadcast_parameters(module, comm)
    DistributedOptimizer(optimizer, comm=comm, op="sum")
    gradient(module, module, comm)
    module(torch.zeros(1)).backward()
    optimizer.step()
    assert module.weight.grad == 3
    del optimizer
    gc.collect()
    assert not module.weight._post_accumulate_grad_hooks and not module.weight._backward_hooks


# ---- copies --------------------------------------------------------------------------------------------------------


class Subclass(DistributedDataParallel):
    def __init__(self, module, comm, names):
        super().__init__(module, comm, static_graph=True)
        self.names, self.comm = names, None
        self.register_buffer("offset", torch.ones(1))


def doubled(module, inputs, output):
    return 2 * output


def marked(module, state, prefix, _):
    state["marked"] = sorted(state)


def repickled(value):
    return pickle.loads(pickle.dumps(value))


@pytest.mark.parametrize("duplicate", [copy.deepcopy, repickled])
def test_a_copy_has_the_wrappers_class_attributes_and_hooks(comm, duplicate):
    model = Subclass(nn.Linear(1, 1), comm, ["cat"])
    model.register_forward_hook(doubled)
    model.register_state_dict_post_hook(marked)
    model.itself = [model]
    twin = duplicate(model)
    assert type(twin) is Subclass and twin.names == ["cat"] and twin.names is not model.names
    assert twin.itself == [twin] and twin.static_graph
    assert twin.state_dict()["marked"] == ["bias", "offset", "weight"]
    if duplicate is copy.deepcopy or comm.size == MPI.COMM_WORLD.size:
        assert gradient(twin, twin.module, comm) == 3 and model.module.weight.grad is None


def test_an_attribute_that_cannot_be_copied_is_shared_and_no_pickle_leaves_it_out(comm):
    model = DistributedDataParallel(nn.Linear(1, 1), comm)
    model.lock = threading.Lock()
    assert copy.deepcopy(model).lock is model.lock
    with pytest.raises(TypeError, match="cannot pickle"):  # as with torch's wrapper
        repickled(model)
    del model.lock
    model.register_forward_hook(lambda module, inputs, output: 2 * output)
    with pytest.raises(pickle.PicklingError, match="lambda"):
        repickled(model)


def test_the_pickle_of_an_earlier_release_loads_also_for_a_subclass(comm):
    options = {"average": False, "broadcast_buffers": True, "ignore": (), "scaler": None}
    for kind in DistributedDataParallel, Subclass:
        model = _unpickled(kind, nn.Linear(1, 1), options, False, comm)
        broadcast_parameters(model, comm)
        assert type(model) is kind and not model.training and gradient(model, model.module, comm) == 3


@pytest.mark.parametrize("interface", ["optimizer", "horovod"])
def test_one_rank_alone_may_copy_an_optimiser_and_the_copy_keeps_its_options(comm, interface):
    module = nn.Linear(1, 1)
    broadcast_parameters(module, comm)
    optimizer = torch.optim.SGD(module.parameters(), 0)
    hvd.init(comm)
    try:
        if interface == "horovod":
            hvd.DistributedOptimizer(optimizer, op=hvd.Sum, backward_passes_per_step=3)
        else:
            DistributedOptimizer(optimizer, comm=comm, op="sum")
        if comm.rank == 0:
            alone = repickled(copy.deepcopy(optimizer))
            alone.zero_grad()
            with alone.skip_synchronize():
                alone.step()
        module, optimizer = copy.deepcopy(copy.deepcopy((module, optimizer)))
        gradient(module, module, comm)
        optimizer.step()
        assert module.weight.grad == 3 and getattr(optimizer, "backward_passes_per_step", 3) == 3
    finally:
        hvd.shutdown()


@pytest.mark.ranks(3)
@pytest.mark.thorough
def test_a_loaded_optimiser_asks_for_the_communicator_that_its_pickle_has_lost(comm):
    pair = comm.Split(comm.rank // 2)
    module = nn.Linear(1, 1)
    broadcast_parameters(module, comm)
    optimizer = DistributedOptimizer(torch.optim.SGD(module.parameters(), 0), comm=pair)
    module, optimizer = repickled((module, optimizer))
    gradient(module, module, comm)
    if pair.size == 2:
        with pytest.raises(ValueError, match=r"call DistributedOptimizer\(optimizer, comm=...\) on it again"):
            optimizer.step()
        DistributedOptimizer(optimizer, comm=pair)
    optimizer.step()
    assert module.weight.grad == (1.5 if pair.size == 2 else 3)


# ---- gradients that stay the program's -----------------------------------------------------------------------------


@contextmanager
def reduced(way, module, comm, **options):
    """Yield the model to call, and a function that completes the reduction."""
    optimizer = torch.optim.SGD(module.parameters(), 0)
    broadcast_parameters(module, comm)
    if way in ("optimizer", "sum"):
        options |= {"op": "sum", "backward_passes_per_step": 1} if way == "sum" else {}
        yield module, DistributedOptimizer(optimizer, comm=comm, **options).step
    elif way == "horovod":
        hvd.init(comm)
        try:
            yield module, hvd.DistributedOptimizer(optimizer, **options).step
        finally:
            hvd.shutdown()
    else:
        options |= {"overlap": {"overlap": True, "bucket_cap_mb": 0}, "same_result": {"same_result": True}}.get(way, {})
        yield DistributedDataParallel(module, comm, **options), optimizer.step


WAYS = ["wrapper", "overlap", "same_result", "optimizer", "sum", "horovod"]


@pytest.mark.parametrize("way", WAYS)
def test_without_views_a_gradient_may_be_kept(comm, way):
    module, kept = nn.Linear(1, 1), []
    with reduced(way, module, comm, gradient_as_bucket_view=False) as (model, step):
        for factor in 1, 2, 3:
            module.zero_grad()
            model(torch.full((1, 1), factor * (comm.rank + 1.0))).sum().backward()
            kept.append(module.weight.grad)
            step()
    assert [each.item() for each in kept] == [factor * (3 if way == "sum" else 1.5) for factor in (1, 2, 3)]


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("how", ["tensor", "data"])
def test_a_gradient_that_is_supplied_after_some_steps_gets_the_result(comm, way, how):
    module, mine = nn.Linear(1, 1, bias=False), torch.zeros(1, 1)
    with reduced(way, module, comm) as (model, step):
        gradient(model, module, comm)
        step()
        if how == "data" and way != "same_result":
            module.weight.grad.data = mine
        else:
            module.weight.grad = mine
        for factor in 1, 2, 3:
            mine.zero_()
            model(torch.full((1, 1), factor * (comm.rank + 1.0))).sum().backward()
            step()
            assert mine == factor * (3 if way == "sum" else 1.5)
        if way == "sum":
            with pytest.raises(RuntimeError, match="would be summed once more"):
                step()


@pytest.mark.parametrize("way", ["wrapper", "overlap"])
def test_with_views_a_supplied_gradient_stays_and_gets_the_result(comm, way):
    module = nn.Linear(1, 1)
    supplied = module.weight.grad = torch.zeros(1, 1)
    with reduced(way, module, comm, gradient_as_bucket_view=True) as (model, _):
        for factor in 1, 2:
            supplied.zero_()
            module.bias.grad = None
            model(torch.full((1, 1), factor * (comm.rank + 1.0))).sum().backward()
            assert module.weight.grad is supplied
            assert supplied == factor * 1.5


@pytest.mark.thorough
@pytest.mark.parametrize("passes", [1, 2])
def test_exact_sums_reach_supplied_gradients_if_the_module_is_called_directly(comm, passes):
    module = nn.Linear(1, 1)
    with reduced("same_result", module, comm) as (model, step):
        mine = module.weight.grad, module.bias.grad = torch.zeros(1, 1), torch.zeros(1)
        for factor in 1, 2, 3:
            x = torch.full((1, 1), factor * (comm.rank + 1.0))
            for each in mine:
                each.zero_()
            with model.no_sync():
                for _ in range(passes - 1):
                    module(x).sum().backward()
            module(x).sum().backward()
            step()
            assert module.weight.grad is mine[0] and module.bias.grad is mine[1]
            assert mine[0] == 1.5 * factor and mine[1] == 1


def test_views_stay_views_when_they_are_cleared_in_place_or_wrapped_again(comm):
    module = nn.Sequential(nn.Linear(200, 200), nn.Linear(200, 1))
    for call in "wrapper", "module", "wrapper":
        model = DistributedDataParallel(module, comm, gradient_as_bucket_view=True)
        for _ in range(2):
            (model if call == "wrapper" else module)(torch.ones(200)).backward()
            assert all(slot.holds_gradient() for slot in model.reducer.slots)
            module.zero_grad(set_to_none=False)


class Irregular(nn.Module):
    """A tied embedding, a block that may run several times, and a layer that only rank 1 uses."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.table, self.block, self.rare = nn.Embedding(9, 4), nn.Linear(4, 4), nn.Linear(4, 4)
        self.head = nn.Linear(4, 9, bias=False)
        self.head.weight = self.table.weight

    def forward(self, tokens, repeats, rank):
        h = self.rare(self.table(tokens)) if rank else self.table(tokens)
        for _ in range(repeats):
            h = checkpoint(self.block, h, use_reentrant=True).tanh()
        return self.head(h).square().mean()


@pytest.mark.parametrize("supplies", [False, True])
def test_kept_gradients_get_late_tied_and_other_ranks_parts(comm, supplies):
    plain, module, kept = Irregular().double(), Irregular().double(), []
    with on_nodes(comm, "1+1") as on:
        model = DistributedDataParallel(
            module, on, bucket_cap_mb=0, algorithm="stream", gradient_as_bucket_view=supplies
        )
        for step, repeats in enumerate([1, 1, 3, 2]):
            plain.zero_grad()
            for p in module.parameters():
                p.grad = torch.zeros_like(p) if supplies else None
            before = [p.grad for p in module.parameters()]
            for rank in range(2):
                (plain(torch.tensor([step, rank + 5]), repeats, rank) / 2).backward()
            model(torch.tensor([step, comm.rank + 5]), repeats, comm.rank).backward()
            ours = before if supplies else [p.grad for p in module.parameters()]
            kept.append((ours, [p.grad for p in plain.parameters()]))
    torch.testing.assert_close(*zip(*kept, strict=True))


def test_a_supplied_gradient_outlasts_join_and_a_backward_pass_that_raises(comm):
    module = nn.Linear(1, 1)
    model = DistributedDataParallel(module, comm, overlap=True, bucket_cap_mb=0)
    mine = module.weight.grad = torch.zeros(1, 1)
    with model.join(divide_by_initial_world_size=False):
        for _ in range(1 + comm.rank):
            mine.zero_()
            model(torch.full((1, 1), comm.rank + 1.0)).backward()
    assert mine == (2 if comm.rank else 1.5) and module.weight.grad is mine
    x = torch.ones(1, 1, requires_grad=True)
    x.register_post_accumulate_grad_hook(lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        model(x + 0).backward()
    mine.zero_()
    model(torch.full((1, 1), comm.rank + 1.0)).backward()
    assert mine == 1.5


# ---- torch's arguments ---------------------------------------------------------------------------------------------


def test_each_argument_of_torchs_wrapper_is_accepted_at_its_default(comm):
    arguments = list(inspect.signature(nn.parallel.DistributedDataParallel).parameters.values())
    defaults = {each.name: each.default for each in arguments[1:]}
    model = DistributedDataParallel(module=nn.BatchNorm1d(1), comm=comm, **defaults)
    model(torch.rand(4, 1) + comm.rank).sum().backward()
    assert len({*comm.allgather(model.module.running_mean.item())}) == 1
    for name, value in {"init_sync": False, "dim": 1, "bucket_cap_mb_list": [1]}.items():
        with pytest.raises(ValueError, match=f"{name}=.* is not supported"):
            DistributedDataParallel(nn.Linear(1, 1), comm, **{name: value})


@pytest.mark.parametrize("option", ["broadcast_buffers", "forward_sync_buffers", "ignore"])
def test_local_buffers_start_as_rank_0s_only_where_torch_copies_them(comm, option):
    module = nn.Linear(1, 1)
    module.register_buffer("same", torch.ones(2))
    module.register_buffer("count", torch.tensor(7 + comm.rank))
    options = {"broadcast_buffers": False, "ignore": ["count"]} if option == "ignore" else {option: False}
    with warned():
        model = DistributedDataParallel(module, comm, **options)
    module.count += comm.rank
    gradient(model, module, comm)
    with warned(), model.join():
        pass
    assert module.count == 7 + comm.rank * (1 if option == "forward_sync_buffers" else 2)


@pytest.mark.parametrize("options", [{}, {"same_result": True}, {"compare_parameters": False}], ids=str)
def test_an_optimiser_in_backward_is_refused_by_name(comm, options):
    module = nn.Linear(1, 1)
    model = DistributedDataParallel(module, comm, **options)
    optimizer = torch.optim.SGD([module.weight], 0.1)
    handle = module.weight.register_post_accumulate_grad_hook(lambda _: optimizer.step())
    with pytest.raises(RuntimeError, match="does not support an optimiser in backward: SGD would update weight"):
        gradient(model, module, comm)
    handle.remove()
    assert gradient(model, module, comm) == 1.5
    optimizer.step()


def test_distributed_optimisers_may_step_in_backward(comm):
    module = nn.Linear(1, 1)
    nn.init.zeros_(module.weight), nn.init.zeros_(module.bias)
    optimizers = {p: DistributedOptimizer(torch.optim.SGD([p], 1), comm=comm) for p in module.parameters()}

    def step(parameter):
        optimizers[parameter].step()
        optimizers[parameter].zero_grad()

    handles = [p.register_post_accumulate_grad_hook(step) for p in module.parameters()]
    with warned():
        for _ in range(6):
            module(torch.full((1, 1), comm.rank + 1.0)).backward()
    assert module.weight == -9
    for handle in handles:
        handle.remove()


def test_a_checkpoints_folder_may_have_a_name_that_is_not_utf8(comm, folder):
    saved, loaded = nn.Linear(2, 2), nn.Linear(2, 2)
    broadcast_parameters(saved, comm)
    save_checkpoint(folder / os.fsdecode(b"mod\xe8les"), model=saved, comm=comm)
    load_checkpoint(folder / os.fsdecode(b"mod\xe8les"), model=loaded, comm=comm)
    assert torch.equal(loaded.weight, saved.weight)


# ---- growth --------------------------------------------------------------------------------------------------------


def calls_of_torch_layer(function):
    """Count the calls that hpcdl.torch makes. Waiting makes none there, and torch's own loading is quadratic."""
    count = 0

    def profile(frame, event, _):
        nonlocal count
        count += event in ("call", "c_call") and "/hpcdl/torch/" in frame.f_code.co_filename

    sys.setprofile(profile)
    try:
        function()
    finally:
        sys.setprofile(None)
    return count


def calls_by_task(comm, folder, layers):
    module = nn.Sequential(*(nn.BatchNorm1d(2) for _ in range(layers)))
    optimizer, made = torch.optim.SGD(module.parameters(), 0.1, momentum=0.9), []

    def step():
        optimizer.zero_grad()
        made[0](torch.randn(4, 2)).sum().backward()
        optimizer.step()

    tasks = {
        "wrapping": lambda: made.append(DistributedDataParallel(module, comm, overlap=False)),
        "first step": step,
        "step": step,
        "broadcast": lambda: broadcast_parameters(module, comm),
        "copying": lambda: copy.deepcopy(made[0]),
        "saving": lambda: save_checkpoint(folder / str(layers), model=made[0], optimizer=optimizer, comm=comm),
        "loading": lambda: load_checkpoint(folder / str(layers), model=made[0], optimizer=optimizer, comm=comm),
        "unwrapping": lambda: made.__setitem__(0, module),
        "wrapping the optimiser": lambda: DistributedOptimizer(optimizer, comm=comm),
        "its step": step,
    }
    return {name: calls_of_torch_layer(task) for name, task in tasks.items()}


@pytest.mark.thorough
def test_calls_grow_linearly_with_the_number_of_tensors(comm, folder):
    few, many = (calls_by_task(comm, folder, layers) for layers in (5, 50))
    assert all(few.values()) and {name: many[name] / few[name] for name in few if many[name] > 11 * few[name]} == {}
