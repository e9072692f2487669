"""--mode pipeline --same-result has the bits of --same-result in one process, on any stages and replicas."""

import random
from dataclasses import replace

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")
load_file = pytest.importorskip("safetensors.torch", reason="safetensors is not installed").load_file

from mpi4py import MPI  # noqa: E402
from torch import nn  # noqa: E402

from hpcdl.errors import HpcdlError  # noqa: E402
from hpcdl.torch.checkpoint import CheckpointError  # noqa: E402
from hpcdl.train import Recipe, Task, fit  # noqa: E402
from hpcdl.train.config import PipelineConfig, SameResultConfig, SameResultPipelineConfig, TrainConfig  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.filterwarnings("ignore"), pytest.mark.usefixtures("world")]

WIDTH, LENGTH = 72, 9
"""A square matrix is long enough to be rounded to the scale of the step before."""


class Spiky(nn.Linear):
    """Every third step its own gradient leaves its scale. It has a moving average, and its output is transposed."""

    def __init__(self):
        super().__init__(WIDTH, WIDTH)
        self.exact_state = {"steps": "mean", "centre": "mean"}
        self.register_buffer("steps", torch.zeros((), dtype=torch.int64))
        self.register_buffer("centre", torch.ones(WIDTH))

    def forward(self, x):
        if self.training:
            self.steps += 1
            self.centre.lerp_(x.detach().float().mean((0, 1)), 0.1)
        weight = self.weight * 1
        if weight.requires_grad and self.steps % 3 == 0:
            weight.register_hook(lambda gradient: gradient / 1024)
        return nn.functional.linear(x * self.centre, weight, self.bias).transpose(1, 2)


class Noisy(nn.Module):
    """Draws from all three generators, and in backward too."""

    def forward(self, x):
        if not self.training:
            return x
        x = nn.functional.dropout(x, 0.1) * (1 + random.random() / 9 + np.random.rand() / 9)
        x.register_hook(lambda gradient: gradient * (1 + torch.rand_like(gradient) / 9))
        return x


class Back(nn.Module):
    def forward(self, x):
        return x.transpose(1, 2)


class Fading(nn.Module):
    """Gives the next layer gradients so small that their bits depend on its fixed-point scale."""

    def forward(self, x):
        return x * torch.logspace(0, -8, WIDTH)


