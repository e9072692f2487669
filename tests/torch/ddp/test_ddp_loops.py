"""Loops as people write them give the gradients of torch's own wrapper over gloo, with each option of the sum."""

import copy
from contextlib import nullcontext

import pytest
from pretended import on_nodes

import hpcdl

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

from hpcdl.torch import DistributedDataParallel, DistributedOptimizer  # noqa: E402
from hpcdl.torch.ddp.arguments import REFUSED  # noqa: E402
from hpcdl.torch.ddp.hooks import allreduce_hook  # noqa: E402

pytestmark = pytest.mark.ranks(2)
MICRO = 4


def textbook(model, other, x):
    for each in x:
        model(each).square().mean().backward()


def no_sync(model, other, x):
    for number, each in enumerate(x, 1):
        with model.no_sync() if number < MICRO else nullcontext():
            model(each).square().mean().backward()


def nanogpt(model, other, x):
    for number, each in enumerate(x, 1):
        model.require_backward_grad_sync = number == MICRO
        model(each).square().mean().backward()


def flag_off_for_a_second_forward(model, other, x):
    model.require_backward_grad_sync = True
    loss = model(x[0]).square().mean()
    model.require_backward_grad_sync = False
    each = x[1].clone().requires_grad_()
    (slope,) = torch.autograd.grad(model(each).square().sum(), each, create_graph=True)
    (loss + slope.square().mean()).backward()


def gan(critic, generator, x):
    critic(generator(x[0])).mean().backward()
    real = critic(x[1]).mean()
    critic.zero_grad()
    real.backward()
    critic(generator(x[2]).detach()).square().mean().backward()


def skipping_scaler(model, other, x):
    scaler, optimizer = torch.amp.GradScaler("cpu", 4.0), torch.optim.SGD(model.parameters(), 0.01)
    for factor in (torch.inf if hpcdl.rank() else 1, 1):
        loss = model(x[0]).square().mean() * factor
        optimizer.zero_grad(set_to_none=False)
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
    assert scaler.get_scale() == 2


def clipping(model, other, x):
    for each in x[:2]:
        model(each).square().mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)


def two_losses(model, other, x):
    (model(x[0]).mean() + model(x[1]).square().mean()).backward()
    model(x[2]).exp().mean().backward()
    model(x[3])  # for a metric


def logging_process(model, other, x):
    for each in x[:2]:
        model(each).square().mean().backward()
        if hpcdl.rank() == 0:
            model.module[0].bias.grad.share_memory_()  # as a queue of torch.multiprocessing does


OPTIONS = {
    "default": {},
    "overlap": {"overlap": True, "bucket_cap_mb": 0},
    "no overlap": {"overlap": False},
    "views": {"gradient_as_bucket_view": True},
    "views and overlap": {"gradient_as_bucket_view": True, "overlap": True, "bucket_cap_mb": 0},
    "ring": {"algorithm": "ring"},
    "16 bits": {"wire_dtype": torch.float16},
    "same result": {"same_result": True},
    "sum": {"average": False},
    "hook": {},
}


def gradients(loop, wrap, rank):
    torch.manual_seed(0)
    models = [wrap(nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 3))) for _ in range(2)]
    for x in torch.randn(3, 2, MICRO, 5, 3):
        for model in models:
            model.zero_grad()
        loop(*models, x[rank])
        yield torch.cat([p.grad.flatten() for model in models for p in model.parameters() if p.grad is not None])


@pytest.mark.parametrize("nodes", ["2", "1+1"])
@pytest.mark.parametrize(
    "loop",
    [
        textbook,
        no_sync,
        nanogpt,
        flag_off_for_a_second_forward,
        gan,
        skipping_scaler,
        clipping,
        two_losses,
        logging_process,
    ],
)
@pytest.mark.thorough
@pytest.mark.exhaustive(
    only=["textbook-2", "no_sync-1+1", "gan-2", "skipping_scaler-1+1", "clipping-2", "two_losses-1+1"]
)
@pytest.mark.exhaustive(only=["nanogpt-2", "logging_process-1+1", "flag_off_for_a_second_forward-1+1"])
def test_a_loop_has_the_gradients_of_torchs_wrapper(comm, begin, loop, nodes):
    begin("gloo")

    def summed(_, bucket):
        return torch.distributed.all_reduce(bucket.buffer(), async_op=True).get_future().then(lambda f: f.value()[0])

    def theirs(module):
        model = nn.parallel.DistributedDataParallel(module)
        if name == "sum":
            model.register_comm_hook(None, summed)
        return model

    def ours(module):
        model = DistributedDataParallel(module, on, **OPTIONS[name])
        if name == "hook":
            model.register_comm_hook(on, allreduce_hook)
        return model

    with on_nodes(comm, nodes) as on:
        for name in OPTIONS:
            if name == "sum" and loop in (textbook, gan, clipping, two_losses, logging_process):
                with pytest.raises(RuntimeError, match="would sum it once more"):
                    next(gradients(loop, ours, comm.rank))
                continue
            right, got = (torch.stack([*gradients(loop, wrap, comm.rank)]) for wrap in (theirs, ours))
            if name == "same result" and loop in (no_sync, nanogpt):  # which takes the mean of the micro-batches
                got *= MICRO
            assert (got - right).norm() <= (2e-3 if name == "16 bits" else 1e-5) * right.norm(), name


