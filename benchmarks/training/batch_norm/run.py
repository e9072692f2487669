"""Measure what the global batch's statistics cost ResNet-18 in the trainer: make bench NAME=batch-norm

Two runs on 2 ranks of one node, one of them with --allow batch-norm, take steps in turn. It prints the median time of
a step of each. It takes half a minute.
"""

from __future__ import annotations

import platform
import sys
from statistics import median
from time import perf_counter

import torch
from torch import Tensor, nn

import hpcdl
from hpcdl.testing import run_ranks
from hpcdl.train import Recipe, Run, Task, TrainConfig

INPUTS = [(32, 64), (224, 4)]
"""The side of an image, and the global batch size."""
STEPS = 7
"""Of each run, after one to warm up."""


def convolution(inputs: int, outputs: int, kernel: int, stride: int = 1) -> nn.Module:
    """Return a convolution with its batch norm."""
    return nn.Sequential(nn.Conv2d(inputs, outputs, kernel, stride, kernel // 2, bias=False), nn.BatchNorm2d(outputs))


class Block(nn.Module):
    """ResNet's basic block."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.layers = nn.Sequential(
            convolution(inputs, outputs, 3, stride), nn.ReLU(), convolution(outputs, outputs, 3)
        )
        self.shortcut = nn.Identity() if stride == 1 else convolution(inputs, outputs, 1, stride)

    def forward(self, x: Tensor) -> Tensor:
        """Add the layers' output to the input."""
        return torch.relu(self.layers(x) + self.shortcut(x))


def resnet18() -> nn.Module:
    """Return ResNet-18, which has 20 batch norms."""
    widths = [64, 64, 64, 128, 128, 256, 256, 512, 512]
    stem = convolution(3, 64, 7, 2), nn.ReLU(), nn.MaxPool2d(3, 2, 1)
    head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 1000)
    return nn.Sequential(*stem, *map(Block, widths, widths[1:]), *head)


def measure(side: int, batch_size: int) -> str:
    """Return one row of the table."""
    torch.manual_seed(0)
    task = Task("resnet18", resnet18, (torch.randn(batch_size, 3, side, side), torch.arange(batch_size)))
    options = {"recipe": Recipe(optimizer="sgd", lr=0.01), "batch_size": batch_size, "threads": 1, "device": "cpu"}
    runs = [Run(task, TrainConfig(**options, allow=allow)).strategy.steps() for allow in ("batch-norm", None)]
    times: list[list[float]] = [[], []]
    for _ in range(1 + STEPS):
        for steps, seconds in zip(runs, times, strict=True):
            hpcdl.barrier()
            start = perf_counter()
            next(steps)
            hpcdl.barrier()
            seconds.append(perf_counter() - start)
    local_ms, global_ms = (1e3 * median(seconds[1:]) for seconds in times)
    return f"| {side} x {side} | {batch_size} | {local_ms:.0f} | {global_ms:.0f} | {global_ms / local_ms:.2f} |"


def main() -> int:
    """Start the ranks, or on them measure and print."""
    if "--on-ranks" not in sys.argv:
        done = run_ranks(2, __file__, "--on-ranks", timeout_s=600)
        print(done.stdout, done.stderr, sep="", end="")
        return done.returncode
    rows = [measure(side, batch_size) for side, batch_size in INPUTS]
    if hpcdl.rank() == 0:
        print(f"hpcdl {hpcdl.__version__}, torch {torch.__version__}, {hpcdl.size()} ranks on {platform.machine()}\n")
        print("| images | batch | ms a step: each rank's statistics | the global batch's | ratio |")
        print("|---" * 5 + "|", *rows, sep="\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
