"""With default settings the gradient hooks give one process's result, or an error before the update."""

import copy
import random
from contextlib import nullcontext
from dataclasses import replace

import pytest
from pretended import on_nodes

import hpcdl

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from torch.func import functional_call  # noqa: E402
from torch.optim import SGD  # noqa: E402

import hpcdl.horovod as hvd  # noqa: E402
from hpcdl.torch import DistributedDataParallel, DistributedOptimizer, broadcast_parameters  # noqa: E402
from hpcdl.torch.ddp.status import SAMPLE_ELEMENTS  # noqa: E402
from hpcdl.train import Callback, Recipe, Task, TrainConfig, fit  # noqa: E402

pytestmark = pytest.mark.ranks(2)


@pytest.fixture
def horovod(comm):
    hvd.init(comm)
    yield
    hvd.shutdown()


def network(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1)).double()


def batch(step, rank):
    return torch.randn(6, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(10 * step + rank))


def take_step(model, optimizer, x):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()


def is_same(comm, model):
    weights = [each.tolist() for each in model.parameters()]
    return comm.bcast(weights) == weights


# ---- kept gradients


@pytest.mark.parametrize("layout", ["2", "1+1"])
@pytest.mark.parametrize("route", ["wrapper", "optimizer", "horovod"])
def test_kept_gradients_stay_those_of_their_step(comm, route, layout):
    model, alone = network(), network()
    common = random.Random(0)
    with on_nodes(comm, layout) as nodes:
        hvd.init(nodes)
        optimizer = SGD(model.parameters(), 0.1)
        if route == "wrapper":
            model = DistributedDataParallel(model, nodes, bucket_cap_mb=0)
        elif route == "optimizer":
            DistributedOptimizer(optimizer, comm=nodes, bucket_cap_mb=0)
        else:
            hvd.DistributedOptimizer(optimizer)
        reference = SGD(alone.parameters(), 0.1)
        kept, expected = [], []
        for step in range(6):
            optimizer.zero_grad()
            reference.zero_grad()
            for micro in range(common.randrange(1, 3)):
                model(batch(step + 9 * micro, comm.rank)).square().mean().backward()
                alone(torch.cat([batch(step + 9 * micro, rank) for rank in range(2)])).square().mean().backward()
            optimizer.step()
            reference.step()
            kept += [each.grad for each in model.parameters()]
            expected += [each.grad for each in alone.parameters()]
        hvd.shutdown()
    torch.testing.assert_close(kept, expected)


def test_one_tensor_as_the_gradient_of_two_parameters_gives_each_its_own_mean(comm):
    first, second = nn.Parameter(torch.zeros(1)), nn.Parameter(torch.zeros(1))
    optimizer = DistributedOptimizer(SGD([first, second], 1), comm=comm)
    first.grad = torch.ones(1)
    second.grad = torch.full((1,), 3.0) if comm.rank else first.grad.detach()
    optimizer.step()
    assert (first.item(), second.item()) == (-1, -2)


def test_a_kept_gradient_of_a_sparse_embedding_stays_too(comm):
    table = nn.Embedding(4, 1, sparse=True)
    optimizer = DistributedOptimizer(SGD(table.parameters(), 0), comm=comm, compare_parameters=False)
    kept = []
    for row in range(2):
        optimizer.zero_grad()
        table(torch.tensor(row)).backward()
        kept.append(table.weight.grad)
        optimizer.step()
    assert [each.to_dense().flatten().tolist() for each in kept] == [[1, 0, 0, 0], [0, 1, 0, 0]]


@pytest.mark.thorough
@pytest.mark.parametrize("user", ["none", "optimizer", "callback", "hook", "scheduler"])
def test_the_trainer_uses_views_only_if_no_code_of_the_user_can_keep_a_gradient(comm, user):
    model, kept = network().float(), []

    def keep(*_):
        kept.append((model[0].weight.grad, model[0].weight.grad.clone()))

    class Keeping(SGD):
        def step(self):
            keep()
            super().step()

    class Watching(Callback):
        on_step = keep

    if user == "hook":
        model[0].weight.register_post_accumulate_grad_hook(lambda _: None)
    kind = Keeping if user == "optimizer" else SGD
    data = torch.randn(16, 4), torch.randn(16, 1)

    def loss(model, batch):
        return (model(batch[0]) - batch[1]).square().mean()

    task = Task(
        "kept", lambda: model, torch.utils.data.TensorDataset(*data), loss=loss, optimizer=lambda p: kind(p, 0.1)
    )
    if user == "scheduler":
        task = replace(task, scheduler=lambda optimizer, *_: torch.optim.lr_scheduler.StepLR(optimizer, 1))
    config = TrainConfig(recipe=Recipe(max_steps=3), batch_size=4)
    fit(task, config, comm, callbacks=[Watching()] * (user == "callback"))
    assert len(kept) == 3 * (user in ("optimizer", "callback"))
    assert all(gradient.equal(then) for gradient, then in kept)
    storages = {each.grad.untyped_storage().data_ptr() for each in model.parameters()}
    assert len(storages) == (1 if user == "none" else 4)


