"""Between nodes gradients travel during backward by default, with the results of a plain loop and the same bits."""

import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np
import pytest
from conditions import until
from limits import HANG_S
from pretended import on_nodes

import hpcdl
from hpcdl.diagnostics import record

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402
from training import SGD, SMALL, WIDTH, assert_follows, data, everything, flat, follow, loss_of, network  # noqa: E402

from hpcdl.comm import progress  # noqa: E402
from hpcdl.comm.background_jobs import Jobs  # noqa: E402
from hpcdl.compress import Compression, make  # noqa: E402
from hpcdl.diagnostics.exposure import Meter  # noqa: E402
from hpcdl.torch import DistributedDataParallel, DistributedOptimizer  # noqa: E402
from hpcdl.torch.ddp import parallel  # noqa: E402
from hpcdl.torch.ddp.buckets import MIB, default_caps, group  # noqa: E402
from hpcdl.torch.ddp.hooks import allreduce_hook  # noqa: E402
from hpcdl.torch.ddp.optimizer_overlap import EarlyCopies  # noqa: E402
from hpcdl.train import Recipe, Task, TrainConfig  # noqa: E402
from hpcdl.train.config import SyncConfig  # noqa: E402
from hpcdl.train.loop import Run  # noqa: E402
from hpcdl.train.strategies.base import State  # noqa: E402
from hpcdl.train.strategies.sync import SyncStrategy  # noqa: E402

pytestmark = pytest.mark.ranks(3)


@pytest.fixture
def nodes(comm, monkeypatch):
    """A node for each rank, without a core to spare."""
    monkeypatch.setattr(parallel, "cores_per_rank", lambda _: 1)
    with on_nodes(comm, "+".join("1" * comm.size)) as among:
        yield among


@pytest.fixture
def all_in_backward(monkeypatch):
    """An optimiser sends ahead only from hooks that run after its roll call has completed: wait for that."""
    arrived = EarlyCopies.on_gradient

    def arrive_and_wait(ahead, number):
        arrived(ahead, number)
        until(lambda: ahead._barrier_work is None or ahead._barrier_work.is_completed())

    monkeypatch.setattr(EarlyCopies, "on_gradient", arrive_and_wait)


def wide():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, 300), *(nn.Linear(300, 300) for _ in range(3)), nn.Linear(300, 1)).double()


@pytest.mark.parametrize("way", ["ddp", "16 bits", "optimizer", "unused head"])
@pytest.mark.thorough(but="ddp")
def test_buckets_complete_during_one_long_kernel(nodes, all_in_backward, way):
    model, sent = wide().float(), []
    if way == "unused head":
        model[-1].spare = nn.Parameter(torch.zeros(3))
    optimizer, wrapped = SGD(model.parameters()), model
    if way == "optimizer":
        DistributedOptimizer(optimizer, comm=nodes)
    else:
        wrapped = DistributedDataParallel(model, nodes, wire_dtype=torch.bfloat16 if way == "16 bits" else None)
    for step in range(2):
        before = hpcdl.sent_bytes()
        if step:  # no hook runs meanwhile
            model[0].weight.register_hook(lambda _, b=before: until(lambda: hpcdl.sent_bytes() - b > sent[0] / 4))
        optimizer.zero_grad()
        wrapped(data(step, nodes.rank).float()).sum().backward()
        optimizer.step()
        sent.append(hpcdl.sent_bytes() - before)
    assert sent[1] == pytest.approx(sent[0], rel=0.01)
    names = [each.name for each in threading.enumerate() if each.name.startswith("hpcdl") and "watch" not in each.name]
    assert names == ["hpcdl engine"]


