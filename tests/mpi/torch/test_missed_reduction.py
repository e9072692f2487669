"""A rank that updates a wrapper's parameters without a reduction warns once, and a sound loop never does."""

import copy
import gc
import warnings
from contextlib import contextmanager

import pytest

import hpcdl

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import autograd, func, nn  # noqa: E402
from torch.optim import SGD, Adam  # noqa: E402

from hpcdl.torch import DistributedDataParallel, DistributedOptimizer  # noqa: E402

pytestmark = pytest.mark.ranks(2)

STEPS = range(8)


@contextmanager
def warned(times):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield
    assert ["updated without a reduction" in str(each.message) for each in caught] == [True] * times


def wrapped(comm, **options):
    torch.manual_seed(comm.rank)
    return DistributedDataParallel(nn.Sequential(nn.Linear(2, 3), nn.Tanh(), nn.Linear(3, 2)), comm, **options)


def loss_of(model):
    return model(torch.randn(4, 2)).square().mean()


def by_autograd(model):
    return autograd.grad(loss_of(model), [*model.parameters()])


def by_func(model):
    weights = {name: each.detach() for name, each in model.named_parameters()}
    return func.grad(lambda weights: func.functional_call(model, weights, torch.randn(4, 2)).sum())(weights).values()


def assign(model, gradients):
    for parameter, gradient in zip(model.parameters(), gradients, strict=True):
        parameter.grad = gradient


def update_by_hand(model):
    for parameter in [*model.parameters()][2:]:
        parameter.data -= 0.1 * parameter.grad


# ---- mistakes


@pytest.mark.parametrize("derivative", [by_autograd, by_func])
@pytest.mark.parametrize("update", ["step", "fused", "closure", "by_hand"])
def test_steps_on_a_derivative_warn_once(comm, derivative, update):
    model = wrapped(comm)
    optimizer = Adam(model.parameters(), fused=update == "fused")
    with warned(1):
        for _ in STEPS:
            if update == "closure":
                optimizer.step(lambda: assign(model, derivative(model)))
            else:
                assign(model, derivative(model))
                update_by_hand(model) if update == "by_hand" else optimizer.step()


@pytest.mark.parametrize("empty_step", [0, 2])
@pytest.mark.parametrize("loop", ["plain", "zeros", "accumulating", "same_result"])
def test_a_constant_loss_warns_in_that_step_on_that_rank(comm, empty_step, loop):
    model = wrapped(comm, same_result=loop == "same_result", compare_parameters=loop != "accumulating")
    optimizer = SGD(model.parameters(), 0.1)
    for step in range(3 + (comm.rank == 1)):
        is_empty = (step, comm.rank) == (empty_step, 1)
        with warned(is_empty):
            optimizer.zero_grad(set_to_none=loop != "zeros")
            if loop == "accumulating":
                with model.no_sync():
                    loss_of(model).backward()
            loss = loss_of(model)
            (torch.tensor(0.0, requires_grad=True) if is_empty else loss).backward()
            optimizer.step()


def test_a_group_with_a_learning_rate_of_zero_does_not_excuse_the_others(comm):
    model = wrapped(comm)
    first, _, last = model.module
    with warned(1):
        assign(model, by_autograd(model))
        SGD([{"params": first.parameters(), "lr": 0}, {"params": last.parameters()}], 0.1).step()


def test_a_module_that_is_wrapped_again_still_warns(comm):
    first = wrapped(comm)
    model = DistributedDataParallel(first.module, comm)
    del first
    with warned(1):
        assign(model, by_autograd(model))
        SGD(model.parameters(), 0.1).step()


def test_one_rank_has_nothing_to_reduce(comm):
    from mpi4py import MPI

    model = wrapped(MPI.COMM_SELF)
    with warned(0):
        assign(model, by_autograd(model))
        SGD(model.parameters(), 0.1).step()


# ---- sound loops. Each is one step.


def output_times_zero(model, optimizer, comm):
    (loss_of(model) * comm.rank).backward()
    optimizer.step()


def metrics_with_a_graph(model, optimizer, _):
    loss_of(model).backward()
    loss_of(model)
    optimizer.step()
    optimizer.zero_grad()
    optimizer.step()  # as at the end of an epoch, for micro-batches that may be left
    loss_of(model)


def accumulation(model, optimizer, _):
    with model.no_sync():
        loss_of(model).backward()
    loss_of(model).backward()
    optimizer.step()


def local_steps(model, optimizer, _):
    loss = loss_of(model)
    with model.no_sync():
        loss.backward()
        optimizer.step()
        loss_of(model).backward()
    optimizer.step()


def local_steps_by_the_flag(model, optimizer, _):
    model.require_backward_grad_sync = False
    assign(model, by_autograd(model))
    optimizer.step()


def closure(model, optimizer, _):
    loss_of(model)
    optimizer.step(lambda: (loss_of(model).backward(), loss_of(model)))


def averaged_by_the_program(model, optimizer, comm):
    with model.no_sync():
        assign(model, [hpcdl.allreduce(each, comm, op="mean") for each in by_autograd(model)])
    optimizer.step()


