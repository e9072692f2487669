"""What exact sums cost: mpiexec -n 2 python benchmarks/exact_steps.py

Steps of a network of ten million parameters, with gradients that are added up as whole numbers and as floats, by turns.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from contextlib import nullcontext
from copy import deepcopy
from statistics import median
from time import perf_counter

import torch
from mpi4py import MPI
from torch import nn
from torch.nn.functional import cross_entropy

import hpcdl
from hpcdl.torch import DistributedDataParallel, ExactGradients
from hpcdl.torch.memory import keep_freed_memory

WIDTH = 2048


def main() -> None:
    """Time both, for one and for several micro-batches a rank."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=40, metavar="N", help="of each kind (%(default)s)")
    parser.add_argument("--samples", type=int, default=32, metavar="N", help="of a micro-batch (%(default)s)")
    parser.add_argument("--plain-malloc", action="store_true", help="do not keep freed memory, as hpcdl train does")
    given = parser.parse_args()
    if not given.plain_malloc:
        keep_freed_memory()
    torch.set_num_threads(1)
    comm = MPI.COMM_WORLD
    layers = [nn.Linear(784, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH), nn.ReLU()]
    network = nn.Sequential(*layers, nn.Linear(WIDTH, 10))
    if comm.rank == 0:
        count = sum(each.numel() for each in network.parameters())
        print(f"{comm.size} ranks, {count / 1e6:.1f} million parameters, {given.samples} samples a micro-batch")
    for each in (1, 4):
        parts = [
            (torch.randn(given.samples, 784), torch.randint(10, (given.samples,))) for _ in range(each * comm.size)
        ]
        steps = [plain(deepcopy(network), parts[:each], len(parts)), exact(deepcopy(network), parts)]
        times: list[list[float]] = [[], []]
        for _ in range(given.steps):
            for step, taken in zip(steps, times, strict=True):
                hpcdl.barrier()
                began = perf_counter()
                step()
                hpcdl.barrier()
                taken.append(perf_counter() - began)
        floats, whole = (median(taken[3:]) for taken in times)
        if comm.rank == 0:
            print(
                f"{each} a rank: {1e3 * floats:.1f} ms with floats, {1e3 * whole:.1f} ms exactly, "
                f"{whole / floats:.2f} times as long"
            )


def plain(model: nn.Module, mine: list[tuple[torch.Tensor, torch.Tensor]], parts: int) -> Callable[[], None]:
    """A step whose gradients are summed as floats."""
    wrapped = DistributedDataParallel(model, average=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)

    def step() -> None:
        optimizer.zero_grad()
        for number, (x, y) in enumerate(mine, 1):
            with nullcontext() if number == len(mine) else wrapped.no_sync():
                (cross_entropy(wrapped(x), y) / parts).backward()
        optimizer.step()

    return step


def exact(model: nn.Module, parts: list[tuple[torch.Tensor, torch.Tensor]]) -> Callable[[], None]:
    """One whose gradients are summed as whole numbers."""
    gradients = ExactGradients(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)

    def step() -> None:
        for x, y in gradients.parts(parts):
            (cross_entropy(model(x), y) / len(parts)).backward()
        optimizer.step()

    return step


if __name__ == "__main__":
    main()