def test_hooks_alone_advance_the_buckets(nodes, monkeypatch):
    monkeypatch.setattr(progress.Engine, "_has_work", lambda self: False)
    monkeypatch.setattr(progress, "has_threads", lambda: False)
    ddp, sent = DistributedDataParallel(wide(), nodes, bucket_cap_mb=0.001), []
    for parameter in ddp.parameters():
        parameter.register_hook(lambda _: sent.append(hpcdl.sent_bytes()) or nodes.Barrier() or time.sleep(0.002))
    for step in range(2):
        sent.clear()
        loss_of(ddp, data(step, nodes.rank)).backward()
    assert sent[-1] > sent[0]


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.ranks(2)
@pytest.mark.thorough(but="0")
def test_default_buckets_shrink_towards_the_last(comm, seed):
    rng = random.Random(seed)
    sizes = [rng.choice([16, 1024, 40_000, 3_000_000][: 3 + seed % 2]) for _ in range(200)] + [16] * 3
    parameters = [torch.empty(each, device="meta") for each in reversed(sizes)]
    caps = default_caps(4 * sum(sizes), nodes=2 + seed)
    buckets = group(parameters, *caps)
    assert [number for each in buckets for number in each] == [*reversed(range(len(sizes)))]
    lengths = [sum(parameters[number].nbytes for number in each) for each in buckets]
    assert all(length <= caps.each or len(each) == 1 for length, each in zip(lengths, buckets, strict=True))
    assert lengths[-1] <= MIB // 4 and caps.each <= max(MIB, sum(lengths) / 7)
    assert default_caps(4 * sum(sizes), nodes=1) == (25 * MIB, None, None)


@pytest.mark.thorough
def test_a_given_cap_and_hooks_with_state_keep_their_buckets(nodes):
    def count(then=lambda _: None, **options):
        then(ddp := DistributedDataParallel(wide().float(), nodes, **options))
        return len(ddp.reducer.buckets)

    assert count() > 2 and count(bucket_cap_mb=25) == 1 and count(bucket_cap_mb=1e-6) == 10
    assert count(lambda ddp: ddp.register_comm_hook(nodes, allreduce_hook)) == 1
    assert count(lambda ddp: Compression(ddp, make("topk"), exchange="by_node")) == 1