def reduced_on_request(model, optimizer, _):
    assign(model, by_autograd(model))
    model.reducer.reduce()
    optimizer.step()


def derivatives_beside_a_manual_update(model, *_):
    by_autograd(model)
    loss_of(model).backward()
    update_by_hand(model)


def attack(model, *_):
    x = torch.ones(2, requires_grad=True)
    model(x).sum().backward(inputs=[x])
    SGD([x], 0.1).step()


def saliency_of_checkpoints(model, *_):
    model.load_state_dict({name: each + 1 for name, each in model.state_dict().items()})
    x = torch.ones(2, requires_grad=True)
    autograd.grad(model(x).sum(), x)


def loss_landscape(model, *_):
    assign(model, by_autograd(model.eval()))
    update_by_hand(model)


def state_for_a_checkpoint(model, *_):
    loss_of(model)
    SGD(model.parameters(), 0).step()


SOUND = [
    *(output_times_zero, metrics_with_a_graph, accumulation, local_steps, closure, averaged_by_the_program),
    *(reduced_on_request, derivatives_beside_a_manual_update, attack, saliency_of_checkpoints, loss_landscape),
    *(state_for_a_checkpoint, local_steps_by_the_flag),
]


@pytest.mark.parametrize("step", SOUND)
def test_a_sound_loop_is_silent(comm, step):
    model = wrapped(comm)
    optimizer = SGD(model.parameters(), 0.1)
    with warned(0):
        for _ in STEPS:
            optimizer.zero_grad()
            step(model, optimizer, comm)


def test_local_training_after_the_wrapper_is_deleted_is_silent(comm):
    model = wrapped(comm)
    validation_loss = loss_of(model)  # its graph keeps the wrapper's hooks
    model = model.module
    with warned(0):
        loss_of(model).backward()
        SGD(model.parameters(), 0.1).step()
    assert validation_loss.requires_grad


def test_a_loss_that_is_kept_from_a_replaced_wrapper_does_not_disturb_the_next_step(comm):
    model = wrapped(comm)
    validation_loss = loss_of(model)
    model = DistributedDataParallel(model.module, comm)
    gc.collect()  # frees the first reducer, while the loss keeps its watch
    with warned(0):
        loss_of(model).backward()
        SGD(model.parameters(), 0.1).step()
    assert validation_loss.requires_grad


def test_a_distributed_optimizer_makes_assigned_gradients_those_of_one_process(comm):
    model = wrapped(comm)
    alone = copy.deepcopy(model.module)
    ours = DistributedOptimizer(SGD(model.parameters(), 0.1), comm=comm)
    theirs = SGD(alone.parameters(), 0.1)
    torch.manual_seed(0)
    with warned(0):
        for batch in torch.randn(len(STEPS), comm.size, 4, 2):
            for each, optimizer, x in (model, ours, batch[comm.rank]), (alone, theirs, batch):
                assign(each, autograd.grad(each(x).square().mean(), [*each.parameters()]))
                optimizer.step()
    torch.testing.assert_close(model.state_dict(), alone.state_dict())


@pytest.mark.parametrize("optimizers", [1, 2])
@pytest.mark.parametrize("generator_pass", ["plain", "frozen", "inputs"])
def test_a_gan_is_silent(comm, optimizers, generator_pass):
    generator, critic = wrapped(comm), wrapped(comm)
    both = SGD([*generator.parameters(), *critic.parameters()], 0.1)
    first, second = (both if optimizers == 1 else SGD(each.parameters(), 0.1) for each in (critic, generator))
    with warned(0):
        for step in STEPS:
            both.zero_grad()
            fake = generator(torch.randn(4, 2))
            (critic(fake.detach()).mean() - loss_of(critic)).backward()
            first.step()
            if step % 3 == 2:
                both.zero_grad()
                critic.requires_grad_(generator_pass != "frozen")
                critic(fake).mean().backward(inputs=[*generator.parameters()] if generator_pass == "inputs" else None)
                second.step()
                critic.requires_grad_(True)


def test_each_of_two_optimizers_may_use_one_reduction(comm):
    model = wrapped(comm)
    optimizers = [SGD(layer.parameters(), 0.1) for layer in model.module[::2]]
    with warned(0):
        for _ in STEPS:
            loss_of(model).backward()
            for optimizer in optimizers:
                loss_of(model)
                optimizer.step()


@pytest.mark.thorough
def test_a_compiled_optimizer_keeps_its_one_graph(comm):
    class Plain(torch.optim.Optimizer):
        def step(self):
            for parameter in self.param_groups[0]["params"]:
                parameter.detach().sub_(parameter.grad)

    model = wrapped(comm)
    optimizer = Plain(model.parameters(), {})
    graphs = []
    step = torch.compile(optimizer.step, fullgraph=True, backend=lambda graph, _: graphs.append(graph) or graph)
    for _ in range(3):
        loss_of(model).backward()
        step()
    assert len(graphs) == 1
