"""An update that bypasses DistributedOptimizer's step is reduced, or there is an error."""

import copy
import warnings
from collections import OrderedDict
from functools import partial

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from torch.optim import SGD, Optimizer  # noqa: E402
from training import assert_follows, data, everything, flat, loss_of, network, same  # noqa: E402

import hpcdl.horovod as hvd  # noqa: E402
from hpcdl import HpcdlError, MismatchError, allreduce  # noqa: E402
from hpcdl.torch import DistributedDataParallel, DistributedOptimizer  # noqa: E402

pytestmark = pytest.mark.ranks(2)


@pytest.fixture(params=["optimizer", "horovod"])
def wrap(request, comm):
    hvd.init(comm)
    yield hvd.DistributedOptimizer if request.param == "horovod" else partial(DistributedOptimizer, comm=comm)
    hvd.shutdown()


@pytest.fixture
def messages():
    """Returns the RuntimeWarnings so far."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield lambda: [str(each.message) for each in caught if each.category is RuntimeWarning]


class Sharp(Optimizer):
    """Sharpness-aware minimisation, in two half steps or with a closure."""

    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.inner = SGD(self.param_groups, lr=0.05)

    @torch.no_grad()
    def first_step(self):
        for p in self.param_groups[0]["params"]:
            self.state[p]["before"] = p.clone()
            p += 0.05 * p.grad
        self.zero_grad()

    @torch.no_grad()
    def second_step(self):
        for p in self.param_groups[0]["params"]:
            p.copy_(self.state[p]["before"])
        self.inner.step()

    def step(self, closure):
        self.first_step()
        closure()
        self.second_step()


class Deaf(SGD):
    @torch.no_grad()
    def step(self, closure=None):
        for p in self.param_groups[0]["params"]:
            p -= 0.05 * p.grad


def train(model, batch, update, steps=4):
    """Call `update(backward)` after the first backward pass of each step."""
    for step in range(steps):

        def backward(step=step):
            loss_of(model, batch(step)).backward()

        model.zero_grad()
        backward()
        update(backward)


def test_an_optimiser_that_skips_the_constructor_is_reduced(comm, wrap, messages):
    class Lookahead(Optimizer):  # a new class each time: torch hooks `step` once for a class
        def __init__(self, inner):
            self.inner, self.param_groups, self.state, self.defaults = inner, inner.param_groups, {}, {}
            self._optimizer_step_pre_hooks, self._optimizer_step_post_hooks = OrderedDict(), OrderedDict()

        def step(self, closure=None):
            return self.inner.step(closure)

    ours, one = network(), network()
    optimizer, alone = wrap(Lookahead(SGD(ours.parameters(), 0.05))), SGD(one.parameters(), 0.05)
    train(ours, lambda step: data(step, comm.rank), lambda _: optimizer.step())
    train(one, lambda step: everything(step, comm.size), lambda _: alone.step())
    assert_follows(comm, ours, one)
    assert not messages()
    hookless = Lookahead(alone)
    del hookless._optimizer_step_pre_hooks
    with pytest.raises(TypeError, match="make the optimiser inside it the DistributedOptimizer"):
        wrap(hookless)


@pytest.fixture(params=["optimizer", "horovod"])
def summing(request, comm):
    """Makes an optimiser sum its gradients, so that a second reduction shows."""
    hvd.init(comm)
    ours = partial(DistributedOptimizer, comm=comm, op="sum")
    yield partial(hvd.DistributedOptimizer, op=hvd.Sum) if request.param == "horovod" else ours
    hvd.shutdown()


def nested_optimisers(parameters):
    """Return optimisers whose step calls another step with the same hooks."""

    class Forwarding(Optimizer):
        def __init__(self, inner):
            self.inner = inner

        def __getattr__(self, name):
            return getattr(self.inner, name)

        def step(self, closure=None):
            return self.inner.step(closure)

    class Copying(Optimizer):
        def __init__(self, inner):
            vars(self).update(vars(inner), inner=inner)

        def step(self, closure=None):
            if closure:
                closure()
            self.inner.step()

    class Child(SGD):
        def step(self, closure=None, *, backward=tuple):
            backward()
            return super().step(closure)

    return Forwarding(SGD(parameters, 1)), Copying(SGD(parameters, 1)), Child(parameters, 1)


@pytest.mark.thorough
@pytest.mark.parametrize("kind", range(3), ids=["forwarding", "copying", "child"])
def test_nested_steps_reduce_once_also_after_a_step_that_raised(comm, summing, messages, kind):
    weight = nn.Parameter(torch.zeros(1))
    optimizer = summing(nested_optimisers([weight])[kind])

    def backward():
        (weight * (comm.rank + 1)).backward()

    def assign():
        weight.grad = torch.full((1,), comm.rank + 1.0)

    def change(*calls):
        before = weight.item()
        optimizer.zero_grad()
        for call in calls:
            call()
        return before - weight.item()

    assert change(backward, optimizer.step) == 3
    assert change(lambda: optimizer.step(backward)) == 3
    assert change(backward if comm.rank else tuple, optimizer.step) == 2
    with pytest.raises(ZeroDivisionError):
        optimizer.step(lambda: 1 / 0)
    assert change(assign, optimizer.step) == 3
    if hasattr(optimizer, "inner"):
        assert change(backward, optimizer.inner.step) == 3
    else:
        assert change(lambda: optimizer.step(backward=backward)) == 3
    assert not messages()


@pytest.mark.thorough
@pytest.mark.parametrize("synchronizes", [False, True])
def test_a_closure_is_reduced_if_a_scheduler_holds_the_step_without_hooks(comm, summing, messages, synchronizes):
    class Lookahead(Optimizer):
        def __init__(self, inner):
            self.inner, self.param_groups, self.state, self.defaults = inner, inner.param_groups, {}, {}
            self._optimizer_step_pre_hooks, self._optimizer_step_post_hooks = OrderedDict(), OrderedDict()

        def step(self, closure=None):
            return self.inner.step(closure)

    def closure():
        (weight * (comm.rank + 1)).backward()
        if synchronizes:
            optimizer.synchronize()

    weight = nn.Parameter(torch.zeros(1))
    optimizer = Lookahead(SGD([weight], 1))
    torch.optim.lr_scheduler.StepLR(optimizer, 1)
    summing(optimizer)
    for step in 1, 2:
        optimizer.zero_grad()
        optimizer.step(closure)
        assert weight.item() == -3 * step
    assert not messages()


def sharp_step(optimizer, way, *, synchronizes=False):
    """Return an `update` for `train`, by half steps or by a closure."""
    reduce = optimizer.synchronize if synchronizes else tuple
    if way == "closure":
        return lambda backward: (reduce(), optimizer.step(backward))
    return lambda backward: (reduce(), optimizer.first_step(), backward(), reduce(), optimizer.second_step())


@pytest.mark.parametrize("way", ["half steps", "closure"])
def test_sharpness_aware_training_with_synchronize_follows_one_process(comm, wrap, messages, way):
    ours, one = network(), network()
    optimizer = wrap(Sharp(ours.parameters()))
    train(ours, lambda step: data(step, comm.rank), sharp_step(optimizer, way, synchronizes=True))
    alone = Sharp(one.parameters())
    train(one, lambda step: everything(step, comm.size), alone.step)
    assert_follows(comm, ours, one)
    assert not messages()


@pytest.mark.parametrize("way", ["half steps", "closure"])
def test_each_rank_may_perturb_its_own_weights_until_the_models_drift_apart(comm, wrap, messages, way):
    model = network()
    step = sharp_step(wrap(Sharp(model.parameters())), way)
    train(model, lambda step: data(step, comm.rank), step)
    assert same(comm, flat(model)) and not messages()
    for parameter in model.parameters():
        parameter.data += comm.rank
    with pytest.raises(MismatchError, match="not have the same parameters"):
        train(model, lambda step: data(step, comm.rank), step, steps=1)


def test_the_next_step_finds_updates_by_hand_that_differ_between_the_ranks(comm, wrap):
    model = network()
    optimizer, local = wrap(SGD(model.parameters(), 0.05)), SGD(model.parameters(), 0.05)
    train(model, lambda step: data(step, comm.rank), lambda _: local.step())
    with pytest.raises(MismatchError, match=r"not have the same parameters.*synchronize\(\)"):
        optimizer.step()


def test_an_inner_optimiser_that_steps_alone_follows_one_process(comm, wrap, messages):
    ours, one = network(), network()
    optimizer, alone = wrap(Sharp(ours.parameters())), SGD(one.parameters(), 0.05)
    train(ours, lambda step: data(step, comm.rank), lambda backward: (backward(), optimizer.inner.step()))
    train(one, lambda step: everything(step, comm.size), lambda backward: (backward(), alone.step()))
    assert_follows(comm, ours, one)
    assert not messages()


def test_a_step_may_change_the_weights_before_its_closure_if_all_ranks_do_the_same(comm, wrap, messages):
    class Decaying(SGD):
        def step(self, closure):
            for p in self.param_groups[0]["params"]:
                p.data.mul_(0.9)
            return super().step(closure)

    ours, one = network(), network()
    train(ours, lambda step: data(step, comm.rank), wrap(Decaying(ours.parameters(), 0.05)).step)
    train(one, lambda step: everything(step, comm.size), Decaying(one.parameters(), 0.05).step)
    assert_follows(comm, ours, one)
    assert not messages()


def test_a_half_step_raises_if_the_program_synchronizes_only_its_first_pass(comm, wrap):
    model = network()
    optimizer = wrap(Sharp(model.parameters()))

    def update(backward):
        optimizer.synchronize()
        optimizer.first_step()
        backward()
        optimizer.second_step()

    with pytest.raises(HpcdlError, match="would use this rank's gradients unreduced"):
        train(model, lambda step: data(step, comm.rank), update, steps=1)
    assert same(comm, flat(model))


def test_a_step_that_ignores_its_closure_raises_unless_the_gradients_are_reduced(comm, wrap):
    model = network()
    optimizer = wrap(Deaf(model.parameters()))
    train(model, lambda step: data(step, comm.rank), lambda _: (optimizer.synchronize(), optimizer.step(tuple)))
    train(DistributedDataParallel(model, comm), lambda step: data(step, comm.rank), lambda _: optimizer.step(tuple))
    with pytest.raises(RuntimeError, match=r"Deaf.step\(\) has not called its closure"):
        train(model, lambda step: data(step, comm.rank), lambda _: optimizer.step(tuple), steps=1)


@pytest.mark.parametrize("change", ["averaged by hand", "scaled", "on rank 0 alone"])
def test_changes_between_backward_passes_are_quiet_if_the_ranks_do_not_drift(comm, wrap, messages, change):
    is_alone = change == "on rank 0 alone"
    model = network()
    optimizer = wrap(SGD(model.parameters(), 0.05))

    def update(_):
        for p in model.parameters():
            p.data -= 0.05 * (allreduce(p.grad, comm, op="mean") if change == "averaged by hand" else p.data)

    train(model, lambda step: data(step, comm.rank), update, steps=0 if is_alone and comm.rank else 5)
    model.load_state_dict(network().state_dict())
    model.zero_grad()
    optimizer.synchronize()
    train(model, lambda step: data(step, comm.rank), lambda _: optimizer.step())
    assert same(comm, flat(model)) and not messages()


def examine(model, seed=0):
    """Take gradients at other weights, as for a plot of the loss, and restore the weights."""
    before = [p.detach().clone() for p in model.parameters()]
    for distance in range(5, -1, -1):
        model.zero_grad()
        loss_of(model, data(seed, 0)).backward()
        for p, value in zip(model.parameters(), before, strict=True):
            p.data.copy_(value + 0.1 * distance * (1 + seed))
    model.zero_grad()


def test_an_inner_optimiser_may_step_after_one_rank_has_examined_the_model(comm):
    ours, one = network(), network()
    optimizer, alone = DistributedOptimizer(Sharp(ours.parameters()), comm=comm), SGD(one.parameters(), 0.05)
    if comm.rank == 0:
        examine(ours)
    train(ours, lambda step: data(step, comm.rank), lambda _: optimizer.inner.step())
    train(one, lambda step: everything(step, comm.size), lambda _: alone.step())
    assert_follows(comm, ours, one)


def test_local_steps_are_allowed_under_skip_synchronize(comm, wrap, messages):
    model = network()
    inner, outer = SGD(model.parameters(), 0.05), wrap(SGD(model.parameters(), 0.5))
    initial = copy.deepcopy(model)
    with outer.skip_synchronize():
        train(model, lambda step: data(step, comm.rank), lambda _: inner.step(), steps=5)
    for parameter, start in zip(model.parameters(), initial.parameters(), strict=True):
        parameter.grad = start.detach() - parameter.detach()
        parameter.data.copy_(start)
    outer.step()
    assert len({str(each) for each in comm.allgather([p.tolist() for p in model.parameters()])}) == 1
    assert not messages()


@pytest.mark.exhaustive
@pytest.mark.parametrize("what", ["step", "all"])
def test_a_compiled_step_is_reduced(comm, wrap, what):
    ours, one = nn.Linear(5, 1).double(), nn.Linear(5, 1).double()
    for model in ours, one:
        nn.init.ones_(model.weight), nn.init.ones_(model.bias)
    optimizer, alone = wrap(SGD(ours.parameters(), 0.05)), SGD(one.parameters(), 0.05)

    def step():
        optimizer.step()

    def whole(x):
        optimizer.zero_grad()
        (ours(x) - x.prod(1, keepdim=True)).square().mean().backward()
        step()

    torch.compiler.reset()
    if what == "step":
        step = torch.compile(step, backend="aot_eager")
    else:
        whole = torch.compile(whole, backend="aot_eager")
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for number in range(3):
            whole(data(number, comm.rank))
            x = everything(number, comm.size)
            alone.zero_grad()
            (one(x) - x.prod(1, keepdim=True)).square().mean().backward()
            alone.step()
    assert_follows(comm, ours, one)
    assert not [each.message for each in caught if "does not know how to trace" in str(each.message)]