class Shuffled(nn.Module):
    """Branches that each rank runs in an order of its own, and of which it leaves some out."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.branches = nn.ModuleList(nn.Linear(WIDTH, 20).double() for _ in range(6))

    def forward(self, x, rng):
        return sum(branch(x).tanh().sum() for branch in rng.sample([*self.branches], rng.randint(4, 6)))


@pytest.mark.thorough
def test_the_bits_do_not_depend_on_overlap_or_on_the_order_of_gradients(nodes):
    ends = []
    for overlap in "auto", False:
        ddp, rng = DistributedDataParallel(Shuffled(), nodes, overlap=overlap, **SMALL), random.Random(nodes.rank)
        optimizer = SGD(ddp.parameters())
        for step in range(8):
            optimizer.zero_grad()
            ddp(data(step, nodes.rank), rng).backward()
            optimizer.step()
        ends.append(flat(ddp))
    assert torch.equal(*ends)


class Repeated(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.block = nn.Linear(WIDTH, 4).double(), nn.Linear(4, 4).double()

    def forward(self, x, times):
        x = self.first(x)
        for _ in range(times):
            x = checkpoint(self.block, x, use_reentrant=True).tanh()
        return x.square().mean()


@pytest.mark.parametrize("average", [True, False])
@pytest.mark.thorough(but="True")
def test_a_block_may_run_more_often_than_ever_before(nodes, average):
    ddp, alone = DistributedDataParallel(Repeated(), nodes, average=average, **SMALL), Repeated()
    for step, times in enumerate([(1, 1, 1), (1, 3, 2), (4, 1, 1), (2, 2, 2)]):
        ddp.zero_grad(), alone.zero_grad()
        ddp(data(step, nodes.rank), times[nodes.rank]).backward()
        for rank in range(nodes.size):
            (alone(data(step, rank), times[rank]) / (nodes.size if average else 1)).backward()
        for ours, theirs in zip(ddp.parameters(), alone.parameters(), strict=True):
            torch.testing.assert_close(ours.grad, theirs.grad)


@pytest.mark.parametrize("inner", [False, True], ids=["wrapper", "module"])
@pytest.mark.thorough(but="wrapper")
def test_sums_of_a_pass_that_raised_do_not_reach_the_next(nodes, inner):
    ddp, alone = DistributedDataParallel(network(), nodes, **SMALL), network()
    follow(nodes, ddp, alone, steps=1)
    x = data(0, nodes.rank).requires_grad_()
    x.register_hook(lambda _: 1 / 0)
    time.sleep(0.05 * nodes.rank)  # rank 0 zeroes its gradients before the others have sent theirs
    with pytest.raises(ZeroDivisionError):
        loss_of(ddp, x).backward()
    follow(nodes, ddp.module if inner else ddp, alone, set_to_none=False)


@pytest.mark.parametrize("set_to_none", [False, True])
@pytest.mark.thorough(but="False")
def test_after_a_pass_that_raised_the_next_may_begin_in_a_bucket_that_had_not_started(nodes, set_to_none):
    ddp, alone = DistributedDataParallel(model := wide(), nodes, **SMALL), wide()
    loss_of(ddp, data(0, nodes.rank)).backward()
    failing = model[2].register_full_backward_pre_hook(lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        loss_of(ddp, data(1, nodes.rank)).backward()
    failing.remove()
    ddp.zero_grad(set_to_none)
    model[0](data(2, nodes.rank)).square().mean().backward()
    alone[0](everything(2, nodes.size)).square().mean().backward()
    for ours, theirs in zip(model[0].parameters(), alone[0].parameters(), strict=True):
        torch.testing.assert_close(ours.grad, theirs.grad)


def test_hooks_against_late_gradients_last_one_pass_and_leave_the_programs_own(nodes):
    ddp, calls = DistributedDataParallel(model := wide(), nodes, **SMALL), []
    model[-1].weight.register_hook(lambda _: calls.append("from the start"))

    def in_flight(_):
        if len(calls) == 2:
            assert model[-1].bias._backward_hooks
            model[-1].bias.register_hook(lambda _: calls.append("in flight"))

    for step in range(3):
        x = data(step, nodes.rank).requires_grad_()
        x.register_hook(in_flight)
        loss_of(ddp, x).backward()
    assert sorted(calls) == ["from the start"] * 3 + ["in flight"]
    assert all(each._backward_hooks is None for each in model[:-1].parameters())


def clip(model):
    for each in model.parameters():
        each.grad.data.clamp_(-0.01, 0.01)


def negate(model):
    model[0].weight.grad.data.neg_()


def drop(model):
    model[0].weight.grad = torch.ones_like(model[0].weight)


def again(model):
    loss_of(model, data(9, 0)).backward()


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.thorough
def test_whatever_ranks_do_before_the_step_sending_ahead_changes_no_bit(nodes, seed):
    ends = []
    for overlap in True, False:
        model, rng = network(), random.Random(10 * seed + nodes.rank)
        optimizer = DistributedOptimizer(SGD(model.parameters()), comm=nodes, overlap=overlap, **SMALL)
        for step in range(24):
            optimizer.zero_grad(set_to_none=bool(seed))
            if rng.random() < 0.9:
                loss_of(model, data(step, nodes.rank)).backward()
                rng.choice([clip, negate, drop, again, *[id] * 20])(model)
            if step == 12:
                optimizer.add_param_group({"params": [nn.Parameter(torch.zeros(2))]})
            optimizer.step()
        ends.append(flat(model))
    assert torch.equal(*ends)


@pytest.mark.thorough
def test_gradients_that_are_always_clipped_first_are_soon_sent_only_once(nodes, all_in_backward):
    model, alone, sent = wide(), wide(), []
    optimizer, plain = DistributedOptimizer(SGD(model.parameters()), comm=nodes), SGD(alone.parameters())
    for step in range(7):
        before = hpcdl.sent_bytes()
        for each, own, x in (model, optimizer, data(step, nodes.rank)), (alone, plain, everything(step, nodes.size)):
            own.zero_grad()
            loss_of(each, x).backward()
            torch._foreach_mul_([parameter.grad for parameter in each.parameters()], 0.01)
            own.step()
        sent.append(hpcdl.sent_bytes() - before)
    assert sent[1] > 1.5 * sent[0] and sent[6] < 1.3 * sent[0]
    assert_follows(nodes, model, alone)


@pytest.mark.ranks(2)
def test_blocked_jobs_hold_up_neither_each_other_nor_calls(comm):
    comms, x = [comm.Dup(), comm.Dup()], [np.ones(3), np.ones(3)]
    queues = [Jobs(), Jobs()]
    for each in comms:
        hpcdl.barrier(each)
    order = [comm.rank, 1 - comm.rank]
    futures = [queues[each].submit(partial(hpcdl.allreduce, x[each], comms[each])) for each in order]
    assert all((each.result(HANG_S) == 2).all() for each in futures)
    released = threading.Event()
    blocked = queues[0].submit(partial(released.wait, HANG_S))
    work = hpcdl.iallreduce(np.ones(100_000), comm)
    until(lambda: work.has_ended)
    released.set()
    assert blocked.result() and isinstance(queues[0].submit(lambda: 1 / 0).exception(HANG_S), ZeroDivisionError)
    for each in comms:
        each.Free()


@pytest.mark.ranks(2)
@pytest.mark.parametrize("how", ["blocking", "started", "job"])
@pytest.mark.thorough(but="blocking")
def test_the_recorder_tells_exposed_time_from_hidden(nodes, how):
    x, jobs = np.ones(10_000), Jobs()
    hpcdl.allreduce(x, nodes)
    began, meter = record.now(), Meter()
    if nodes.rank:  # it comes only once rank 0 waits
        nodes.recv(source=0)
        hpcdl.iallreduce(x, nodes).wait() if how == "started" else hpcdl.allreduce(x, nodes)
        return
    wait = partial(hpcdl.allreduce, x, nodes)
    if how == "started":
        wait = hpcdl.iallreduce(x, nodes).wait
    elif how == "job":
        wait = partial(jobs.wait, jobs.submit(wait))

    def calls():
        return [each for each in record.in_flight() if each[record.STARTED] >= began]

    def spend():
        """Return the seconds of a stretch that lies wholly within the caller's present state."""
        start = record.now()
        time.sleep(0.05)
        return (record.now() - start) / 1e9

    def release():
        until(
            lambda: jobs._awaited_at or any(how == "blocking" or any(each[record.WAIT_STARTED :]) for each in calls())
        )
        waited = spend()
        nodes.send(None, 1)
        return waited

    until(lambda: how == "blocking" or calls())
    computed = spend()
    with ThreadPoolExecutor(1) as pool:
        waited = pool.submit(release)
        wait()
    exposed, hidden = meter.read(HANG_S)
    assert waited.result() <= exposed <= (record.now() - began) / 1e9 - computed
    assert hidden == 0 if how == "blocking" else hidden >= computed