def test_the_flag_sends_what_no_sync_sends_and_spares_a_forward_pass_that_has_run(comm):
    with on_nodes(comm, "1+1") as on:
        model, sent = DistributedDataParallel(nn.Linear(3, 1), on), []
        for loop in no_sync, nanogpt:
            before = hpcdl.sent_bytes()
            loop(model, None, torch.ones(MICRO, 3))
            sent.append(hpcdl.sent_bytes() - before)
        model.zero_grad()
        loss = model(torch.ones(3)) * comm.rank
        model.require_backward_grad_sync = False
        loss.backward()
        assert sent[0] == sent[1] and model.module.bias.grad == 0.5


def test_a_forward_pass_with_the_flag_on_gets_one_reduction_as_in_torch(comm, begin):
    begin("gloo")
    results = []
    for wrap in nn.parallel.DistributedDataParallel, lambda module: DistributedDataParallel(module, comm):
        model = wrap(nn.Linear(1, 1, bias=False))
        first = model(torch.ones(1) + comm.rank)
        model.require_backward_grad_sync = False
        second = model(10 * torch.ones(1) * comm.rank)
        first.backward()
        second.backward()
        results.append(model.module.weight.grad.item())
    assert results == [1.5 + 10 * comm.rank] * 2


def test_a_forward_pass_for_a_metric_does_not_split_a_step_of_exact_sums(comm):
    model = DistributedDataParallel(nn.Linear(1, 1, bias=False), comm, same_result=True)
    model(torch.ones(1))
    nanogpt(model, None, torch.ones(MICRO, 1))
    torch.testing.assert_close(model.module.weight.grad, 2 * model.module.weight.detach())


def test_torchs_other_attributes_are_honoured_or_refused(comm):
    model = DistributedDataParallel(nn.BatchNorm1d(1), comm)
    for model.broadcast_buffers in (False, True):
        model(torch.rand(4, 1) + comm.rank).sum().backward()
        assert (len({*comm.allgather(model.module.running_mean.item())}) == 1) == model.broadcast_buffers
    assert (model.device_ids, model.find_unused_parameters, model.require_backward_grad_sync) == (None, False, True)
    for name in REFUSED:
        with pytest.raises(AttributeError, match=f"{name} cannot be set"):
            setattr(model, name, 1)


@pytest.mark.parametrize("nodes", ["2", "1+1"])
@pytest.mark.parametrize("wrapper", ["module", "optimizer"])
@pytest.mark.thorough
def test_a_long_gradient_may_be_sent_to_another_process(comm, nodes, wrapper):
    with on_nodes(comm, nodes) as on:
        layer = nn.Linear(300, 300)
        model, optimizer = layer, torch.optim.SGD(layer.parameters(), 0.0)
        if wrapper == "module":
            model = DistributedDataParallel(layer, on)
        else:
            DistributedOptimizer(optimizer, comm=on, compare_parameters=False)
        for step in range(1, 6):
            layer.zero_grad(set_to_none=step % 2)
            model(torch.full([300], step * (comm.rank + 1.0))).sum().backward()
            optimizer.step()
            assert (layer.weight.grad == 1.5 * step).all()
            if comm.rank == 0:
                layer.bias.grad.share_memory_()


class Aliasing(nn.Module):
    """In its block, autograd gives both parameters' gradients the same memory."""

    def __init__(self):
        super().__init__()
        self.a, self.b = (nn.Parameter(torch.full([4], value)) for value in (0.1, 0.2))

    def block(self, h):
        return (h + (self.a[None] + self.b[None])).tanh()

    def forward(self, x, recomputed):
        h = x * self.a + 2 * self.b
        for each in recomputed:
            h = checkpoint(self.block, h, use_reentrant=True) if each else self.block(h)
        return h.sum()


def test_short_gradients_may_begin_to_share_memory_in_a_later_step(comm):
    plain, x = Aliasing(), torch.full((3, 4), comm.rank + 1.0)
    model = DistributedDataParallel(copy.deepcopy(plain), comm, overlap=False)
    for recomputed in [], [True, True], [True, False], [False, True]:
        model.zero_grad(), plain.zero_grad()
        model(x, recomputed).backward()
        plain(x, [False] * len(recomputed)).backward()
        for ours, right in zip(model.parameters(), plain.parameters(), strict=True):
            torch.testing.assert_close(ours.grad, comm.allreduce(right.grad) / 2)


def test_weights_that_differ_in_every_pass_are_told_of_the_option(comm):
    model = DistributedDataParallel(nn.Linear(3, 1, bias=False), comm)
    model(torch.ones(3)).backward()
    model.module.weight.detach().add_(comm.rank + 1)
    with pytest.raises(hpcdl.MismatchError, match=r"If the ranks may differ.*pass compare_parameters=False"):
        model(torch.ones(3)).backward()


@pytest.mark.thorough
def test_a_sharded_optimizers_gradient_refuses_to_move(comm):
    layer = nn.Linear(300, 300)
    optimizer = hpcdl.torch.ShardedOptimizer(torch.optim.SGD(layer.parameters(), 0.1), comm=comm)
    layer(torch.ones(300)).sum().backward()
    with pytest.raises(RuntimeError, match=r"cannot be moved to shared memory: share a \.clone"):
        layer.bias.grad.share_memory_()
    optimizer.step()
