"""An uncleared result goes through a method again only if that is harmless, and is otherwise never applied."""

import warnings
from contextlib import nullcontext
from functools import partial

import pytest
from pretended import on_nodes

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn, optim  # noqa: E402
from training import flat, same  # noqa: E402

from hpcdl.compress import DGC, Compression, SignSGD, make  # noqa: E402
from hpcdl.compress.uncleared import UnclearedResults  # noqa: E402
from hpcdl.torch import LARS, DistributedDataParallel, GradScaler, ShardedOptimizer  # noqa: E402
from hpcdl.torch.ddp.buckets import Slot  # noqa: E402
from hpcdl.torch.optim.fast_import import light  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.filterwarnings("ignore:.*is sent without compression")]
SGD = partial(light(optim.SGD), lr=0.02)
HEAVY = partial(SGD, momentum=0.9)
REFUSAL = r"\.(weight|bias) .*no_sync\(\).*zero_grad\(\)"
dgc = partial(DGC, 0.1, warmup_epochs=0)
lossless = partial(DGC, 1.0, warmup_epochs=0)

WRAPPERS = {
    "plain": partial(DistributedDataParallel, overlap=False),
    "overlap": partial(DistributedDataParallel, overlap=True, bucket_cap_mb=1e-4, gradient_as_bucket_view=True),
    "torch": lambda module, _: nn.parallel.DistributedDataParallel(module, find_unused_parameters=True),
}


@pytest.fixture(params=["plain", *(pytest.param(name, marks=pytest.mark.thorough) for name in ("overlap", "torch"))])
def wrap(request, comm):
    if request.param == "torch":
        request.getfixturevalue("world")
    return lambda: WRAPPERS[request.param](Branches(), comm)


