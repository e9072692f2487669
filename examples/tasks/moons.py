"""A task file to copy: mpiexec -n 2 hpcdl train examples/tasks/moons.py

Only `model` and `data` are required, and none of it knows of ranks. Arguments become options, as in --width 64.
"""

from collections.abc import Iterable

import torch
from torch import Tensor, nn


def model(width: int = 32) -> nn.Module:
    """Return any torch module."""
    return nn.Sequential(nn.Linear(2, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 2))


def data(noise: float = 0.1) -> tuple[tuple[Tensor, Tensor], tuple[Tensor, Tensor]]:
    """Return a training and a test set, here points on two half moons. Datasets and DataLoaders work too."""
    angle, moon = torch.rand(5000) * torch.pi, torch.arange(5000) % 2
    x = torch.stack([angle.cos() + moon, (angle.sin() - moon / 4) * (1 - 2 * moon)], 1) + noise * torch.randn(5000, 2)
    return (x[:4000], moon[:4000]), (x[4000:], moon[4000:])


def loss(model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
    """Return the mean loss of a batch."""
    x, moon = batch
    return nn.functional.cross_entropy(model(x), moon)


def measure(model: nn.Module, batch: tuple[Tensor, Tensor]) -> dict[str, Tensor]:
    """Return the metrics of a test batch, as means."""
    x, moon = batch
    return {"accuracy": (model(x).argmax(1) == moon).float().mean()}


def optimizer(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    """Return any torch optimiser."""
    return torch.optim.AdamW(parameters, lr=0.01)
