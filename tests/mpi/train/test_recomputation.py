"""--activation-checkpointing gives the result of a run without it, or refuses the block."""

import itertools
import math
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


class Late(nn.Linear):
    """From its fifth pass on it changes a parameter, which the trial cannot see."""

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


@pytest.mark.parametrize("block", ["router", "view", "noisy", "spectral norm", "parameter data", "starts in place"])
@pytest.mark.thorough
def test_the_trial_leaves_no_trace(comm, block):
    plain, again = (
        trained(comm, lambda: Model(BLOCKS[block]), activation_checkpointing=each) for each in (False, True)
    )
    torch.testing.assert_close(state_of(again), state_of(plain), rtol=0, atol=0)


@pytest.mark.parametrize("layout", ["replicated", "sharded model", "stages", "replicas of a stage"])
@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.thorough(but="0-replicated")
def test_a_block_that_cannot_be_restored_on_one_rank_is_refused_on_all(comm, layout, rank):
    counter = itertools.count(1, comm.rank == rank)

    class Counting(nn.Linear):
        def forward(self, x):
            return super().forward(x) * (next(counter) if self.training else 1)

    def make():
        return nn.Sequential(Counting(4, 4), Counting(4, 4))

    name = rank if layout == "stages" else 0
    with pytest.raises(ConfigError, match=rf"block {name} \(Counting\) gives another result.*in a buffer"):
        trained(comm, make, activation_checkpointing=True, **LAYOUTS[layout])


@pytest.mark.parametrize("layout", ["sharded model", "stages"])
@pytest.mark.thorough
def test_a_trial_that_fails_on_one_rank_holds_no_rank_up(comm, layout):
    def fail(module, *_):
        assert comm.rank or torch.is_grad_enabled() or not module.training

    def make():
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 4))
        model[0].register_forward_hook(fail)
        return model

    def run(recomputes):
        return weights(trained(comm, make, activation_checkpointing=recomputes, overlap="on", **LAYOUTS[layout]))

    torch.testing.assert_close(run(True), run(False), rtol=0, atol=0)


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


def added(block, x):
    x += block(x)
    return x


def kept(block, x):
    block(x).mul_(0.5)  # which is x
    return x


IN_PLACE = {
    "after the block": (lambda: nn.Sequential(nn.Tanh(), nn.Linear(4, 4)), added),
    "by the block": (lambda: nn.Sequential(nn.ReLU(inplace=True), nn.Linear(4, 4)), lambda block, x: block(x) + x),
    "in training only": (lambda: nn.Sequential(nn.Dropout(1e-9, True), nn.Linear(4, 4)), lambda block, x: block(x)),
    "by both": (lambda: Adding(4, 4), kept),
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


@pytest.mark.parametrize("is_frozen", [False, True])
@pytest.mark.thorough(but="False")
def test_an_input_may_be_changed_after_a_block_that_the_trial_has_not_reached(is_frozen):
    def run(recomputes):
        torch.manual_seed(0)
        model = Calling(*IN_PLACE["after the block"])
        model.first.requires_grad_(not is_frozen)
        if recomputes:
            checkpoint_activations(model)
        for _ in range(3):
            model(torch.randn(8, 4)).square().mean().backward()
        return [each.grad for each in model.parameters()]

    torch.testing.assert_close(run(True), run(False), rtol=0, atol=0)


# ---- state outside the block ----

PROGRAM = """
import itertools, types, torch
from torch import nn

passes, table, extra, state, module = 0, [0], [], types.SimpleNamespace(count=0), types.ModuleType("module")
module.count, tensor, iterator = 0, torch.zeros(()), itertools.count()

def counter():
    count = 0
    def tick():
        nonlocal count
        count += 1
        return count
    return tick

tick = counter()

class Block(nn.Linear):
    shared = 0
    def forward(self, x):
        global passes
        y, count = super().forward(x), 0
        if self.training:
            {}
        return (y * (2 if count > 12 else 1)).tanh()

def make():
    return nn.Sequential(Block(4, 4), Block(4, 4), nn.Linear(4, 2))

def loss(model, batch):
    value = nn.functional.cross_entropy(model(batch[0]), batch[1]) + sum(extra)
    extra.clear()
    return value
"""
OUTSIDE = {
    "global": "passes += 1; count = passes",
    "item": "table[0] += 1; count = table[0]",
    "object": "state.count += 1; count = state.count",
    "module": "module.count += 1; count = module.count",
    "class": "Block.shared += 1; count = self.shared",
    "tensor": "tensor.add_(1); count = tensor.item()",
    "closure": "count = tick()",
    "for the loss": "extra.append(y.square().mean())",
}


def of_program(comm, line, **options):
    exec(PROGRAM.format(line), program := {"__name__": "program"})
    return weights(trained(comm, program["make"], program["loss"], epochs=2, **options)), program


@pytest.mark.parametrize("where", OUTSIDE)
@pytest.mark.thorough
def test_a_variable_outside_the_block_that_matters_later_is_restored(comm, where):
    plain, again = (of_program(comm, OUTSIDE[where], activation_checkpointing=each)[0] for each in (False, True))
    torch.testing.assert_close(again, plain, rtol=0, atol=0)


@pytest.mark.thorough
def test_a_task_files_global_is_restored(comm, command, folder):
    data = "def data():\n    x = torch.eye(4).repeat(8, 1)\n    return (x, x[:, 0].long()), None\nmodel = make\n"
    if comm.rank == 0:
        (folder / "task.py").write_text(PROGRAM.format(OUTSIDE["global"]) + data)
    comm.Barrier()
    for name, flags in {"plain": [], "again": ["--activation-checkpointing"]}.items():
        command("train", str(folder / "task.py"), "--epochs=4", "--batch-size=16", f"--output={folder / name}", *flags)
    plain, again = ((folder / name / "model.safetensors").read_bytes() for name in ("plain", "again"))
    assert again == plain


@pytest.mark.thorough
def test_a_mere_counter_counts_the_recomputations_too(comm):
    plain, again = (of_program(comm, "passes += 1", activation_checkpointing=each)[1] for each in (False, True))
    assert again["passes"] == 2 * plain["passes"] > 0


def test_another_result_in_a_later_recomputation_ends_the_run_by_name(comm):
    with pytest.raises(ValueError, match=r"block \d \(Block\) gives another result") as caught:
        of_program(comm, "count = next(iterator)", activation_checkpointing=True)
    assert not isinstance(caught.value, ConfigError)


@pytest.mark.thorough
def test_an_ordinary_block_is_recomputed_without_comparing_values():
    """A comparison would wait for a GPU."""
    width = 4

    class Block(nn.Linear):
        def forward(self, x):
            return x + nn.functional.gelu(super().forward(x)) / math.sqrt(width)

    checkpoint_activations(model := Model(lambda: nn.Sequential(Block(4, 4), nn.TransformerEncoderLayer(4, 2, 8))))
    model(torch.randn(8, 4)).sum().backward()
    with torch.profiler.profile() as profile:
        model(torch.randn(8, 4)).sum().backward()
    names = {each.name for each in profile.events()}
    assert "aten::gelu" in names
    assert not names & {"aten::equal", "aten::is_nonzero", "aten::linalg_vector_norm"}
