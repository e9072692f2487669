"""Whatever a loop does with autograd, it gets the gradients of one process, and only its training passes send."""

import copy
from contextlib import ExitStack, contextmanager, nullcontext
from functools import cache
from itertools import cycle
from typing import NamedTuple

import pytest
from cases import pairwise
from pretended import on_nodes

import hpcdl

torch = pytest.importorskip("torch", reason="torch is not installed")

from derivatives import DERIVATIVES, LOSSES, joined, slope_of  # noqa: E402
from torch import nn  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

import hpcdl.horovod as hvd  # noqa: E402
from hpcdl.compress import Compression, TopK  # noqa: E402
from hpcdl.torch import DistributedDataParallel, DistributedOptimizer, ShardedOptimizer  # noqa: E402
from hpcdl.torch.norm import convert_sync_batchnorm  # noqa: E402
from hpcdl.torch.private import in_backward  # noqa: E402

pytestmark = pytest.mark.ranks(2)

STEPS = 3  # overlap begins in the second
SECOND_COMPARISON_BYTES = 16
WRAPPERS = "wrapper", "copy", "compression"
ROUTES = *WRAPPERS, "optimizer", "horovod", "sharded"


class Case(NamedTuple):
    route: str
    loss: str = "ordinary"
    derivative: str = "none"
    moment: str = "first"
    ranks: str = "all"
    buffers: str = "none"
    accumulation: str = "none"
    average: bool = True
    overlap: bool = False
    unused: str = "none"
    checkpoint: str = "none"


AXES = Case(
    ROUTES,
    [*LOSSES],
    [*DERIVATIVES],
    ["first", "before_backward", "after_backward", "before_step"],
    ["all", "first", "last"],
    ["none", "constant", "batch_norm"],
    ["none", "no_sync", "every_pass"],
    [True, False],
    [False, True],
    ["none", "on_one_rank", "on_all_ranks"],
    ["none", "reentrant", "non_reentrant"],
)
TORCH_CANNOT = {
    "reentrant": set(LOSSES) - {"ordinary", "two_losses"},
    "non_reentrant": {"func_residual"},
    "none": set(),
}
"""By the kind of checkpoint, the losses that torch refuses in one process too."""


def is_possible(*row):
    case = Case(*row)
    reduces_twice = case.route in WRAPPERS and (case.accumulation == "every_pass" or case.loss == "two_losses")
    if not case.average and (reduces_twice or case.route == "sharded"):
        return False
    if (case.route, case.overlap) == ("horovod", False):  # it has no such option
        return False
    # In one process too, this forward pass changes the statistics that the loss's graph has saved.
    if (case.loss, case.buffers, case.moment) == ("func_residual", "batch_norm", "before_backward"):
        return False
    return case.loss not in TORCH_CANNOT[case.checkpoint]


@cache
def all_cases():
    return [Case(*row) for row in pairwise(AXES, is_possible)]


class Field(nn.Module):
    def __init__(self, case):
        super().__init__()
        self.first = nn.Linear(3, 6)
        self.register_buffer("frequencies", torch.rand(6) + 1 if case.buffers == "constant" else None)
        self.norm = nn.BatchNorm1d(6) if case.buffers == "batch_norm" else nn.Identity()
        self.block = nn.Sequential(nn.Linear(6, 6), nn.Tanh())
        self.branch = None if case.unused == "none" else nn.Linear(6, 6)
        self.last = nn.Linear(6, 2)
        self.checkpoint = case.checkpoint
        self.uses_branch = False

    def forward(self, x):
        x = self.first(x)
        x = self.norm(x if self.frequencies is None else x * self.frequencies).sin()
        if self.checkpoint == "none":
            x = self.block(x)
        else:
            x = checkpoint(self.block, x, use_reentrant=self.checkpoint == "reentrant")
        return self.last(self.branch(x).sin() if self.uses_branch else x)


def new_model(case, rank):
    torch.manual_seed(0)
    model = Field(case).double()
    model.uses_branch = case.unused == "on_one_rank" and rank == 1
    return model


