"""An update of a wrapper's parameters without a reduction is an error, and a sound loop gets nothing."""

import copy
import gc
import pickle
import warnings
from contextlib import contextmanager

import pytest

import hpcdl

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import autograd, func, nn  # noqa: E402
from torch.optim import SGD, Adam  # noqa: E402

from hpcdl.compress import Compression, TopK  # noqa: E402
from hpcdl.torch import DistributedDataParallel, DistributedOptimizer  # noqa: E402

pytestmark = pytest.mark.ranks(2)

STEPS = range(8)


@contextmanager
def silent():
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        yield


def refused():
    return pytest.raises(hpcdl.HpcdlError, match="updated without a reduction")


def weights_of(model):
    return [each.tolist() for each in model.parameters()]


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


@pytest.mark.parametrize("derivative", [by_autograd, by_func, lambda model: by_autograd(model.module)])
@pytest.mark.parametrize("update", ["step", "fused", "closure"])
@pytest.mark.parametrize("steps_before", [0, 1])
def test_a_step_on_a_derivative_raises_before_the_update(comm, derivative, update, steps_before):
    model = wrapped(comm)
    optimizer = Adam(model.parameters(), fused=update == "fused")
    for _ in range(steps_before):
        loss_of(model).backward()
        optimizer.step()
    before = weights_of(model)
    with refused():
        if update == "closure":
            optimizer.step(lambda: assign(model, derivative(model)))
        else:
            assign(model, derivative(model))
            optimizer.step()
    assert weights_of(model) == before


@pytest.mark.parametrize("empty_step", [0, 2])
@pytest.mark.parametrize("loop", ["plain", "zeros", "accumulating", "same_result", "overlap", "buffer"])
def test_a_constant_loss_raises_on_all_ranks_before_the_others_update(comm, empty_step, loop):
    options = {"overlap": True, "bucket_cap_mb": 0} if loop == "overlap" else {"same_result": loop == "same_result"}
    model = wrapped(comm, **options)
    if loop == "buffer":  # the rank's next exchange is then before its forward pass
        model.module.register_buffer("scale", torch.ones(()))
    optimizer = SGD(model.parameters(), 0.1, momentum=0.9)
    with refused() as error:
        for step in STEPS:
            before = weights_of(model)
            optimizer.zero_grad(set_to_none=loop != "zeros")
            if loop == "accumulating":
                with model.no_sync():
                    loss_of(model).backward()
            loss = loss_of(model)
            (torch.tensor(0.0, requires_grad=True) if (step, comm.rank) == (empty_step, 1) else loss).backward()
            optimizer.step()
    assert weights_of(model) == before
    assert "output.sum() * 0" in str(error.value)
    assert comm.rank or step == empty_step


@pytest.mark.thorough
def test_a_saliency_map_on_one_rank_is_told_of_no_sync_first(comm):
    own = comm.Dup()  # which the error leaves unusable
    model = wrapped(own)

    def saliency_and_barrier():
        if comm.rank == 0:
            loss_of(model.module.eval()).backward()
        hpcdl.barrier(own)

    with pytest.raises(hpcdl.MismatchError, match=r"DistributedDataParallel\. Run [^.]* under no_sync"):
        saliency_and_barrier()


@pytest.mark.thorough
def test_a_constant_loss_raises_on_all_ranks_if_a_collective_comes_before_the_step(comm):
    own = comm.Dup()  # which the error leaves unusable
    model = wrapped(own)
    loss = loss_of(model)

    def backward_and_metric():
        (torch.tensor(0.0, requires_grad=True) if comm.rank == 1 else loss).backward()
        hpcdl.allreduce(loss.detach().clone(), own)

    with pytest.raises(hpcdl.MismatchError, match=r"rank 1 .* has gone on to another collective.*output.sum\(\) \* 0"):
        backward_and_metric()


def test_one_rank_alone_may_evaluate_and_step_without_gradients(comm):
    model = wrapped(comm)
    before = weights_of(model)
    if comm.rank == 0:
        loss_of(model)
        SGD(model.parameters(), 0.1).step()
    assert comm.allgather(weights_of(model)) == [before] * comm.size


def test_a_constant_loss_after_a_derivative_raises_in_the_next_reduction(comm):
    model = wrapped(comm)
    optimizer = SGD(model.parameters(), 0.1)
    x = torch.ones(2, requires_grad=True)
    with refused():
        for step in STEPS:
            optimizer.zero_grad()
            (slope,) = autograd.grad(model(x).sum(), x, create_graph=True)
            if (step, comm.rank) != (2, 1):
                (slope.sum() + loss_of(model)).backward()
            optimizer.step()
    assert step == 2 + comm.rank


def test_a_step_on_a_derivative_raises_inside_join(comm):
    model = wrapped(comm)
    with refused(), model.join():
        assign(model, by_autograd(model))
        SGD(model.parameters(), 0.1).step()


def test_the_reduction_of_one_wrapper_does_not_excuse_another_in_the_same_optimizer(comm):
    first, second = wrapped(comm), wrapped(comm)
    loss_of(first).backward()
    assign(second, by_autograd(second))
    with refused():
        SGD([*first.parameters(), *second.parameters()], 0.1).step()


def test_a_group_with_a_learning_rate_of_zero_does_not_excuse_the_others(comm):
    model = wrapped(comm)
    first, _, last = model.module
    with refused():
        assign(model, by_autograd(model))
        SGD([{"params": first.parameters(), "lr": 0}, {"params": last.parameters()}], 0.1).step()


