"""--activation-checkpointing gives the result of a run without it, or refuses the block."""

import itertools
import random
from types import SimpleNamespace

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from layouts import LAYOUTS  # noqa: E402
from torch import nn  # noqa: E402

from hpcdl.train import ConfigError, Task, fit  # noqa: E402
from hpcdl.train.config.flat import from_options  # noqa: E402
from hpcdl.train.task.forward import checkpoint_activations  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.usefixtures("world")]


class Codebook(nn.Linear):
    def __init__(self, how):
        super().__init__(4, 4)
        self.how = how
        if how.startswith("parameter"):
            self.codes = nn.Parameter(torch.randn(4), requires_grad=False)
        else:
            self.register_buffer("codes", torch.randn(4))

    def forward(self, x):
        y = (super().forward(x) + self.codes).tanh()
        change = y.detach().mean(0) * self.training
        if self.how == "rebound":
            self.codes = self.codes + change
        elif self.how.endswith("new data"):
            self.codes.data = self.codes + change
        else:
            (self.codes.data if self.how.endswith("data") else self.codes).add_(change)
        return y


class Router(nn.Linear):
    def __init__(self):
        super().__init__(4, 4)
        self.load, self.calls, self.seen, self.counts, self.other = None, 0, [], {}, SimpleNamespace(calls=0)

    def forward(self, x):
        bias = self.calls + len(self.seen) + self.counts.get("calls", 0) + self.other.calls
        y = (super().forward(x) + bias / 50 + (0 if self.load is None else self.load / 9)).tanh()
        if self.training:
            self.load = y.detach().mean(0) + (0 if self.load is None else self.load)
            self.calls = self.counts["calls"] = self.other.calls = self.calls + 1
            self.seen.append(len(x))
        return y


class Noisy(nn.Linear):
    def __init__(self):
        super().__init__(4, 4)
        self.own = random.Random(0), np.random.default_rng(0), torch.Generator().manual_seed(0)

    def forward(self, x):
        noise = random.random() + np.random.rand() + self.own[0].random() + self.own[1].random()
        return super().forward(x * (noise + torch.rand(4, generator=self.own[2])) / 3).tanh()


BLOCKS = {
    **{
        how: lambda how=how: Codebook(how)
        for how in ("in place", "rebound", "data", "new data", "parameter", "parameter data", "parameter new data")
    },
    "router": Router,
    "noisy": Noisy,
    "spectral norm": lambda: nn.utils.parametrizations.spectral_norm(nn.Linear(4, 4)),
    "old spectral norm": lambda: nn.utils.spectral_norm(nn.Linear(4, 4)),
    "inner old spectral norm": lambda: nn.Sequential(nn.utils.spectral_norm(nn.Linear(4, 4)), nn.Tanh()),
    "starts in place": lambda: nn.Sequential(nn.LeakyReLU(0.2, inplace=True), nn.Linear(4, 4), nn.Dropout(0.2)),
    "batch norm": lambda: nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)),
}


class Model(nn.Module):
    def __init__(self, block):
        super().__init__()
        self.first, self.blocks = nn.Linear(4, 4), nn.ModuleList(block() for _ in range(3))

    def forward(self, x):
        x = self.first(x)
        for block in (*self.blocks, self.blocks[0]):
            x = block(x) + x  # after the block, which may have changed x
        return x


def state_of(model):
    routers = [(each.calls, each.seen, each.load) for each in model.modules() if isinstance(each, Router)]
    return dict(model.state_dict()), routers


@pytest.mark.parametrize("autocast", [False, True])
@pytest.mark.parametrize("block", BLOCKS)
def test_gradients_and_state_are_those_without_recomputation(block, autocast):
    def run(recomputes):
        torch.manual_seed(0), random.seed(0), np.random.seed(0)
        model = Model(BLOCKS[block])
        if recomputes:
            checkpoint_activations(model)
        for _ in range(3):
            with torch.autocast("cpu", enabled=autocast):
                loss = model(torch.randn(8, 4)).square().mean()
            loss.backward()
        return state_of(model), [each.grad for each in model.parameters()], random.random(), np.random.rand()

    torch.testing.assert_close(run(True), run(False), rtol=0, atol=0)


def trained(comm, make, **options):
    random.seed(0), np.random.seed(0)
    x = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
    config = from_options({"epochs": 1, "batch_size": 16, "micro_batch": 4, "optimizer": "sgd", **options})
    return fit(Task("blocks", make, (x, (x[:, 0] > 0).long()), None), config, comm).model


@pytest.mark.parametrize("block", ["router", "noisy", "spectral norm", "parameter data", "starts in place"])
def test_the_trial_leaves_no_trace(comm, block):
    plain, again = (
        trained(comm, lambda: Model(BLOCKS[block]), activation_checkpointing=each) for each in (False, True)
    )
    torch.testing.assert_close(state_of(again), state_of(plain), rtol=0, atol=0)


def test_a_block_that_cannot_be_restored_on_one_rank_is_refused_on_all(comm):
    counter = itertools.count(1, comm.rank)

    class Counting(nn.Linear):
        def forward(self, x):
            return super().forward(x) * (next(counter) if self.training else 1)

    with pytest.raises(ConfigError, match=r"block blocks\.0 \(Counting\) gives another result.*in a buffer"):
        trained(comm, lambda: Model(lambda: Counting(4, 4)), activation_checkpointing=True)


@pytest.mark.parametrize("layout", ["sharded optimiser", "sharded model", "stages"])
def test_blocks_with_state_are_recomputed_in_other_layouts(comm, layout):
    def make():
        second = "batch norm" if layout == "sharded model" else "starts in place"  # FSDP2 forbids changing an input
        return nn.Sequential(nn.Linear(4, 4), BLOCKS[second](), Router(), Noisy(), Codebook("in place"))

    def run(recomputes):
        state = trained(comm, make, activation_checkpointing=recomputes, **LAYOUTS[layout]).state_dict()
        return [getattr(each, "to_local", each.detach)() for each in state.values() if not each.is_meta]

    torch.testing.assert_close(run(True), run(False), rtol=0, atol=0)