def loop(case, model, call, rank, size, seen, no_sync=nullcontext):
    """Compute one rank's gradients. Yield after each backward pass that a wrapper reduces, and before each step."""
    data = torch.Generator().manual_seed(rank)
    takes_derivatives = (
        case.derivative != "none" and rank in {"all": [rank], "first": [0], "last": [size - 1]}[case.ranks]
    )

    def differentiate(moment):
        if takes_derivatives and moment == case.moment:
            if case.checkpoint == "reentrant" or case.derivative.startswith("func_"):  # which torch refuses
                model.checkpoint = "none"
            x = torch.linspace(-1, rank + 1, 12, dtype=torch.float64).view(4, 3).requires_grad_()
            model.train(case.buffers != "constant")  # else the call would broadcast that buffer
            seen.append(DERIVATIVES[case.derivative](call, x).detach())
            model.train()
            model.checkpoint = case.checkpoint

    passes = 1 if case.accumulation == "none" else 2
    for _ in range(STEPS):
        for number in range(1, passes + 1):
            x = torch.randn(4, 3, dtype=torch.float64, generator=data).requires_grad_()
            is_local = case.accumulation == "no_sync" and number < passes
            with no_sync() if is_local else nullcontext():
                differentiate("first")
                for _ in LOSSES[case.loss](call, x, lambda: differentiate("before_backward")):
                    yield "local" if is_local else "backward"
                differentiate("after_backward")
        yield "gradients"
        differentiate("before_step")
        yield "step"


def snapshot(model):
    gradients = [None if each.grad is None else each.grad.clone() for each in model.parameters()]
    return gradients, [each.clone() for each in model.buffers()]


def in_one_process(case, size):
    """Run every rank's loop on a model of its own, in turns. Return, by rank, what it sees."""
    models = [new_model(case, rank) for rank in range(size)]
    optimizers = [torch.optim.SGD(model.parameters(), 0.02) for model in models]
    seen = [[] for _ in models]
    loops = [loop(case, model, model, rank, size, seen[rank]) for rank, model in enumerate(models)]
    copies_buffers = "backward" if case.route in WRAPPERS else "step" if case.route == "sharded" else None
    for event, *_ in zip(*loops, strict=True):
        if event == "gradients":
            for copies in zip(*(model.parameters() for model in models), strict=True):
                if gradients := [each.grad for each in copies if each.grad is not None]:
                    total = sum(gradients) / (size if case.average else 1)
                    for each in copies:
                        each.grad = total.clone()
        if event == "step":
            for rank, model in enumerate(models):
                seen[rank].append(snapshot(model))
                optimizers[rank].step()
                optimizers[rank].zero_grad()
        if event == copies_buffers:
            for first, *others in zip(*(model.buffers() for model in models), strict=True):
                for each in others:
                    each.data.copy_(first)
    return seen


@contextmanager
def routed(case, model, comm, density=1.0):
    """Yield what to call in place of the model, and the optimiser."""
    call = model
    options = {"overlap": case.overlap, "bucket_cap_mb": 0.0003 if case.overlap else None}
    if case.route in WRAPPERS:
        call = DistributedDataParallel(model, comm, average=case.average, **options)
    if case.route == "same_result":
        call = DistributedDataParallel(model, comm, same_result=True)
    if case.route == "copy":
        call = copy.deepcopy(call)
    if case.route == "compression":
        Compression(call, TopK(density))
    if case.route == "torch":
        call = nn.parallel.DistributedDataParallel(model, find_unused_parameters=case.unused != "none")
    optimizer = torch.optim.SGD(call.parameters(), 0.02)
    with ExitStack() as stack:
        if case.route == "optimizer":
            DistributedOptimizer(optimizer, comm=comm, op="mean" if case.average else "sum", **options)
        if case.route == "horovod":
            hvd.init(comm)
            stack.callback(hvd.shutdown)
            hvd.DistributedOptimizer(optimizer, op=hvd.Average if case.average else hvd.Sum)
        if case.route == "sharded":
            optimizer = ShardedOptimizer(optimizer, model, comm=comm, **options)
        yield call, optimizer


