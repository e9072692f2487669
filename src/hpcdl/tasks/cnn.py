"""A small residual network with batch norm on handwritten digits, as a task file."""

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from hpcdl.tasks.images import load


class Residual(nn.Module):
    """A residual block of two convolutions with batch norm."""

    def __init__(self, width: int) -> None:
        super().__init__()
        first, second = (nn.Conv2d(width, width, 3, padding=1, bias=False) for _ in range(2))
        self.layers = nn.Sequential(first, nn.BatchNorm2d(width), nn.ReLU(), second, nn.BatchNorm2d(width))

    def forward(self, x: Tensor) -> Tensor:
        return torch.relu(x + self.layers(x))


def model() -> nn.Module:
    stem = nn.Conv2d(1, 16, 3, stride=2, padding=1, bias=False), nn.BatchNorm2d(16), nn.ReLU()
    return nn.Sequential(*stem, Residual(16), nn.MaxPool2d(2), Residual(16), nn.Flatten(), nn.Linear(16 * 7 * 7, 10))


def data() -> tuple[tuple[Tensor, Tensor], tuple[Tensor, Tensor]]:
    digits = load()  # any two Datasets do, or tensors
    train, test = ((torch.from_numpy(part.images), torch.from_numpy(part.labels)) for part in digits[1:])
    return train, test


def loss(model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
    images, labels = batch
    return cross_entropy(model(images.unsqueeze(1) / 255), labels)


def measure(model: nn.Module, batch: tuple[Tensor, Tensor]) -> dict[str, Tensor]:
    images, labels = batch
    return {"accuracy": (model(images.unsqueeze(1) / 255).argmax(1) == labels).float().mean()}


def optimizer(parameters: Any) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.02, momentum=0.9)
