"""What the tests of --shard optimizer and --shard model share."""

from dataclasses import replace

import torch
from oracle import epoch_of
from safetensors.torch import load_file
from torch import nn

from hpcdl.train import Callback, Recipe, Task, TrainConfig, fit


class Awkward(nn.Module):
    """Has running statistics, a buffer that is not saved, and tied, frozen, unused and 0-dimensional parameters."""

    def __init__(self):
        super().__init__()
        self.first, self.norm, self.unused = nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Linear(3, 3)
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(5, 5), nn.Tanh(), nn.Linear(5, 5)) for _ in range(3))
        self.blocks[2][0].weight = self.blocks[0][0].weight
        self.blocks[1][2].weight.requires_grad_(False)
        self.last, self.scale = nn.Linear(5, 2), nn.Parameter(torch.tensor(1.5))
        self.register_buffer("shift", torch.randn(5), persistent=False)

    def forward(self, x):
        x = self.norm(self.first(x).tanh()) + self.shift
        for block in self.blocks:
            x = x + block(x)
        return self.last(x) * self.scale


def awkward(dtype=torch.float64):
    x = torch.randn(35, 4, generator=torch.Generator().manual_seed(0)).to(dtype)
    y = (x[:, 0] > 0).long()

    def optimizer(parameters):
        return torch.optim.NAdam([each for each in parameters if each.requires_grad], lr=0.01)

    return Task("awkward", lambda: Awkward().to(dtype), (x[:24], y[:24]), (x[24:], y[24:]), optimizer=optimizer)


class Stop(Callback):
    def __init__(self, step):
        self.step = step

    def on_step(self, run, result):
        if run.progress.step == self.step:
            run.stop("the test")


def train(task, comm, mode, callbacks=(), problem=None, **options):
    config = TrainConfig(mode=mode, **{"recipe": Recipe(epochs=2), "device": "cpu", **options})
    result = fit(task, config, comm, callbacks=callbacks, check=False)
    assert result.problem == problem, result.problem
    assert result.status == bool(problem)
    return result


def first_step(case, comm, mode, **options):
    """A run that ends after a batch without any label fails, as an unsharded one does. Its checkpoint is sound."""
    _, targets = case.mean_loss(case.model(), next(iter(epoch_of(case, case.train(), 0))))
    problem = None if targets else "epoch 1 had no valid target to train on: check the labels"
    train(case.task(), comm, mode, problem=problem, recipe=Recipe(epochs=2, max_steps=1), **options)


def check_resumed_algorithm(comm, folder, mode):
    """On 3 ranks the order of additions shows in the bits."""

    def weights(name, algorithm, *callbacks):
        files = {"checkpoint": folder / name, "resume": True, "output": folder / f"{name} model"}
        train(awkward(), comm, replace(mode, algorithm=algorithm), callbacks, batch_size=8, **files)
        return torch.cat([each.flatten() for each in loaded(awkward().make(), files["output"]).parameters()])

    whole = weights("whole", "ring")
    for name in "kept", "changed":
        weights(name, "ring", Stop(2))
    assert weights("kept", None).equal(whole)
    assert not weights("changed", "binary_blocks").equal(whole)


def loaded(model, folder):
    model.load_state_dict(load_file(folder / "model.safetensors"))
    return model