def run_loop(events, model, optimizer, seen):
    for event in events:
        if event == "gradients" and hasattr(optimizer, "synchronize"):
            optimizer.synchronize()
        if event == "step":
            seen.append(snapshot(model))
            with getattr(optimizer, "skip_synchronize", nullcontext)():
                optimizer.step()
            optimizer.zero_grad()


def on_ranks(case, comm, compiler=lambda function: function, **options):
    """Train, and return what this rank sees and how many bytes it sends."""
    seen = []
    before = hpcdl.sent_bytes()
    with routed(case, new_model(case, comm.rank), comm, **options) as (call, optimizer):
        model = getattr(call, "module", call)
        no_sync = getattr(call, "no_sync", getattr(optimizer, "no_sync", nullcontext))
        compiler(run_loop)(loop(case, model, call, comm.rank, comm.size, seen, no_sync), model, optimizer, seen)
    return seen, hpcdl.sent_bytes() - before


def check(case, comm, tolerance=1e-12, **options):
    """Sums may round in another order. The bytes are those of as many backward passes without a derivative."""
    seen, sent = on_ranks(case, comm, **options)
    # The sharded optimiser's bytes also depend on which parameters get a gradient in each pass.
    sends_differently = case.loss in ("two_losses", "backward_to_some") or case[:2] == ("sharded", "forces")
    sends_differently |= case.buffers == "constant"  # each forward pass of a loss broadcasts it
    plain_loss = case.loss if sends_differently else "ordinary"
    _, plain_sent = on_ranks(case._replace(derivative="none", loss=plain_loss), comm)
    # A compiled step runs no hook, so a derivative's sample of the parameters outlasts it and is compared again.
    if "compiler" in options and sent - plain_sent in range(
        0, STEPS * SECOND_COMPARISON_BYTES, SECOND_COMPARISON_BYTES
    ):
        sent = plain_sent
    expected = in_one_process(case, comm.size)[comm.rank]
    problem = ""
    try:
        torch.testing.assert_close(seen, expected, rtol=tolerance, atol=tolerance)
        assert sent == plain_sent > 0, f"sent {sent} bytes instead of {plain_sent}"
    except (AssertionError, TypeError) as error:  # the second if only one gradient is None
        problem = str(error)
    assert not any(problems := comm.allgather(problem)), f"{case}: {problems}"
    return seen


@pytest.fixture
def nodes(comm):
    """Each rank on a node of its own, as only messages count as sent."""
    with on_nodes(comm, "+".join("1" * comm.size)) as duplicate:
        yield duplicate


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.ranks(2, 3)
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["np3", "copy", "compression", "horovod", "sharded", "optimizer"])
def test_every_two_uses_give_the_gradients_of_one_process_and_the_bytes_of_an_ordinary_loop(nodes, route):
    for case in all_cases():
        if case.route == route:
            check(case, nodes)


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.exhaustive
@pytest.mark.filterwarnings("ignore:::torch")  # the compiler's, about the loops' own code
def test_a_sample_of_them_gives_the_same_inside_torch_compile(nodes, route):
    # With this backend, a graph break inside a transform fails in one process too.
    transforms = {"func_grad", "func_vjp", "func_per_sample", "func_residual"}
    cases = [case for case in all_cases() if case.route == route and transforms.isdisjoint(case)]
    for case in cases[::3]:
        torch.compiler.reset()
        check(case, nodes, compiler=torch.compile(backend="eager"))


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(Case("wrapper", "residual", accumulation="no_sync", average=False), id="summed_once"),
        pytest.param(Case("wrapper", derivative="by_inputs", ranks="first"), id="saliency"),
        pytest.param(Case("wrapper", derivative="by_output", ranks="last"), id="by_output"),
        pytest.param(Case("wrapper", derivative="frozen_backward", ranks="last"), id="attack"),
        pytest.param(Case("wrapper", derivative="func_adapted"), id="meta_learning"),
        pytest.param(Case("wrapper", derivative="func_adapted_parameters", ranks="last"), id="fast_parameters"),
        pytest.param(Case("copy", derivative="func_adapted_parameters", ranks="last"), id="fast_parameters_of_a_copy"),
        pytest.param(Case("wrapper", "residual", buffers="constant"), id="buffer"),
        pytest.param(Case("wrapper", "two_losses", buffers="batch_norm"), id="second_backward"),
        pytest.param(Case("sharded", "ordinary", "by_parameters", "before_step", "first"), id="after_the_mean"),
    ],
)
def test_a_common_use(nodes, case):
    check(case, nodes)