def awkward():
    def make():
        table, middle, head = nn.Embedding(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        head.weight = table.weight
        nn.init.normal_(table.weight, std=0.1)
        return nn.Sequential(table, Noisy(), Spiky(), Noisy(), *normed(), Fading(), middle, nn.Tanh(), Noisy(), head)

    def normed():
        return nn.Sequential(nn.BatchNorm1d(WIDTH), Back(), nn.Linear(WIDTH, WIDTH)), nn.Tanh()

    def loss(model, batch):
        tokens, labels = batch
        scores = model(tokens * (torch.rand(tokens.shape) > 0.1)).float()
        return nn.functional.cross_entropy((scores + torch.rand_like(scores) / 9).flatten(0, 1), labels.flatten())

    tokens = torch.randint(WIDTH, (26, LENGTH), generator=torch.Generator().manual_seed(0))
    return Task("awkward", make, (tokens, tokens.roll(1, 1).masked_fill(tokens % 5 == 0, -100)), None, loss)


def digest(task, comm, mode, steps=None, **options):
    """The last batch of an epoch is one micro-batch."""
    recipe = Recipe(epochs=2, max_steps=steps, lr=0.02)
    result = fit(task, TrainConfig(mode=mode, recipe=recipe, **{"batch_size": 8, "micro_batch": 2} | options), comm)
    assert result.status == 0, result.problem
    assert result.lines[-1].startswith("sha256 of the model: ")
    return result.lines[-1]


def alone(task, comm, **options):
    return comm.bcast(None if comm.rank else digest(task, MPI.COMM_SELF, SameResultConfig(), **options))


@pytest.mark.thorough
@pytest.mark.ranks(4)
@pytest.mark.parametrize(
    ("mode", "options"),
    [
        (SameResultPipelineConfig(stages=4), {}),
        (SameResultPipelineConfig(stages=2, pipeline_schedule="gpipe", algorithm="ring"), {"clip_norm": 0.1}),
        (
            SameResultPipelineConfig(stages=2, shard="optimizer"),
            {"precision": "fp16", "micro_batch": None, "allow": "batch-norm"},
        ),
    ],
)
@pytest.mark.exhaustive(but="mode0-options0")
def test_it_has_the_bits_of_one_process(comm, mode, options):
    assert digest(awkward(), comm, mode, **options) == alone(awkward(), comm, **options)


@pytest.mark.exhaustive
@pytest.mark.ranks(4)
def test_a_run_resumes_on_other_stages_to_the_same_bits(comm, folder):
    files = {"checkpoint": folder, "resume": True}
    for steps, stages, shard in ((1, 2, None), (3, 1, "optimizer"), (None, 4, None)):
        found = digest(awkward(), comm, SameResultPipelineConfig(stages=stages, shard=shard), steps, **files)
    assert found == alone(awkward(), comm)
    with pytest.raises(CheckpointError, match="same-result pipeline"):
        digest(awkward(), comm, PipelineConfig(), **files)


def of_layers(make):
    x = torch.randn(10, 4, generator=torch.Generator().manual_seed(0))
    return Task("layers", lambda: nn.Sequential(*make()), (x, x.argmax(1)), None)


class Masked(nn.Linear):
    def forward(self, x):
        with torch.no_grad():
            self.weight.data[0, 0] = 0 if self.training else self.weight[0, 0]
        return super().forward(x)


@pytest.mark.thorough
@pytest.mark.ranks(4)
@pytest.mark.parametrize(
    "make",
    [
        lambda: (nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 4)),
        lambda: (nn.Linear(4, 4), Masked(4, 4)),
    ],
    ids=["frozen", "masked"],
)
def test_a_stage_may_be_frozen_or_write_to_its_weights_while_a_replica_is_idle(comm, make):
    mode = SameResultPipelineConfig(shard="optimizer")
    assert digest(of_layers(make), comm, mode) == alone(of_layers(make), comm)


@pytest.mark.thorough
def test_tied_linear_layers_have_the_same_bits_on_any_stages_in_16_bits(comm):
    def make():
        first, last = nn.Linear(4, 4), nn.Linear(4, 4)
        last.weight = first.weight
        return first, nn.Tanh(), last

    one, two = (digest(of_layers(make), comm, SameResultPipelineConfig(stages=n), precision="bf16") for n in (1, 2))
    assert one == two


@pytest.mark.thorough
def test_all_stages_learn_that_the_loss_needs_two_samples(comm):
    def loss(model, batch):
        scores = model(batch[0]) @ batch[0].T
        return nn.functional.cross_entropy(scores, torch.arange(len(scores)))

    task = replace(of_layers(lambda: (nn.Linear(4, 4), nn.Linear(4, 4))), loss=loss)
    options = {"micro_batch": 1, "allow": "loss"}
    assert digest(task, comm, SameResultPipelineConfig(), **options) == alone(task, comm, **options)


class Total(nn.Module):
    def __init__(self, keeps=1.0):
        super().__init__()
        self.keeps = keeps
        self.exact_state = {"total": "mean"} if keeps < 1 else {}
        self.register_buffer("total", torch.zeros(4))

    def forward(self, x):
        self.total.mul_(self.keeps).add_(x.detach().sum(0))
        return x


@pytest.mark.thorough
def test_state_that_would_depend_on_the_layout_is_refused_on_all_stages(comm):
    task, both = of_layers(lambda: (nn.Linear(4, 4), Total(), nn.Linear(4, 4))), Total(0.5)
    with pytest.raises(HpcdlError, match=r"1\.total is changed in forward"):
        digest(task, comm, SameResultPipelineConfig())
    task = replace(task, make=lambda: nn.Sequential(nn.Linear(4, 4), both, nn.Linear(4, 4), both))
    with pytest.raises(HpcdlError, match="total is changed in forward"):
        digest(task, comm, SameResultPipelineConfig())
