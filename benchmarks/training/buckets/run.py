"""Measure what buckets gain over the reference hooks: make bench NAME=buckets ARGS="--ranks 2 --rounds 15"

Both train the same model on one node, in alternating blocks of steps. It prints, for each model, the all-reduces of
gradients in a step and the median time of a step, beside that of a step without communication. It takes a minute.
"""

from __future__ import annotations

import argparse
import copy
import platform
import sys
from collections.abc import Callable
from statistics import median
from time import perf_counter

import torch
from torch import nn

import hpcdl
from hpcdl.testing import run_ranks
from hpcdl.torch import DistributedDataParallel
from hpcdl.torch.ddp.reference import average_gradients

MODELS = [(100, 64), (24, 256), (4, 1024)]
"""The number of linear layers, and their width."""
BATCH = 32
STEPS = 10
"""In one timed block. The first block of each is a warm-up."""


def stepper(model: nn.Module, width: int, wait: Callable[[], None] = lambda: None) -> Callable[[], None]:
    """Return a function that runs one training step."""
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    inputs = torch.randn(BATCH, width)

    def step() -> None:
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        wait()
        optimizer.step()

    return step


def step_ms(step: Callable[[], None]) -> float:
    """Return the mean time of a step in one block, until the last rank has ended it."""
    hpcdl.barrier()
    start = perf_counter()
    for _ in range(STEPS):
        step()
    hpcdl.barrier()
    return (perf_counter() - start) / STEPS * 1e3


def measure(layers: int, width: int, rounds: int) -> str:
    """Return one model's row of the table."""
    alone = nn.Sequential(*(nn.Linear(width, width) for _ in range(layers)))
    for layer in alone:
        nn.init.orthogonal_(layer.weight)  # or the gradients would shrink to denormal numbers, which are slow
    hooked = copy.deepcopy(alone)
    wrapper = DistributedDataParallel(copy.deepcopy(alone))
    steps = [stepper(alone, width), stepper(hooked, width, average_gradients(hooked)), stepper(wrapper, width)]
    blocks = [[step_ms(step) for step in steps] for _ in range(rounds + 1)]
    local_ms, hooks_ms, wrapper_ms = map(median, zip(*blocks[1:], strict=True))
    counts = f"{len([*hooked.parameters()])} | {len(wrapper.reducer.buckets)}"
    times = f"{local_ms:.1f} | {hooks_ms:.1f} | {wrapper_ms:.1f} | {hooks_ms / wrapper_ms:.2f}"
    return f"| {layers} x {width} | {counts} | {times} |"


def main() -> int:
    """Start the ranks, or on them measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--on-ranks", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.on_ranks:
        done = run_ranks(options.ranks, __file__, "--on-ranks", *sys.argv[1:], timeout_s=1800)
        print(done.stdout, done.stderr, sep="", end="")
        return done.returncode
    torch.set_num_threads(1)
    rows = [measure(layers, width, options.rounds) for layers, width in MODELS]
    if hpcdl.rank() == 0:
        print(f"hpcdl {hpcdl.__version__}, torch {torch.__version__}, {hpcdl.size()} ranks on {platform.machine()}\n")
        print("| layers x width | all-reduces: hooks | wrapper | ms a step: local | hooks | wrapper | gain |")
        print("|---" * 7 + "|", *rows, sep="\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