@pytest.mark.parametrize("loss", ["residual", "slope_after_backward", "backward_to_parameters", "functional_residual"])
@pytest.mark.thorough
def test_torchs_wrapper_has_the_same_gradients(nodes, begin, loss):
    begin("gloo")
    case = Case("wrapper", loss, "by_inputs", buffers="constant", accumulation="no_sync")
    expected, _ = on_ranks(case._replace(route="torch"), nodes)
    torch.testing.assert_close(check(case, nodes), expected, rtol=1e-12, atol=1e-12)


@pytest.mark.thorough
def test_exact_sums_count_no_derivative_as_a_micro_batch(nodes):
    for loss, derivative, moment in zip(LOSSES, DERIVATIVES, cycle(AXES.moment), strict=False):
        check(Case("same_result", loss, derivative, moment, "last"), nodes, tolerance=1e-6)  # of fixed-point sums


def test_exact_sums_allow_a_second_backward_through_batch_norm(nodes):
    case = Case("same_result", "two_losses", buffers="batch_norm")
    seen, _ = on_ranks(case, nodes)
    for (gradients, _), (expected, _) in zip(seen, in_one_process(case, nodes.size)[nodes.rank], strict=True):
        torch.testing.assert_close(gradients, expected, rtol=0, atol=1e-6)


@pytest.mark.thorough
def test_a_derivative_changes_no_bit_of_what_compression_keeps_back(nodes):
    case = Case("compression", derivative="by_parameters", moment="before_step")
    seen, sent = on_ranks(case, nodes, density=0.1)
    expected, plain_sent = on_ranks(case._replace(derivative="none"), nodes, density=0.1)
    torch.testing.assert_close(seen[1::2], expected, rtol=0, atol=0)
    assert sent == plain_sent


@pytest.mark.parametrize("route", [route for route in ROUTES if route != "sharded"])
@pytest.mark.thorough(but="wrapper")
def test_a_gradient_with_a_graph_is_refused_by_name(nodes, route):
    case = Case(route)
    x = torch.ones(4, 3, dtype=torch.float64, requires_grad=True)
    with routed(case, new_model(case, nodes.rank), nodes) as (call, _optimizer):
        call(x).square().mean().backward(inputs=[x], create_graph=True)
        assert x.grad.requires_grad
        with pytest.raises(RuntimeError, match=r"backward\(create_graph=True\).*torch.autograd.grad"):
            call(x).square().mean().backward(create_graph=True)


def test_a_sharded_optimizer_takes_the_values_of_a_gradient_with_a_graph(nodes, monkeypatch):
    def with_graph(model, x, _):
        yield model(x).square().mean().backward(create_graph=True)

    monkeypatch.setitem(LOSSES, "with_graph", with_graph)
    check(Case("sharded", "with_graph"), nodes)


class Skipping(nn.Linear):
    def forward(self, x, skips):
        return 2 * x if skips else super().forward(x)


@pytest.mark.parametrize("is_copy", [False, True])
def test_a_plain_backward_takes_part_where_it_reaches_no_parameter(comm, is_copy):
    model = DistributedDataParallel(Skipping(2, 2), comm)
    model = copy.deepcopy(model) if is_copy else model
    model(torch.ones(2, requires_grad=True), skips=comm.rank == 1).sum().backward()
    assert model.module.weight.grad.eq(0.5).all()


