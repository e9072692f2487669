"""The network whose step step_time.py times."""

from collections.abc import Callable
from itertools import pairwise

import torch
from torch import Tensor, nn

IMAGE = 28


def mlp() -> nn.Module:
    """10 million parameters in 4 layers: 784-2048-2048-2048-10."""
    widths = (IMAGE * IMAGE, 2048, 2048, 2048, 10)
    layers: list[nn.Module] = [nn.Flatten()]
    for before, after in pairwise(widths):
        layers += [nn.Linear(before, after), nn.ReLU()]
    return nn.Sequential(*layers[:-1])


def stepper(model: nn.Module, images: Tensor, labels: Tensor, momentum: float) -> Callable[[], None]:
    """One step of SGD with momentum."""
    optimiser = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=momentum)

    def step() -> None:
        optimiser.zero_grad()
        nn.functional.cross_entropy(model(images), labels).backward()
        optimiser.step()

    return step