def test_a_module_that_is_wrapped_again_is_still_watched(comm):
    first = wrapped(comm)
    model = DistributedDataParallel(first.module, comm)
    del first
    with refused():
        assign(model, by_autograd(model))
        SGD(model.parameters(), 0.1).step()


def test_one_rank_has_nothing_to_reduce(comm):
    from mpi4py import MPI

    model = wrapped(MPI.COMM_SELF)
    with silent():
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


def parameter_derivatives_of_checkpoints(model, *_):
    model.module.load_state_dict({name: each + 1 for name, each in model.state_dict().items()})
    by_autograd(model)
    assert b"hpcdl" not in pickle.dumps(model.module)


def averaged_outside_no_sync(model, optimizer, comm):
    assign(model, [hpcdl.allreduce(each, comm, op="mean") for each in by_autograd(model)])
    optimizer.step()


def a_batch_that_all_ranks_skip(model, optimizer, _):
    loss_of(model)
    optimizer.step()


def one_gradient_for_two_steps(model, optimizer, _):
    loss_of(model).backward()
    for _ in range(2):
        loss_of(model)
        optimizer.step()


def a_flush_after_one_rank_has_evaluated(model, optimizer, comm):
    for is_training in True, False:
        loss_of(model.train()).backward()
        optimizer.step()
        optimizer.zero_grad()
        if comm.rank == 0:
            loss_of(model.train(is_training))
        optimizer.step()
        comm.Barrier()


def a_flush_after_join(model, optimizer, comm):
    with model.join():
        for _ in range(1 + comm.rank):
            loss_of(model).backward()
            optimizer.step()
            optimizer.zero_grad()
    loss_of(model)
    optimizer.step()
    comm.Barrier()


def a_closure_with_arguments(model, *_):
    class Searching(SGD):
        def step(self, closure):
            closure(backward=True)
            closure(backward=False)
            super().step()

    Searching(model.parameters(), 0.1).step(lambda backward: backward and loss_of(model).backward())


SOUND = [
    *(parameter_derivatives_of_checkpoints, averaged_outside_no_sync, a_batch_that_all_ranks_skip, a_flush_after_join),
    *(one_gradient_for_two_steps, a_flush_after_one_rank_has_evaluated, a_closure_with_arguments),
    *(output_times_zero, metrics_with_a_graph, accumulation, local_steps, closure, averaged_by_the_program),
    *(reduced_on_request, derivatives_beside_a_manual_update, attack, saliency_of_checkpoints, loss_landscape),
    *(state_for_a_checkpoint, local_steps_by_the_flag),
]


@pytest.mark.parametrize("step", SOUND)
def test_a_sound_loop_is_silent(comm, step):
    model = wrapped(comm)
    optimizer = SGD(model.parameters(), 0.1)
    with silent():
        for _ in STEPS:
            optimizer.zero_grad()
            step(model, optimizer, comm)


def test_local_training_after_the_wrapper_is_deleted_is_silent(comm):
    model = wrapped(comm)
    validation_loss = loss_of(model)  # its graph keeps the wrapper's hooks
    model = model.module
    with silent():
        loss_of(model).backward()
        SGD(model.parameters(), 0.1).step()
    assert validation_loss.requires_grad


@pytest.mark.thorough
def test_a_loss_that_is_kept_from_a_replaced_wrapper_does_not_disturb_the_next_step(comm):
    model = wrapped(comm)
    validation_loss = loss_of(model)
    model = DistributedDataParallel(model.module, comm)
    gc.collect()  # frees the first reducer, while the loss keeps its watch
    with silent():
        loss_of(model).backward()
        SGD(model.parameters(), 0.1).step()
    assert validation_loss.requires_grad


def test_a_distributed_optimizer_makes_assigned_gradients_those_of_one_process(comm):
    model = wrapped(comm)
    alone = copy.deepcopy(model.module)
    ours = DistributedOptimizer(SGD(model.parameters(), 0.1), comm=comm)
    theirs = SGD(alone.parameters(), 0.1)
    torch.manual_seed(0)
    with silent():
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
    with silent():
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


def test_two_heads_may_take_turns_while_both_optimizers_step(comm):
    heads = [wrapped(comm), wrapped(comm)]
    optimizers = [SGD(head.parameters(), 0.1) for head in heads]
    with silent():
        for step in STEPS:
            [loss_of(head) for head in heads][step % 2].backward()
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()
    assert comm.bcast([*map(weights_of, heads)]) == [*map(weights_of, heads)]


def test_each_of_two_optimizers_may_use_one_reduction(comm):
    model = wrapped(comm)
    optimizers = [SGD(layer.parameters(), 0.1) for layer in model.module[::2]]
    with silent():
        for _ in STEPS:
            loss_of(model).backward()
            for optimizer in optimizers:
                loss_of(model)
                optimizer.step()


@pytest.mark.thorough
@pytest.mark.parametrize("is_compressed", [False, True])
def test_a_compiled_optimizer_keeps_its_one_graph(comm, is_compressed):
    class Plain(torch.optim.Optimizer):
        def step(self):
            for parameter in self.param_groups[0]["params"]:
                parameter.detach().sub_(parameter.grad)

    model = wrapped(comm)
    if is_compressed:
        Compression(model, TopK(0.5))
    optimizer = Plain(model.parameters(), {})
    graphs = []
    step = torch.compile(optimizer.step, fullgraph=True, backend=lambda graph, _: graphs.append(graph) or graph)
    for _ in range(3):
        loss_of(model).backward()
        step()
    assert len(graphs) == 1
