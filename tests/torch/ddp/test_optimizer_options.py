"""DistributedOptimizer's sums, counted passes, closures and added groups, against one process."""

from collections.abc import Callable
from typing import Any

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from training import flat  # noqa: E402

from hpcdl.torch import DistributedOptimizer  # noqa: E402

pytestmark = pytest.mark.ranks(2)

BATCH = 12


def network(seed: int = 0) -> Any:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 7), nn.Tanh(), nn.Linear(7, 3)).double()


def batch(step: int) -> tuple[Any, Any]:
    random = torch.Generator().manual_seed(step)
    return tuple(torch.randn(BATCH, n, generator=random, dtype=torch.float64) for n in (5, 3))


def mine(comm: MPI.Intracomm, tensors: Any) -> Any:
    """This rank's rows."""
    return tuple(each.chunk(comm.size)[comm.rank] for each in tensors)


def loss_of(model: Any, inputs: Any, targets: Any) -> Any:
    return nn.functional.mse_loss(model(inputs), targets)


def sgd(model: Any, **options: Any) -> Any:
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, **options)


def assert_follows(comm: MPI.Intracomm, ours: Any, one: Any) -> None:
    """The same parameters to 10 digits, and bits that are the same on all ranks."""
    assert float((flat(ours) - flat(one)).norm() / flat(one).norm()) < 1e-10
    assert float((flat(one) - flat(network())).norm()) > 1e-3  # it has learned something
    assert len(set(comm.allgather(flat(ours).numpy().tobytes()))) == 1


def pair(comm: MPI.Intracomm, make: Callable[[Any], Any] = sgd, **options: Any) -> tuple[Any, Any, Any, Any]:
    """A network and its optimiser on this rank of all, and both again for a process alone."""
    ours, one = network(), network()
    distributed = DistributedOptimizer(make(ours), ours.named_parameters(), comm=comm, **options)
    return ours, distributed, one, make(one)


def test_the_sum_is_that_of_all_ranks_losses(comm: MPI.Intracomm) -> None:
    ours, distributed, one, alone = pair(comm, op="sum")
    for step in range(4):
        distributed.zero_grad(set_to_none=step % 2 == 0)
        loss_of(ours, *mine(comm, batch(step))).backward()
        distributed.step()
        alone.zero_grad()
        (loss_of(one, *batch(step)) * comm.size).backward()
        alone.step()
    assert_follows(comm, ours, one)
    for use in (distributed.step, distributed.synchronize):
        with pytest.raises(RuntimeError, match="would be summed once more: call"):
            use()


def test_the_last_window_of_accumulated_passes_may_be_short(comm: MPI.Intracomm) -> None:
    ours, distributed, one, alone = pair(comm, backward_passes_per_step=8)
    for _ in range(2):
        for number in range(10):
            loss_of(ours, *mine(comm, batch(number))).backward()
            loss_of(one, *batch(number)).backward()
            if number in (7, 9):
                for each in (distributed, alone):
                    each.step()
                    each.zero_grad()
    assert_follows(comm, ours, one)


@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.thorough(but="True")
def test_one_pass_too_many_is_refused(comm: MPI.Intracomm, set_to_none: bool) -> None:
    ours, distributed, _, _ = pair(comm, backward_passes_per_step=2)
    distributed.step()

    def backward() -> None:
        loss_of(ours, *mine(comm, batch(0))).backward()

    for _ in range(2):
        backward()
        backward()
        distributed.zero_grad(set_to_none)  # which begins anew
    backward()
    backward()
    with pytest.raises(
        RuntimeError, match=r"\d.(weight|bias) has got gradients from more than backward_passes_per_step=2"
    ):
        backward()
    distributed.zero_grad(set_to_none)
    backward()
    distributed.step()
    ours.zero_grad()  # nor does this go past us
    backward()
    backward()
    ours.zero_grad()
    backward()


@pytest.mark.parametrize("op", ["mean", "sum"])  # a sum may not be reduced twice
@pytest.mark.thorough(but="mean")
def test_clipping_behind_synchronize_is_clipping_the_whole_batchs_gradient(comm: MPI.Intracomm, op: str) -> None:
    ours, distributed, one, alone = pair(comm, op=op)
    scale = comm.size if op == "sum" else 1
    for step in range(4):
        distributed.zero_grad()
        loss_of(ours, *mine(comm, batch(step))).backward()
        distributed.synchronize()
        norm = nn.utils.clip_grad_norm_(ours.parameters(), 0.1)
        with distributed.skip_synchronize():
            distributed.step()
        alone.zero_grad()
        (loss_of(one, *batch(step)) * scale).backward()
        assert float(norm) == pytest.approx(float(nn.utils.clip_grad_norm_(one.parameters(), 0.1)), rel=1e-10)
        assert float(norm) > 0.1
        alone.step()
    assert_follows(comm, ours, one)


