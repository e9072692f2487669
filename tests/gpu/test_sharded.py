"""A ShardedOptimizer on GPUs follows a plain loop on the CPU."""

from functools import partial

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from sharding import FUSED, WHOLE, Network, Twins, close  # noqa: E402
from torch.nn.utils import clip_grad_norm_  # noqa: E402

from hpcdl.torch import ShardedOptimizer, load_checkpoint, save_checkpoint  # noqa: E402

pytestmark = pytest.mark.thorough

ROUNDING = 1e-4
kinds = pytest.mark.parametrize("make", [FUSED, WHOLE], ids=["cut", "dealt"])


def on(comm, make, device):
    return Twins(comm, make, partial(Network, dtype=torch.float32), device)


@kinds
def test_steps_with_clipping_and_writes(comm, gpu, stream, make):
    twins = on(comm, make, gpu).train(2, no_expert=[1])
    for clip in twins.optimizer.clip_grad_norm_, partial(clip_grad_norm_, [*twins.ours.parameters()]):
        twins.backward()
        close(clip(0.1).cpu(), clip_grad_norm_(twins.plain.parameters(), 0.1), ROUNDING)
        twins.step()
        for model, _ in twins.both:
            model.expert.weight.detach().clamp_(-0.2, 0.2)
    twins.train(1).check(ROUNDING)


@kinds
def test_a_checkpoint_moves_between_the_cpu_and_gpus(comm, folder, gpu, make):
    for here, there in (gpu, "cpu"), ("cpu", gpu):
        first, second = on(comm, make, here).train(2), on(comm, make, there)
        save_checkpoint(folder, model=first.ours, optimizer=first.optimizer, comm=comm)
        for model, optimizer in second.both:
            load_checkpoint(folder, model=model, optimizer=optimizer, comm=comm)
        close(second.optimizer.state_dict()["state"], first.reference.state_dict()["state"], ROUNDING)
        second.train(1).check(ROUNDING)


@kinds
@pytest.mark.exhaustive(but="side")
def test_overlapped_steps(comm, gpu, stream, make):
    twins = Twins(comm, make, partial(Network, dtype=torch.float32), gpu, overlap=True, bucket_cap_mb=2e-4).train(3)
    with torch.cuda.stream(torch.cuda.Stream()):
        twins.check(ROUNDING)
    alias = twins.ours.expert.weight.detach()
    twins.train(2)
    close(alias, twins.plain.expert.weight.detach(), ROUNDING)


def test_a_bucket_waits_for_the_streams_of_all_its_gradients(comm, gpu):
    weights, side = [torch.nn.Parameter(torch.zeros(64, device=gpu)) for _ in range(2)], torch.cuda.Stream()
    optimizer = ShardedOptimizer(torch.optim.SGD(weights, lr=1), comm=comm, overlap=True)
    for step in 1, 2, 3:
        optimizer.zero_grad()
        first = (weights[0] * step).sum()
        side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side):
            second = (weights[1] * step).sum()
        torch.autograd.backward([first, second])
        optimizer.step()
    assert torch.cat(weights).unique().tolist() == [-6]
