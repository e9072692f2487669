"""What hpcdl and gloo add to a `fully_shard` step: mpiexec -n 2 python benchmarks/speed/collectives/fully_shard_step.py

The baseline is the same sharded step over torch's fake process group. It has the same hooks, buffers and sharded
optimiser, and fills the output of each collective by a local copy. The three take turns in the same ranks.
"""

from __future__ import annotations

import argparse
import os
import random
import sys
import tempfile
from collections.abc import Callable, Sequence
from datetime import timedelta
from itertools import pairwise
from operator import sub
from pathlib import Path
from statistics import median
from time import perf_counter

import torch
import torch.distributed as dist
import torch.testing._internal.distributed.fake_pg  # registers the backend "fake"
from mpi4py import MPI
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.speed.collectives.output import save
from benchmarks.speed.collectives.timing import require

BATCH, WIDTHS = 64, (784, 2048, 2048, 2048, 10)


def network() -> nn.Module:
    """10 million parameters in 4 layers."""
    layers: list[nn.Module] = []
    for before, after in pairwise(WIDTHS):
        layers += [nn.Linear(before, after), nn.ReLU()]
    return nn.Sequential(*layers[:-1])


def in_turns(comm: MPI.Intracomm, ways: dict[str, Callable[[], object]], rounds: int) -> dict[str, list[float]]:
    """Microseconds of a call of each way in each round, of the slowest rank."""
    times: dict[str, list[float]] = {name: [] for name in ways}
    for number in range(-3, rounds):
        # The same on all ranks, and no way always behind the same other, whose threads may still be at work.
        for name in random.Random(number).sample(list(ways), len(ways)):
            comm.Barrier()
            began = perf_counter()
            ways[name]()
            took_us = comm.allreduce(1e6 * (perf_counter() - began), op=MPI.MAX)
            if number >= 0:
                times[name].append(took_us)
    return times


def start_process_group(comm: MPI.Intracomm) -> None:
    """Make hpcdl the default process group, with a store that gloo can use too."""
    folder = comm.bcast(tempfile.mkdtemp(prefix="hpcdl-bench-") if comm.rank == 0 else None)
    store = dist.FileStore(os.path.join(folder, "store"), comm.size)
    dist.init_process_group("hpcdl", store=store, rank=comm.rank, world_size=comm.size, timeout=timedelta(seconds=300))


def sharded(name: str, group: dist.ProcessGroup) -> nn.Module:
    """Return the network, sharded layer by layer over the group."""
    torch.manual_seed(0)
    # Without names the meshes compare equal, and DTensor's caches would mix up their groups.
    model, mesh = network(), DeviceMesh.from_group(group, "cpu", mesh_dim_names=(name,))
    for layer in model.children():
        if isinstance(layer, nn.Linear):
            fully_shard(layer, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def stepper(model: nn.Module, rank: int) -> Callable[[], None]:
    """Return a function that takes one training step on this rank's batch."""
    images = torch.rand(BATCH, WIDTHS[0], generator=torch.Generator().manual_seed(rank))
    labels = torch.arange(BATCH) % 10
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9)

    def step() -> None:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(images), labels).backward()
        optimizer.step()

    return step


def gradient(model: nn.Module) -> torch.Tensor:
    """Return this rank's shards of the last gradients, flat."""
    return torch.cat([each.grad.to_local().flatten() for each in model.parameters()])


def main(argv: Sequence[str] | None = None) -> None:
    """Measure, check hpcdl's gradients against gloo's, and print the result."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=15, help="steps over each backend (%(default)s)")
    parser.add_argument("--output", metavar="FILE", help="also write JSON")
    options = parser.parse_args(argv)
    comm = MPI.COMM_WORLD
    torch.set_num_threads(1)
    start_process_group(comm)
    groups = {"hpcdl": dist.group.WORLD} | {name: dist.new_group(backend=name) for name in ("gloo", "fake")}
    models = {name: sharded(name, group) for name, group in groups.items()}
    times = in_turns(comm, {name: stepper(model, comm.rank) for name, model in models.items()}, options.rounds)

    ours, gloo, fake = map(gradient, models.values())
    # On more than two ranks the order of additions differs, which can flip single ReLUs.
    require(comm, bool((ours - gloo).norm() < 0.02 * gloo.norm()), "fully_shard over hpcdl")
    require(comm, bool(fake.isfinite().all()), "fully_shard without communication")
    row = {f"{name}_ms": median(map(sub, times[name], times["fake"])) / 1e3 for name in ("hpcdl", "gloo")}
    row |= {"step_ms": median(times["fake"]) / 1e3, "share": row["hpcdl_ms"] / row["gloo_ms"]}
    if comm.rank == 0:
        print("step {step_ms:.1f} ms; gloo adds {gloo_ms:.1f} ms, hpcdl {hpcdl_ms:.1f} ms: {share:.2f}".format(**row))
    save(comm, [{name: round(value, 3) for name, value in row.items()}], options.output)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