def test_an_added_group_is_reduced_from_the_next_step_on(comm: MPI.Intracomm) -> None:
    ours, one = network(), network()

    def first_layers(model: Any) -> Any:
        return torch.optim.SGD(model[:3].parameters(), lr=0.1)

    distributed = DistributedOptimizer(first_layers(ours), ours.named_parameters(), comm=comm)
    alone = first_layers(one)
    for step in range(4):
        distributed.zero_grad()
        alone.zero_grad()
        loss_of(ours, *mine(comm, batch(step))).backward()
        loss_of(one, *batch(step)).backward()
        if step == 1:
            distributed.add_param_group({"params": ours[4].parameters(), "lr": 0.2})
            alone.add_param_group({"params": one[4].parameters(), "lr": 0.2})
        distributed.step()
        alone.step()
        if step == 0:  # nobody's gradients yet
            ours.zero_grad()
            one.zero_grad()
    assert_follows(comm, ours, one)


@pytest.mark.parametrize("op", ["mean", "sum"])
@pytest.mark.parametrize("make", [sgd, lambda model: torch.optim.LBFGS(model.parameters(), max_iter=6)])
@pytest.mark.thorough(but="sgd-mean")
def test_a_closure_sees_the_whole_batch(comm: MPI.Intracomm, make: Any, op: str) -> None:
    ours, distributed, one, alone = pair(comm, make, op=op)
    scale = comm.size if op == "sum" else 1

    def step_of(optimiser: Any, model: Any, data: Any, scale: int) -> Any:
        def closure() -> Any:
            optimiser.zero_grad()
            loss = loss_of(model, *data) * scale
            loss.backward()
            return loss

        return optimiser.step(closure)

    for step in range(3):
        loss = step_of(distributed, ours, mine(comm, batch(step)), 1)
        assert float(loss) == pytest.approx(float(step_of(alone, one, batch(step), scale)), rel=1e-10)
    assert_follows(comm, ours, one)


@pytest.mark.parametrize("op", ["mean", "sum"])
@pytest.mark.thorough(but="mean")
def test_two_optimisers_on_two_models_do_not_meet(comm: MPI.Intracomm, op: str) -> None:
    """As a generator and a discriminator: the loss of one goes through the other, which throws its gradients away."""
    scale = comm.size if op == "sum" else 1

    def trained(wrap: Callable[[Any], Any], part: Callable[[Any], Any], scale: int) -> Any:
        maker, judge = (nn.Linear(5, 3), nn.Linear(3, 1))
        for seed, each in enumerate((maker, judge)):
            torch.manual_seed(seed)
            each.double().reset_parameters()
        makers, judges = (wrap(torch.optim.SGD(each.parameters(), lr=0.1)) for each in (maker, judge))
        for step in range(4):
            inputs, real = part(batch(step))
            judges.zero_grad()
            (
                (judge(real) - 1).square().mean() * scale + judge(maker(inputs).detach()).square().mean() * scale
            ).backward()
            judges.step()
            makers.zero_grad()
            ((judge(maker(inputs)) - 1).square().mean() * scale).backward()
            makers.step()
        return nn.ModuleList([maker, judge])

    ours = trained(lambda each: DistributedOptimizer(each, comm=comm, op=op), lambda data: mine(comm, data), 1)
    one = trained(lambda each: each, lambda data: data, scale)
    assert float((flat(ours) - flat(one)).norm() / flat(one).norm()) < 1e-10
    assert len(set(comm.allgather(flat(ours).numpy().tobytes()))) == 1


def test_a_closure_of_none_is_a_plain_step_and_a_float_loss_is_averaged(comm: MPI.Intracomm) -> None:
    weight = nn.Parameter(torch.zeros(1))
    optimizer = DistributedOptimizer(torch.optim.SGD([weight], lr=1), None, comm=comm)
    steps = [
        lambda: optimizer.step(None),
        lambda: optimizer.step(closure=None),
        lambda: optimizer.step(closure=lambda: float(comm.rank)),
    ]
    for number, step in enumerate(steps, 1):
        optimizer.zero_grad()
        (weight * (comm.rank + 1)).sum().backward()
        assert step() == (0.5 if number == 3 else None)
        assert weight.item() == -1.5 * number