def test_a_frozen_critic_in_training_mode_keeps_the_same_statistics_on_all_ranks(comm):
    critic = DistributedDataParallel(nn.BatchNorm1d(2, momentum=1), comm).requires_grad_(False)
    critic(torch.full((4, 2), comm.rank + 1.0, requires_grad=True)).sum().backward()
    assert comm.allgather(critic.module.running_mean.tolist()) == [[1, 1]] * 2


def test_a_rank_that_freezes_all_its_layers_for_a_step_takes_part(comm):
    model = DistributedDataParallel(nn.Linear(2, 2), comm).requires_grad_(comm.rank == 0)
    model(torch.ones(2, requires_grad=True)).sum().backward()
    assert model.module.weight.grad.eq(0.5).all()


def test_a_frozen_wrapper_takes_a_derivative_on_one_rank_alone(comm):
    model = DistributedDataParallel(nn.Linear(2, 2), comm).requires_grad_(False)
    if comm.rank == 0:
        x = torch.ones(2, requires_grad=True)
        model.reducer.prepare_pass = lambda: in_backward() and pytest.fail("the derivative begins a reduction")
        torch.testing.assert_close(torch.autograd.grad(model(x).sum(), x)[0], model.module.weight.sum(0))


def test_a_new_layer_is_synchronised_after_a_call_with_other_weights(comm):
    model = DistributedDataParallel(nn.Sequential(nn.Linear(3, 3)), comm)
    torch.manual_seed(comm.rank)
    model.module.append(nn.Linear(3, 2))
    x = torch.ones(3)
    expected = DERIVATIVES["func_adapted"](model.module, x)
    torch.testing.assert_close(DERIVATIVES["func_adapted"](model, x), expected, rtol=0, atol=0)
    scaled = {"module.0.weight": 2 * model.module[0].weight}
    outputs = comm.allgather(torch.func.functional_call(model, scaled, x).tolist())
    assert outputs[0] == outputs[1]


def test_a_new_layer_is_synchronised_in_a_functional_call_with_its_own_parameters(comm):
    model = DistributedDataParallel(nn.Sequential(nn.Linear(3, 3)), comm)
    torch.manual_seed(comm.rank)
    model.module.append(nn.Linear(3, 2))
    outputs = comm.allgather(torch.func.functional_call(model, dict(model.named_parameters()), torch.ones(3)).tolist())
    assert outputs[0] == outputs[1]


@pytest.mark.parametrize("layer", ["frozen", "added"])
def test_parameters_passed_for_a_frozen_or_an_added_layer_stay_each_ranks_own(comm, layer):
    model = DistributedDataParallel(nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1).requires_grad_(False)), comm)
    if layer == "added":
        model.module.append(nn.Linear(1, 1))
    model(torch.ones(1))
    bias = nn.Parameter(torch.tensor([float(comm.rank)]))
    torch.func.functional_call(model, {f"module.{len(model.module) - 1}.bias": bias}, torch.ones(1))
    assert bias.item() == comm.rank


def test_a_frozen_copy_in_training_mode_needs_no_other_rank(comm):
    teacher = copy.deepcopy(DistributedDataParallel(nn.Linear(2, 2), comm)).requires_grad_(False)
    if comm.rank == 0:
        x = torch.ones(2, requires_grad=True)
        teacher(x).sum().backward()
        torch.testing.assert_close(x.grad, teacher.module.weight.sum(0))


def test_layers_that_are_unfrozen_behind_reentrant_checkpoints_are_summed_once(comm):
    class Blocks(nn.ModuleList):
        def forward(self, x):
            return sum(checkpoint(block, x, use_reentrant=True) for block in self)

    blocks = Blocks([nn.Linear(2, 2), nn.Linear(2, 2)]).requires_grad_(False)
    model = DistributedDataParallel(blocks, comm, average=False).requires_grad_().eval()
    model(torch.ones(2, requires_grad=True)).sum().backward()
    assert joined(each.grad for each in model.parameters()).eq(2).all()


