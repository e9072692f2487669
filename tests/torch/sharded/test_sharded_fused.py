"""A ShardedOptimizer calls the kernel of a fused Adam itself, with the result of the optimiser's own step."""

import random
from functools import partial

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from sharding import FUSED, Network, Twins, close  # noqa: E402
from torch import optim  # noqa: E402

from hpcdl.torch.optim.fast_import import light  # noqa: E402
from hpcdl.torch.sharded import block, fused, wrapped  # noqa: E402

pytestmark = pytest.mark.ranks(2)


@pytest.fixture
def own_steps(monkeypatch):
    """A list that grows with each call of the wrapped optimiser's own step."""
    calls, step = [], wrapped.step
    monkeypatch.setattr(block, "TILE", 192)
    monkeypatch.setattr(wrapped, "step", lambda optimizer: (calls.append(optimizer), step(optimizer)))
    return calls


def with_random_options(seed, parameters):
    dice, parameters = random.Random(seed), [*parameters]
    groups = [
        {
            "params": parameters[start::3],
            "lr": dice.choice([0.01, 0.002, torch.tensor(0.03125)]),
            "betas": (dice.uniform(0.3, 0.9), dice.uniform(0.5, 0.999)),
            "eps": dice.choice([1e-8, 1e-3]),
            "weight_decay": dice.choice([0.01, 0.3]),
            "amsgrad": dice.random() < 0.5,
            "maximize": dice.random() < 0.5,
        }
        for start in range(3)
    ]
    return [optim.Adam, optim.AdamW, light(optim.AdamW)][seed % 3](groups, fused=True)


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.thorough
def test_the_kernel_gives_the_bits_of_the_optimisers_step(comm, seed, own_steps, monkeypatch):
    def trained():
        network = partial(Network, dtype=torch.float32 if seed % 2 else torch.float64)
        twins = Twins(comm, partial(with_random_options, seed), network, share_parameters=seed < 4)
        twins.train(2, no_expert=(0, 1)).train(1)  # the expert gets its state late
        own_steps.clear()
        for idle in (), (0,), (1,):
            twins.train(1, no_expert=idle).train(1, idle=idle, no_expert=(0, 1))
            for _, optimizer in twins.both:
                optimizer.param_groups[0]["lr"] *= 0.5
        twins.check(1e-4 if seed % 2 else 1e-9)  # against a plain loop, whose sums have another order
        return twins.ours.state_dict(), twins.optimizer.state_dict()["state"]

    direct = trained()
    assert not own_steps
    monkeypatch.setattr(fused, "is_plain_fused_adam", lambda _: False)
    close(direct, trained(), 0)
    assert own_steps


@pytest.mark.parametrize("name", ["grad_scale", "found_inf"])
@pytest.mark.thorough(but="grad_scale")
def test_what_a_scaler_leaves_on_the_optimiser_reaches_the_kernel(comm, name):
    twins = Twins(comm, FUSED, partial(Network, dtype=torch.float32)).train(2)
    for optimizer in twins.inner, twins.reference:
        setattr(optimizer, name, torch.tensor(64.0 if name == "grad_scale" else 1.0))
    twins.train(2).check(1e-4)
