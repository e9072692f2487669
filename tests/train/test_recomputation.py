"""--activation-checkpointing gives the result of a run without it, or refuses the block."""

import itertools
import random

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from layouts import LAYOUTS  # noqa: E402
from torch import nn  # noqa: E402

from hpcdl.train import Task, fit  # noqa: E402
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
        self.load, self.calls, self.seen, self.counts = None, 0, [], {}

    def forward(self, x):
        bias = self.calls + len(self.seen) + self.counts.get("calls", 0)
        y = (super().forward(x) + bias / 50 + (0 if self.load is None else self.load / 9)).tanh()
        if self.training:
            self.load = y.detach().mean(0) + (0 if self.load is None else self.load)
            self.calls = self.counts["calls"] = self.calls + 1
            self.seen.append(len(x))
        return y


class Noisy(nn.Linear):
    def __init__(self):
        super().__init__(4, 4)
        self.own = random.Random(0), np.random.default_rng(0), torch.Generator().manual_seed(0)

    def forward(self, x):
        noise = random.random() + np.random.rand() + self.own[0].random() + self.own[1].random()
        return super().forward(x * (noise + torch.rand(4, generator=self.own[2])) / 3).tanh()


class Late(nn.Linear):
    """From its fifth pass on it changes a parameter."""

    def __init__(self):
        super().__init__(4, 4)
        self.calls, self.codes = 0, nn.Parameter(torch.randn(4), requires_grad=False)

    def forward(self, x):
        y, self.calls = (super().forward(x) + self.codes).tanh(), self.calls + 1
        if self.calls > 4:
            self.change()
        return y

    def change(self):
        self.codes.mul_(0.5)


class LateData(Late):
    def change(self):
        self.codes.data.mul_(0.5)


class Transposed(nn.Linear):
    def __init__(self):
        super().__init__(4, 4)
        self.view = self.weight.t()

    def forward(self, x):
        return (x @ self.view + self.bias).tanh()


BLOCKS = {
    "view": Transposed,
    "late": Late,
    "late data": LateData,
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
@pytest.mark.thorough(but="view-False")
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


def trained(comm, make, loss=None, **options):
    random.seed(0), np.random.seed(0)
    x = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
    config = from_options({"epochs": 1, "batch_size": 16, "micro_batch": 4, "optimizer": "sgd", **options})
    task = Task("blocks", make, (x, (x[:, 0] > 0).long()), None, **({"loss": loss} if loss else {}))
    return fit(task, config, comm).model


def weights(model):
    return [getattr(each, "to_local", each.detach)() for each in model.state_dict().values() if not each.is_meta]


@pytest.mark.parametrize("layout", ["sharded optimiser", "sharded model", "stages", "replicas of a stage"])
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["sharded model", "stages"])
def test_blocks_with_state_are_recomputed_in_other_layouts(comm, layout):
    def make():
        first, second = (BLOCKS["starts in place"]() for _ in range(2))
        return nn.Sequential(
            nn.Linear(4, 4), first, Router(), BLOCKS["batch norm"](), second, Noisy(), Codebook("data")
        )

    def run(recomputes):
        return weights(trained(comm, make, activation_checkpointing=recomputes, **LAYOUTS[layout]))

    torch.testing.assert_close(run(True), run(False), rtol=0, atol=0)


# ---- inputs that are changed in place ----


class Adding(nn.Linear):
    def forward(self, x):
        x += super().forward(x.tanh())
        return x


class Skipped(nn.Linear):
    def forward(self, x):
        return x


IN_PLACE = {
    "by the block": (lambda: nn.Sequential(nn.ReLU(inplace=True), nn.Linear(4, 4)), lambda block, x: block(x) + x),
    "in training only": (lambda: nn.Sequential(nn.Dropout(1e-9, True), nn.Linear(4, 4)), lambda block, x: block(x)),
    "by both": (lambda: Adding(4, 4), lambda block, x: block(x).mul_(0.5)),
    "as a keyword": (lambda: Adding(4, 4), lambda block, x: block(x=x) * x.tanh()),
    "a view": (lambda: Adding(2, 2), lambda block, x: block(x[:, 1:3]).repeat(1, 2) + x),
    "returned unchanged": (lambda: Skipped(4, 4), lambda block, x: block(x).mul_(2)),
}


