"""Small images of ten classes, such as handwritten digits: mpiexec -n 2 hpcdl train [--data fashion] [--model cnn]"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from hpcdl.tasks.images import CLASSES, ImageSet, load
from hpcdl.torch.optim.fast_import import light

EPOCHS = 20


def data(data: str | None = None) -> list[tuple[Tensor, Tensor]]:
    return numbers(load(data))


def numbers(images: ImageSet) -> list[tuple[Tensor, Tensor]]:
    """Return the training and test tensors, normalised by the training images' mean and standard deviation."""
    _, *parts = images
    mean = float(parts[0].images.mean())
    deviation = float(parts[0].images.std()) or 1.0
    return [
        (torch.from_numpy(images).float().sub_(mean).div_(deviation), torch.from_numpy(labels))
        for images, labels in parts
    ]


def model(model: str = "mlp", data: str | None = None, hidden: int = 256) -> nn.Module:
    rows, columns = load(data).train.images.shape[1:]
    if model == "mlp":
        return nn.Sequential(nn.Flatten(), nn.Linear(rows * columns, hidden), nn.ReLU(), nn.Linear(hidden, CLASSES))
    if model != "cnn":
        raise ValueError(f"model must be mlp or cnn, got {model!r}")
    if min(rows, columns) < 4:
        raise ValueError(f"two poolings by 2 need images of at least 4 x 4, got {rows} x {columns}")
    return nn.Sequential(
        nn.Unflatten(1, (1, rows)),
        *(nn.Conv2d(1, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(16, 32, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(32 * (rows // 4) * (columns // 4), CLASSES)),
    )


def optimizer(parameters: Any, model: str = "mlp") -> torch.optim.Optimizer:
    return light(torch.optim.SGD)(parameters, lr=0.02 if model == "cnn" else 0.05, momentum=0.9)