# ---- drift


@pytest.mark.parametrize("seed", range(3))
def test_one_element_that_differs_is_found_anywhere_in_a_parameter(comm, seed):
    turns = 3
    layer = nn.Linear(turns * SAMPLE_ELEMENTS // 4, 4, bias=False)
    if seed == 2:
        layer.weight.data = layer.weight.data.t().contiguous().t()
    model = DistributedDataParallel(layer, comm)
    common = random.Random(seed)
    layer.weight.data[common.randrange(2, 4), common.randrange(layer.in_features)] += comm.rank
    losses = (model(torch.ones(layer.in_features)).sum() for _ in range(turns))
    with pytest.raises(hpcdl.MismatchError, match="as weight shows"):
        list(map(torch.Tensor.backward, losses))


def test_a_scheduler_that_steps_inside_join_is_an_error_in_the_next_epoch(comm):
    model = DistributedDataParallel(network(), comm)
    optimizer = SGD(model.parameters(), 0.1)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)

    def epoch():
        with model.join():
            for step in range(3 + comm.rank):
                take_step(model, optimizer, batch(step, comm.rank))
                scheduler.step()

    epoch()
    with pytest.raises(hpcdl.MismatchError, match=r"scheduler alike on all, outside join\(\)"):
        epoch()


@pytest.mark.parametrize("idle_rank", [0, 1])
@pytest.mark.parametrize("batches", [0, 1])
def test_after_horovods_join_all_ranks_train_on_as_one_process(comm, horovod, idle_rank, batches):
    model, alone = network(), network()
    optimizer = hvd.DistributedOptimizer(SGD(model.parameters(), 0.1, momentum=0.9))
    reference = SGD(alone.parameters(), 0.1, momentum=0.9)
    for counts in {idle_rank: batches, 1 - idle_rank: 3}, {0: 2, 1: 2}:
        for step in range(counts[comm.rank]):
            take_step(model, optimizer, batch(step, comm.rank))
        hvd.join()
        for step in range(max(counts.values())):
            reference.zero_grad()
            active = [rank for rank, count in counts.items() if step < count]
            sum(alone(batch(step, rank)).square().mean() / 2 for rank in active).backward()
            reference.step()
    assert is_same(comm, model)
    torch.testing.assert_close(model.state_dict(), alone.state_dict())


@pytest.mark.parametrize("compares", [True, False])
def test_horovod_refuses_a_forgotten_broadcast_before_the_first_update(comm, horovod, compares):
    model = network(comm.rank)
    optimizer = hvd.DistributedOptimizer(
        SGD(model.parameters(), 0.1), **{} if compares else {"compare_parameters": False}
    )
    with pytest.raises(hpcdl.MismatchError, match="broadcast_parameters") if compares else nullcontext():
        take_step(model, optimizer, batch(0, comm.rank))
    assert model[0].weight.equal(network(comm.rank)[0].weight) == compares


# ---- buffers


class Scaled(nn.Module):
    """Reads one buffer, and updates another from this rank's data."""

    def __init__(self, length=1):
        super().__init__()
        self.layer = nn.Linear(4, 1).double()
        self.register_buffer("scale", torch.ones(length))
        self.register_buffer("average", torch.zeros(()))

    def forward(self, x):
        self.average.lerp_(x.mean().float(), 0.5)
        return self.layer(x) * self.scale.mean()


WRITES = {
    "in place": lambda module, value: module.scale.fill_(value),
    "assigned": lambda module, value: setattr(module, "scale", torch.full_like(module.scale, value)),
    "through data": lambda module, value: module.scale.data.fill_(value),
    "new data": lambda module, value: setattr(module.scale, "data", torch.full_like(module.scale, value)),
}


@pytest.mark.parametrize("steps_before", [0, 2])
@pytest.mark.parametrize(
    ("write", "length"), [*((write, 1) for write in WRITES), ("in place", 10_000), ("new data", 10_000)]
)
def test_a_buffer_that_one_rank_writes_between_steps_is_read_by_all(comm, write, length, steps_before):
    model = DistributedDataParallel(Scaled(length), comm)
    optimizer = SGD(model.parameters(), 0.1)
    for step in range(steps_before):
        take_step(model, optimizer, batch(step, comm.rank))
    if comm.rank == 0:
        WRITES[write](model.module, 2)
        with torch.no_grad():
            model(batch(9, 0))
    model(batch(3, comm.rank))
    assert model.module.scale.eq(2).all()


