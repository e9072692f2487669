"""GradScaler: all ranks skip a step or none does."""

from typing import Any

import pytest
from mpi4py import MPI

from hpcdl.errors import MismatchError

torch = pytest.importorskip("torch", reason="torch is not installed")

import training  # noqa: E402
from torch import Tensor, nn  # noqa: E402
from training import SGD, SMALL, flat, loss_of, same  # noqa: E402

from hpcdl.torch import DistributedDataParallel, DistributedOptimizer, GradScaler  # noqa: E402

pytestmark = pytest.mark.ranks(2)


def network() -> Any:
    """In 32 bits, which can overflow."""
    return training.network().float()


def data(step: int, comm: MPI.Intracomm) -> Tensor:
    return training.data(step, comm.rank).float()


def poison(parameter: Any) -> None:
    """Have a gradient become infinite in the next backward pass, as the loss of that rank alone would."""
    handle = parameter.register_hook(lambda gradient: (handle.remove(), torch.full_like(gradient, torch.inf))[1])


def layer(comm: Any, model: Any) -> tuple[Any, Any]:
    ddp = DistributedDataParallel(model, comm, overlap=False, **SMALL)
    return ddp, SGD(ddp.parameters())


def overlapping(comm: Any, model: Any) -> tuple[Any, Any]:
    ddp = DistributedDataParallel(model, comm, overlap=True, **SMALL)
    return ddp, torch.optim.AdamW(ddp.parameters(), lr=0.1, fused=True)


def optimiser(comm: Any, model: Any) -> tuple[Any, Any]:
    return model, DistributedOptimizer(SGD(model.parameters()), model.named_parameters(), comm=comm)


def fused_optimiser(comm: Any, model: Any) -> tuple[Any, Any]:
    return model, DistributedOptimizer(SGD(model.parameters(), fused=True), comm=comm)


def take(step: int, comm: MPI.Intracomm, model: Any, stepping: Any, scaler: Any, clips: bool = False) -> None:
    """One step."""
    model.zero_grad()
    scaler.scale(loss_of(model, data(step, comm))).backward()
    if clips:
        scaler.unscale_(stepping)
        assert float(nn.utils.clip_grad_norm_(model.parameters(), 0.01)) > 0.01
    scaler.step(stepping)
    scaler.update()


@pytest.mark.ranks(1, 2)
@pytest.mark.parametrize("way", [layer, overlapping, optimiser, fused_optimiser])
@pytest.mark.parametrize("clips", [False, True])
@pytest.mark.thorough(but="np2")
@pytest.mark.exhaustive(but=["np1", "False-layer"])
def test_scaled_steps_are_the_plain_ones_but_for_that_with_an_inf(comm: MPI.Intracomm, way: Any, clips: bool) -> None:
    ends = []
    for enabled, steps in ((True, range(5)), (False, [0, 1, 3, 4])):
        scaler, model = GradScaler(comm, growth_interval=2, enabled=enabled), network()
        wrapped, stepping = way(comm, model)
        for step in steps:
            if step == 2 and comm.rank == comm.size - 1:
                poison(model[2].weight)
            take(step, comm, wrapped, stepping, scaler, clips)
            assert scaler.skipped == (step == 2)
        assert scaler.get_scale() == (2.0**17 if enabled else 1.0)  # which has grown, fallen, and grown again
        ends.append(flat(model))
    assert torch.equal(*ends) and same(comm, ends[0])


def test_a_gradient_that_is_not_reduced_counts_too_and_each_optimiser_skips_for_itself(comm: MPI.Intracomm) -> None:
    scaler, model = GradScaler(comm), network()
    ddp = DistributedDataParallel(model, comm)
    optimisers = [SGD(model[place].parameters()) for place in (0, 4)]
    before = model[0].weight.clone(), model[4].weight.clone()
    scaler.scale(loss_of(ddp, data(0, comm))).backward()
    if comm.rank == 0:
        model[0].weight.grad[0, 0] = torch.inf  # behind the reduction, on one rank
    for each in optimisers:
        scaler.step(each)
        assert scaler.skipped == (each is optimisers[0])
    scaler.update()
    assert scaler.get_scale() == 2.0**15
    assert torch.equal(model[0].weight, before[0]) and not torch.equal(model[4].weight, before[1])
    assert same(comm, flat(model))


def test_scales_that_differ_are_an_error_on_all_ranks(comm: MPI.Intracomm) -> None:
    scaler = GradScaler(comm, init_scale=64.0 / (1 + comm.rank))
    ddp, stepping = layer(comm, network())
    scaler.scale(loss_of(ddp, data(0, comm))).backward()
    with pytest.raises(MismatchError, match="the same loss scale, got 32 to 64"):
        scaler.step(stepping)


def test_the_scale_ends_at_its_floor_and_grows_again(comm: MPI.Intracomm) -> None:
    scaler, model = GradScaler(comm, init_scale=16.0, growth_interval=2, min_scale=5), network()
    ddp, stepping = layer(comm, model)
    scales = []
    for step in range(6):
        if step < 4 and comm.rank == 1:
            poison(model[4].bias)
        take(step, comm, ddp, stepping, scaler)
        scales.append(scaler.get_scale())
    assert scales == [8, 5, 5, 5, 5, 10]


def test_state_goes_into_torchs_scaler_and_back(comm: MPI.Intracomm) -> None:
    scaler, plain, other = GradScaler(comm, init_scale=64.0), torch.amp.GradScaler("cpu"), GradScaler(comm)
    take(0, comm, *layer(comm, network()), scaler)
    plain.load_state_dict(scaler.state_dict())
    other.load_state_dict(plain.state_dict())
    assert other.state_dict() == plain.state_dict() == scaler.state_dict()
    assert other.get_scale() == 64
