"""What synchronisation adds to a training step: mpiexec -n 2 python benchmarks/speed/standard/step_overhead.py

The same step without synchronisation, under torch's DistributedDataParallel over gloo and under ours take turns in the
same ranks: two launches differ by more than what is to be measured. With --hooks only the host's work for each
parameter tensor counts, which is what limits a GPU.
"""

from __future__ import annotations

import argparse
import copy
import json
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from time import perf_counter

import torch
from mpi4py import MPI
from torch import Tensor, nn

from hpcdl.cli.bench import surroundings
from hpcdl.cli.bench.peer import gloo
from hpcdl.torch import DistributedDataParallel

BATCH, IMAGE = 64, 28


def mlp() -> nn.Module:
    """10 million parameters in 4 layers: 784-2048-2048-2048-10."""
    widths = (IMAGE * IMAGE, 2048, 2048, 2048, 10)
    layers: list[nn.Module] = [nn.Flatten()]
    for before, after in pairwise(widths):
        layers += [nn.Linear(before, after), nn.ReLU()]
    return nn.Sequential(*layers[:-1])


def cnn() -> nn.Module:
    """60 small convolutions with 200,000 parameters in 120 tensors."""
    layers: list[nn.Module] = [nn.Conv2d(1, 19, 7, stride=7), nn.ReLU()]
    for _ in range(59):
        layers += [nn.Conv2d(19, 19, 3, padding=1), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.LazyLinear(10))


def tiny() -> nn.Module:
    """600 tensors of at most 100 parameters."""
    return nn.Sequential(nn.Flatten(), *(nn.Linear(10, 10) for _ in range(300)))


MODELS = {"mlp": mlp, "cnn": cnn}


def stepper(model: nn.Module, images: Tensor, labels: Tensor, momentum: float = 0.9) -> Callable[[], None]:
    """One step of SGD with momentum."""
    optimiser = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=momentum)

    def step() -> None:
        optimiser.zero_grad()
        nn.functional.cross_entropy(model(images), labels).backward()
        optimiser.step()

    return step


def main() -> None:
    """Measure; rank 0 writes JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=40, help="steps of each in one repeat (%(default)s)")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--hooks", action="store_true", help="time a network of many tiny tensors instead")
    parser.add_argument("--output", metavar="FILE")
    options = parser.parse_args()
    comm, rows = MPI.COMM_WORLD, []
    torch.set_num_threads(1)
    models, shape = ({"tiny": tiny}, (2, 10)) if options.hooks else (MODELS, (BATCH, 1, IMAGE, IMAGE))
    images = torch.rand(shape, generator=torch.Generator().manual_seed(comm.rank))
    labels = torch.arange(len(images)) % 10
    torch.set_flush_denormal(options.hooks)  # the gradients of 300 layers vanish
    with gloo(comm):
        for name, make in models.items():
            torch.manual_seed(0)
            model = make()
            model(images)
            ours = DistributedDataParallel(copy.deepcopy(model), comm, gradient_as_bucket_view=True)
            wrapped = {
                "local": copy.deepcopy(model),
                "gloo": nn.parallel.DistributedDataParallel(copy.deepcopy(model), gradient_as_bucket_view=True),
                "ours": ours,
            }
            steps = {who: stepper(each, images, labels) for who, each in wrapped.items()}
            repeats: dict[str, list[list[float]]] = {who: [] for who in steps}
            for step in [*steps.values()] * 5:
                step()
            for _ in range(options.repeats):
                rounds: dict[str, list[float]] = {who: [] for who in steps}
                for number in range(options.rounds):
                    order = list(steps)
                    turn = number % len(order)
                    for who in order[turn:] + order[:turn]:
                        comm.Barrier()
                        began = perf_counter()
                        steps[who]()
                        rounds[who].append(comm.allreduce(1e6 * (perf_counter() - began), op=MPI.MAX))
                for who, times in rounds.items():
                    repeats[who].append(times)
            pairs = zip(ours.parameters(), wrapped["gloo"].parameters(), strict=True)
            wrong = sum(not torch.allclose(*pair, rtol=1e-3, atol=1e-5) for pair in pairs)
            size = sum(1 if options.hooks else each.numel() for each in ours.parameters())
            for who, times in repeats.items():
                rows.append({"size": size, "model": name, "algorithm": who, "repeats_us": times, "wrong": wrong})
    found = {"header": surroundings(comm), "results": rows}
    if comm.rank == 0:
        text = json.dumps(found)
        if options.output:
            Path(options.output).write_text(text)
        else:
            print(text)


if __name__ == "__main__":
    main()