class Branches(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.a = nn.Linear(40, 8)
        self.b = nn.Linear(40, 8)

    def forward(self, x, branches):
        return sum(getattr(self, name)(x) for name in branches).square().mean()


def loss_of(model, comm, seed=0, branches="ab"):
    return model(torch.randn(4, 40, generator=torch.Generator().manual_seed(10 * seed + comm.rank)), branches)


def compressed(model, comm, method, **options):
    """Turn compression on, and get past the pass that torch's wrapper does not compress."""
    compression = Compression(model, method, **options)
    if isinstance(model, nn.parallel.DistributedDataParallel):
        loss_of(model, comm).backward()
        model.zero_grad()
    return compression


def state_of(method):
    return {name: {key: each.clone() for key, each in memory.kept.items()} for name, memory in method.memories()}


@pytest.mark.parametrize(
    ("make_method", "make_optimizer"),
    [(lossless, HEAVY), (partial(dgc, momentum=0, clip_norm=0.1), SGD), (dgc, partial(LARS, lr=1)), (SignSGD, SGD)],
    ids=["momentum", "clipping", "lars", "signs"],
)
def test_two_reductions_for_one_step_are_refused(comm, wrap, make_method, make_optimizer):
    model, method = wrap(), make_method()
    optimizer = make_optimizer(model.parameters())
    compressed(model, comm, method, optimizer=optimizer)
    loss_of(model, comm, 0).backward()
    state = state_of(method)
    loss_of(model, comm, 1).backward()
    with pytest.raises(RuntimeError, match=REFUSAL):
        optimizer.step()
    assert flat(model).equal(flat(Branches()))
    torch.testing.assert_close(state_of(method), state, rtol=0, atol=0)


def test_a_manual_update_is_refused_in_backward(comm, wrap):
    model = wrap()
    compressed(model, comm, dgc())
    loss_of(model, comm).backward()
    of_another_model = SGD(Branches().parameters())
    of_another_model.step()
    model.zero_grad(set_to_none=False)
    loss_of(model, comm).backward()
    with pytest.raises(RuntimeError, match=REFUSAL):
        loss_of(model, comm).backward()


def test_a_parameter_outside_the_optimiser_need_not_be_cleared(comm, wrap):
    models = wrap(), wrap()
    for model in models:
        optimizer = HEAVY(model.module.a.parameters())
        if model is models[0]:
            compressed(model, comm, lossless(), optimizer=optimizer)
        for step in range(3):
            optimizer.zero_grad()
            loss_of(model, comm, step).backward()
            optimizer.step()
    torch.testing.assert_close(*map(flat, models))


@pytest.mark.parametrize("make_method", [SignSGD, dgc], ids=["signs", "dgc"])
def test_an_uncleared_gradient_is_compressed_or_else_reported_once(comm, make_method):
    model = DistributedDataParallel(Branches(), comm)
    optimizer = SGD(model.module.a.parameters())
    Compression(model, make_method())
    with warnings.catch_warnings(record=True, action="always") as caught:
        for step in range(3):
            optimizer.zero_grad()
            loss_of(model, comm, step).backward()
            optimizer.step()
    reports = [each for each in caught if "sent without compression" in str(each.message)]
    assert len(reports) == (make_method is dgc)
    assert bool(model.module.b.weight.grad.abs().eq(1).all()) == (make_method is SignSGD)


def test_all_ranks_refuse_what_one_has_not_cleared_though_no_sync_came_between(comm, wrap):
    model = wrap()
    optimizer = SGD(model.parameters())
    compressed(model, comm, SignSGD(), optimizer=optimizer)
    loss_of(model, comm).backward()
    if comm.rank:
        optimizer.zero_grad()
    with model.no_sync():
        loss_of(model, comm).backward()
    loss_of(model, comm).backward()
    with pytest.raises(RuntimeError, match=REFUSAL):
        optimizer.step()


@pytest.mark.parametrize("clearing", ["none", "zeros", "data"])
def test_accumulation_under_no_sync_gives_the_uncompressed_result(comm, wrap, clearing):
    models = wrap(), wrap()
    for model in models:
        optimizer = HEAVY(model.parameters())
        if model is models[0]:
            compressed(model, comm, lossless(), optimizer=optimizer)
        for step in range(3):
            with model.no_sync():
                loss_of(model, comm, 2 * step).backward()
            loss_of(model, comm, 2 * step + 1).backward()
            optimizer.step()
            if clearing == "data":  # which no version counter shows
                for parameter in model.parameters():
                    parameter.grad.data.zero_()
            else:
                optimizer.zero_grad(set_to_none=clearing == "none")
    torch.testing.assert_close(*map(flat, models))


@pytest.mark.thorough
@pytest.mark.parametrize("exchange", ["flat", "by_node"])
@pytest.mark.parametrize("second_pass", ["ab", "b"])
def test_a_gradient_that_is_cleared_before_its_step_does_no_harm(comm, wrap, exchange, second_pass):
    """As in a GAN: the pass for one optimiser adds to what the other has applied, and clears only later."""
    models = wrap(), wrap()
    for model in models:
        momentum = 0.0 if model is models[0] else 0.9
        first, second = (SGD(each.parameters(), momentum=momentum) for each in model.module.children())
        if model is models[0]:
            compressed(model, comm, lossless(), exchange=exchange)
        for step in range(3):
            for optimizer, branches in (first, "a"), (second, second_pass):
                optimizer.zero_grad()
                loss_of(model, comm, step, branches).backward()
                optimizer.step()
    torch.testing.assert_close(*map(flat, models))


@pytest.mark.thorough(but=["topk", "signsgd", "dgc"])
@pytest.mark.parametrize(
    ("name", "options"),
    [
        *((name, {}) for name in ("topk", "chunked", "randomk", "onebit", "powersgd", "fp16", "bf16")),
        ("signsgd", {"feedback": True}),
        ("dgc", {"momentum": 0.0}),
    ],
)
def test_methods_that_estimate_the_sum_may_reduce_twice(comm, name, options):
    """What was applied and what is kept add up to the exact gradient."""
    with on_nodes(comm, "1+1") as apart:
        plain, model = (DistributedDataParallel(Branches(), apart) for _ in range(2))
        method = make(name, **options)
        Compression(model, method)
        for each in plain, model:
            for seed in range(2):
                loss_of(each, comm, seed).backward()
    kept = sum(comm.allgather(sum(float(residual.sum()) for residual in method.residuals())))
    applied, exact = (sum(float(each.grad.sum()) for each in module.parameters()) for module in (model, plain))
    assert applied + kept == pytest.approx(exact, abs=0.02)


@pytest.mark.parametrize(("name", "tolerance"), [("qsgd", 0.2), ("terngrad", 2)])
def test_unbiased_methods_may_reduce_twice(comm, name, tolerance):
    plain, model = (DistributedDataParallel(Branches(), comm) for _ in range(2))
    Compression(model, make(name))
    for each in plain, model:
        for seed in range(2):
            loss_of(each, comm, seed).backward()
    exact = plain.module.a.weight.grad
    assert (model.module.a.weight.grad - exact).norm() < tolerance * exact.norm()


@pytest.mark.thorough
def test_a_compiled_step_is_refused_too(comm, request):
    request.addfinalizer(torch.compiler.reset)  # after this graph break, torch would skip all optimisers' steps
    model = DistributedDataParallel(Branches(), comm)
    optimizer = optim.SGD(model.parameters(), lr=0.02)
    Compression(model, SignSGD(), optimizer=optimizer)
    step = torch.compile(lambda: optimizer.step(), backend="eager")
    loss_of(model, comm).backward()
    step()
    before = flat(model).clone()
    loss_of(model, comm).backward()
    with pytest.raises(RuntimeError, match=REFUSAL):
        step()
    assert flat(model).equal(before)


@pytest.mark.thorough
def test_a_compiled_step_keeps_its_one_graph_beside_a_gradient_that_is_never_cleared(comm):
    class Plain(optim.Optimizer):
        def step(self):
            for parameter in self.param_groups[0]["params"]:
                parameter.detach().sub_(parameter.grad)

    model = DistributedDataParallel(Branches(), comm)
    optimizer = Plain(model.module.a.parameters(), {})
    Compression(model, SignSGD(), optimizer=optimizer)
    step = torch.compile(optimizer.step, fullgraph=True, backend="eager")
    for _ in range(3):
        optimizer.zero_grad()
        loss_of(model, comm).backward()
        expected = model.module.a.weight.detach() - model.module.a.weight.grad
        step()
        assert model.module.a.weight.equal(expected)


@pytest.mark.thorough
def test_a_sharded_optimiser_is_refused_too(comm):
    model = DistributedDataParallel(Branches(), comm)
    optimizer = ShardedOptimizer(HEAVY(model.parameters()), model, comm=comm)
    Compression(model, dgc(), optimizer=optimizer)
    for step in range(2):
        optimizer.zero_grad()
        loss_of(model, comm, step).backward()
        optimizer.step()
    optimizer.zero_grad()
    for seed in range(2):
        loss_of(model, comm, seed).backward()
    with pytest.raises(RuntimeError, match=REFUSAL):
        optimizer.step()


@pytest.mark.parametrize("set_to_none", [True, False])
def test_a_skipped_step_and_a_discarded_batch_are_not_refused(comm, wrap, set_to_none):
    model = wrap()
    optimizer, scaler = HEAVY(model.parameters()), GradScaler(comm, init_scale=8.0)
    compressed(model, comm, dgc(), optimizer=optimizer, scaler=scaler)
    for factor in 1, torch.inf, None, 1:
        before = flat(model).clone()
        optimizer.zero_grad(set_to_none=set_to_none)
        scaler.scale(loss_of(model, comm) * (factor or 1)).backward()
        if factor:
            scaler.step(optimizer)
            scaler.update()
        assert flat(model).equal(before) == (factor != 1)


def test_a_rank_that_has_joined_is_not_refused(comm, wrap):
    model = wrap()
    optimizer = HEAVY(model.parameters())
    compressed(model, comm, dgc(), optimizer=optimizer)
    with model.join():
        for step in range(2 + 2 * comm.rank):
            optimizer.zero_grad(set_to_none=False)
            loss_of(model, comm, step).backward()
            optimizer.step()
    assert same(comm, flat(model))


@pytest.mark.parametrize("is_cleared", [True, False])
def test_new_buckets_change_nothing(comm, is_cleared):
    model = DistributedDataParallel(Branches(), comm, gradient_as_bucket_view=True)
    optimizer = SGD(model.parameters())
    Compression(model, SignSGD(), optimizer=optimizer)
    loss_of(model, comm).backward()
    if is_cleared:
        optimizer.zero_grad(set_to_none=False)
    model.reducer.resize(1e-4)
    loss_of(model, comm).backward()
    with nullcontext() if is_cleared else pytest.raises(RuntimeError, match=REFUSAL):
        optimizer.step()


@pytest.mark.parametrize("sign", [1, -1])
def test_a_gradient_of_one_sign_and_zeros_is_not_taken_for_cleared(comm, sign):
    model = DistributedDataParallel(nn.Linear(3, 1, bias=False), comm)
    optimizer = HEAVY(model.parameters())
    Compression(model, lossless(), optimizer=optimizer)
    for _ in range(2):
        model(sign * torch.eye(1, 3)).sum().backward()
    with pytest.raises(RuntimeError, match="reduced again"):
        optimizer.step()


def test_an_uncleared_gradient_takes_no_share_of_the_clipped_norm(comm):
    models = [DistributedDataParallel(Branches(), comm) for _ in range(2)]
    for model, factor in zip(models, (1, 100), strict=True):
        optimizer = SGD(model.module.a.parameters())
        Compression(model, lossless(momentum=0, clip_norm=0.1), optimizer=optimizer)
        loss_of(model, comm).backward()
        optimizer.zero_grad()
        model.module.b.weight.grad.mul_(factor)
        loss_of(model, comm).backward()
    torch.testing.assert_close(*(model.module.a.weight.grad for model in models))


def test_a_third_reduction_is_refused_after_a_second_one_that_only_some_ranks_had_cleared(comm):
    model = DistributedDataParallel(Branches(), comm)
    optimizer = HEAVY(model.parameters())
    Compression(model, dgc(), optimizer=optimizer)
    loss_of(model, comm).backward()
    if comm.rank:
        optimizer.zero_grad()
    loss_of(model, comm).backward()
    if not comm.rank:
        optimizer.zero_grad()
    loss_of(model, comm).backward()
    with pytest.raises(RuntimeError, match="reduced again"):
        optimizer.step()


@pytest.mark.parametrize("is_cleared", [True, False])
def test_an_answer_that_stays_on_the_device_outlasts_local_passes(monkeypatch, is_cleared):
    monkeypatch.setattr(torch.Tensor, "is_cpu", False, raising=False)
    parameter = nn.Parameter(torch.ones(3))
    parameter.grad = torch.ones(3)
    slots = [Slot("weight", parameter, parameter.grad)]
    results = UnclearedResults(SignSGD())
    results.note_result(slots)
    if is_cleared:
        parameter.grad.zero_()
    for _ in range(2):
        parameter.sum().backward()
    assert bool(results.find(slots, is_last=True)[parameter]) != is_cleared


def test_a_reduction_without_a_backward_pass_looks_at_nothing():
    parameter = nn.Parameter(torch.ones(3))
    slots = [Slot("weight", parameter, torch.ones(3))]
    results = UnclearedResults(SignSGD())
    results.note_result(slots)
    parameter.sum().backward()
    results.find(slots, is_last=True)
    results.note_result(slots)
    assert not results.find(slots, is_last=True)