class Calling(Model):
    def __init__(self, block, call):
        super().__init__(block)
        self.call = call

    def forward(self, x):
        x = self.first(x)
        for block in self.blocks:
            x = self.call(block, x)
        return x


@pytest.mark.parametrize("how", IN_PLACE)
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["in training only", "as a keyword", "a view"])
def test_an_input_may_be_changed_in_place(comm, how):
    def run(**options):
        state = trained(comm, lambda: Calling(*IN_PLACE[how]), **options).state_dict()
        return [getattr(each, "full_tensor", each.detach)() for each in state.values()]

    plain, sharded = run(), run(shard="model")
    torch.testing.assert_close(sharded, plain, rtol=0, atol=1e-6)  # the sums have another order
    torch.testing.assert_close(run(activation_checkpointing=True), plain, rtol=0, atol=0)
    torch.testing.assert_close(run(activation_checkpointing=True, shard="model"), sharded, rtol=0, atol=0)


def test_an_input_that_is_changed_after_the_block_is_refused():
    model = Calling(lambda: nn.Sequential(nn.Tanh(), nn.Linear(4, 4)), lambda block, x: x.add_(block(x)))
    checkpoint_activations(model)
    with pytest.raises(ValueError, match=r"block blocks\.2 .* changed in place later: pass it a clone"):
        model(torch.randn(8, 4)).sum().backward()


# ---- state outside the block ----


@pytest.mark.parametrize("layout", ["replicated", "sharded model"])
@pytest.mark.thorough(but="replicated")
def test_a_block_that_gives_another_result_again_is_refused_by_name(comm, layout):
    counter = itertools.count(1)

    class Counting(nn.Linear):
        def forward(self, x):
            return super().forward(x) * (next(counter) if self.training else 1)

    def make():
        return nn.Sequential(Counting(4, 4), Counting(4, 4))

    with pytest.raises(ValueError, match=r"block 1 \(Counting\) gives another result.*in a buffer"):
        trained(comm, make, activation_checkpointing=True, **LAYOUTS[layout])


@pytest.mark.thorough
def test_a_leftover_term_is_refused_before_it_reads_freed_shards(comm):
    class Penalised(nn.Linear):
        def forward(self, x):
            terms.append(self.weight.square().mean())
            return super().forward(x)

    def loss(model, batch):
        value = model(batch[0]).mean() + sum(terms)
        terms.clear()
        return value

    terms = []
    with pytest.raises(ValueError, match="has left a tensor outside itself"):
        trained(comm, lambda: Model(lambda: Penalised(4, 4)), loss, activation_checkpointing=True, shard="model")


TERMS = {
    "input": lambda block, x: x.square().mean(),
    "parameter": lambda block, x: block.weight.mean(),
    "attribute": lambda block, x: block.view.mean(),
}


@pytest.mark.parametrize("source", TERMS)
def test_a_term_that_a_recomputation_leaves_outside_its_block_never_enters_a_loss(source):
    class Penalised(Transposed):
        def forward(self, x):
            terms.append(TERMS[source](self, x))
            return super().forward(x)

    def step():
        loss = model(torch.randn(8, 4)).mean() + sum(terms)
        terms.clear()
        loss.backward()

    terms, model = [], Model(Penalised)
    parameters = [*map(id, model.parameters())]
    checkpoint_activations(model)
    step()
    assert [*map(id, model.parameters())] == parameters
    terms.clear()  # a program that does so before each pass is sound
    step()
    with pytest.raises(ValueError, match="has left a tensor outside itself"):
        step()