def test_collectives_in_the_graph_still_communicate_in_a_derivative(comm):
    torch.manual_seed(0)
    plain = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Tanh()).double()
    model = DistributedDataParallel(convert_sync_batchnorm(copy.deepcopy(plain), comm), comm)
    x = torch.randn(8, 3, dtype=torch.float64, requires_grad=True)
    rows = hpcdl.share(len(x), comm)
    found = slope_of(hpcdl.torch.all_reduce(model(x[rows]).sum(0), comm), x)
    torch.testing.assert_close(found[rows], comm.size * slope_of(plain(x).sum(0), x)[rows])
    assert all(each.grad is None for each in model.parameters())


# ---- whole programs


def mlp(inputs, hidden, outputs):
    return nn.Sequential(nn.Linear(inputs, hidden), nn.Tanh(), nn.Linear(hidden, outputs)).double()


def train_physics_informed(wrap, rows):
    """Solve u'' = -u with u(0) = 0 and u'(0) = 1, in the micro-batches of a large batch. Return the model."""
    torch.manual_seed(0)
    model = wrap(mlp(1, 16, 1), average=False)
    optimizer = torch.optim.Adam(model.parameters(), 0.03)
    points = torch.linspace(0, 2, 16, dtype=torch.float64)[:, None]
    for _ in range(120):
        optimizer.zero_grad()
        for number, some in enumerate(points[rows].chunk(2)):
            with nullcontext() if number else getattr(model, "no_sync", nullcontext)():
                x = some.clone().requires_grad_()
                u = model(x)
                (slope,) = torch.autograd.grad(u.sum(), x, create_graph=True)
                (curvature,) = torch.autograd.grad(slope.sum(), x, create_graph=True)
                at_start = (x == 0) * (u.square() + (slope - 1).square())
                ((curvature + u).square().sum() / len(points) + at_start.sum()).backward()
        optimizer.step()
    assert (model(points) - points.sin()).abs().max() < 0.1
    return [model]


def train_gan(wrap, rows):
    """A Wasserstein GAN with a gradient penalty moves its samples to the data. Return its two networks."""
    torch.manual_seed(0)
    generator, critic = wrap(mlp(2, 8, 2)), wrap(mlp(2, 8, 1))
    optimizers = {each: torch.optim.Adam(each.parameters(), 0.01, (0.5, 0.9), 1e-4) for each in (generator, critic)}
    for _ in range(40):
        noise, real, mix = torch.rand(3, 16, 2, dtype=torch.float64)[:, rows]
        fake = generator(noise)
        real = real + 2
        x = torch.lerp(real, fake.detach(), mix[:, :1]).requires_grad_()
        (slope,) = torch.autograd.grad(critic(x).sum(), x, create_graph=True)
        critic.zero_grad()
        (critic(fake.detach()) - critic(real) + (slope.norm(dim=1, keepdim=True) - 1).square()).mean().backward()
        optimizers[critic].step()
        generator.zero_grad()
        (-critic(fake).mean()).backward(inputs=[*generator.parameters()])
        optimizers[generator].step()
    assert fake.mean() > 1  # it begins near 0, and the data lie from 2 to 3
    return generator, critic


@pytest.mark.parametrize(("train", "reductions"), [(train_physics_informed, 120), (train_gan, 40)], ids=["pinn", "gan"])
@pytest.mark.thorough
def test_a_program_trains_as_in_one_process_with_one_reduction_in_a_step(comm, train, reductions):
    def wrap(module, **options):
        return DistributedDataParallel(module, comm, **options)

    expected = train(lambda module, **_: module, slice(None))
    for plain, model in zip(expected, train(wrap, slice(comm.rank, None, comm.size)), strict=True):
        torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=1e-8)
        assert model.reducer.reductions == reductions