@pytest.mark.parametrize("length", [1, 10_000])
def test_random_writes_that_leave_the_ranks_equal_are_no_error(comm, length):
    model = DistributedDataParallel(Scaled(length), comm)
    optimizer = SGD(model.parameters(), 0.01)
    module, common = model.module, random.Random(length)
    for step in range(24):
        write, value = WRITES[common.choice([*WRITES])], common.random()
        action = common.choice(["alike", "broadcast", "restored", "evaluation", "accumulation", "join"])
        if action == "alike":
            write(module, value)
        elif action == "broadcast":
            write(module, value + comm.rank)
            broadcast_parameters(module.named_buffers(), comm)
        elif action == "restored" and comm.rank == 0:
            old = module.scale[0].item()
            write(module, value)
            with torch.no_grad():
                model(batch(step, 5))
            write(module, old)
        elif action == "evaluation":
            with torch.no_grad():
                model(batch(step, 5 + comm.rank))
        elif action == "accumulation":
            with model.no_sync():
                model(batch(step, 5 + comm.rank)).mean().backward()
        elif action == "join":
            with model.join():
                for _ in range(2 * comm.rank):
                    take_step(model, optimizer, batch(step, comm.rank))
        take_step(model, optimizer, batch(step, comm.rank))
    assert is_same(comm, model)


@pytest.mark.parametrize("options", [{"ignore": ["scale"]}, {"broadcast_buffers": False}])
def test_a_local_buffer_may_differ_from_the_start(comm, options):
    module = Scaled()
    module.scale += comm.rank
    model = DistributedDataParallel(module, comm, **options)
    optimizer = SGD(model.parameters(), 0.1)
    for step in range(2):
        module.scale += comm.rank
        take_step(model, optimizer, batch(step, comm.rank))
    assert module.scale == 1 + 3 * comm.rank


# ---- new layers, copies and sums


@pytest.mark.parametrize("call", ["own parameters", "differentiable copies", "module"])
def test_a_new_head_gives_the_gradient_of_one_process_or_raises(comm, call):
    model = DistributedDataParallel(network(), comm)
    torch.manual_seed(comm.rank + 1)
    model.module[2] = nn.Linear(8, 1).double()
    alone = comm.bcast(copy.deepcopy(model.module))
    alone(torch.cat([batch(0, rank) for rank in range(2)])).square().mean().backward()

    def backward():
        model.zero_grad()
        x = batch(0, comm.rank)
        weights = {name: each if call == "own parameters" else each * 1 for name, each in model.named_parameters()}
        (model.module(x) if call == "module" else functional_call(model, weights, x)).square().mean().backward()

    if call != "own parameters":
        with pytest.raises(hpcdl.MismatchError, match=r"2.weight is new.*broadcast_parameters"):
            backward()
    backward()
    torch.testing.assert_close(*([each.grad for each in net.parameters()] for net in (model, alone)))


def test_a_copy_with_other_parameters_raises_on_all_ranks(comm):
    twin = copy.deepcopy(DistributedDataParallel(network(), comm))
    twin.module[2].bias.data += comm.rank
    with pytest.raises(hpcdl.MismatchError, match=r"different values of 2.bias.*broadcast_parameters"):
        twin(batch(0, comm.rank)).sum().backward()
    take_step(twin, SGD(twin.parameters(), 0.1), batch(0, comm.rank))
    assert is_same(comm, twin)


@pytest.mark.parametrize("views", [False, True])
@pytest.mark.parametrize("calls_module", [False, True])
def test_a_sum_is_never_summed_again(comm, views, calls_module):
    layer = nn.Linear(1, 1)
    model = DistributedDataParallel(layer, comm, average=False, gradient_as_bucket_view=views)
    common = random.Random(views)
    expected = 0  # None while the gradient holds a sum
    for _ in range(40):
        action = common.choice(["clear", "zero", "accumulate", "reduce"])
        if action in ("clear", "zero"):
            model.zero_grad(set_to_none=action == "clear")
            expected = 0
            continue
        is_refused = action == "reduce" and expected is None
        context = pytest.raises(RuntimeError, match="sum it once more") if is_refused else nullcontext()
        with model.no_sync() if action == "accumulate" else context:
            (layer if calls_module else model)(torch.ones(1)).backward()
        if is_refused:
            model.zero_grad()
            expected = 0
        elif expected is not None:
            expected += comm.size
            if action == "reduce":
                assert (layer.weight.grad, layer.bias.grad) == (expected, expected)
                expected = None


def test_horovod_refuses_to_sum_a_sum_again(comm, horovod):
    model = network()
    optimizer = hvd.DistributedOptimizer(SGD(model.parameters(), 0.1), op=hvd.Sum)
    model(batch(0, comm.rank)).sum().backward()
    optimizer.synchronize()
    with pytest.raises(RuntimeError, match="would be summed once more"):
        optimizer.step()