@pytest.mark.exhaustive
def test_a_resumed_run_keeps_its_buckets(nodes, folder, monkeypatch):
    task = Task("wide", wide, train=everything(0, 8), loss=loss_of)

    def buckets(name, **mode):
        config = TrainConfig(
            recipe=Recipe(max_steps=2), mode=SyncConfig(**mode), batch_size=6, checkpoint=folder / name, resume=True
        )
        run = Run(task, config, nodes)
        run.fit()
        return len(run.strategy.module.reducer.buckets)

    assert buckets("new") == buckets("new") > 2
    assert buckets("given", bucket_cap_mb=1e-6) == buckets("given") == 10
    assert buckets("given", bucket_cap_mb=25) == 1
    with monkeypatch.context() as released:  # whose checkpoints say nothing of their buckets of 25 MiB
        released.setattr(SyncStrategy, "state", lambda self: State({}, {}))
        buckets("released")
    assert buckets("released") == 1


def test_a_pass_that_raised_leaves_zeros_also_in_a_bucket_that_was_not_full(nodes):
    ddp = DistributedDataParallel(model := wide(), nodes, gradient_as_bucket_view=True)
    loss_of(ddp, data(0, nodes.rank)).backward()
    ddp.zero_grad()
    model[0].register_full_backward_pre_hook(lambda *_: 1 / 0)
    model[1].weight.requires_grad_(False)
    model[2].weight.requires_grad_(False)
    with pytest.raises(ZeroDivisionError):
        loss_of(ddp, data(1, nodes.rank).requires_grad_()).backward()
    ddp.reducer.prepare_pass()
    assert not any(layer.bias.grad.any() for layer in model[1:])


@pytest.mark.parametrize(
    "change",
    [
        lambda weight: weight.grad.t_(),
        lambda weight: setattr(weight.grad, "data", weight.grad + 1),
        lambda weight: weight.grad.add_(weight),  # gives it a graph
    ],
    ids=["transposed", "other memory", "decayed"],
)
@pytest.mark.thorough(but="transposed")
def test_what_a_program_does_to_one_steps_gradient_does_not_reach_the_next(nodes, change):
    ddp = DistributedDataParallel(nn.Linear(2, 2, bias=False), nodes)
    for _ in range(4):
        ddp.zero_grad()
        ddp(torch.tensor([1.0, 2.0])).sum().backward()
        assert ddp.module.weight.grad.tolist() == [[1, 2], [1, 2]] and not ddp.module.weight.grad.requires_grad
        change(ddp.module.weight)
