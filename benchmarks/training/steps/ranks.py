"""Times the steps of several ways to train one model, in turns, and writes them as JSON. run.py starts it on hosts.

Each rank is bound to one core, which computes, as in a job that fills its nodes.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import timeit
from collections.abc import Callable
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from models import MODELS, Model, pad
from mpi4py import MPI
from torch import nn

import hpcdl.torch
from hpcdl.train import Callback, Recipe, Task, TrainConfig, fit

comm = MPI.COMM_WORLD
WARM_UP = 2
"""Our first step counts gradients, and torch's DDP makes its buckets anew in the second."""


def fully_shard(model: nn.Module, group: Any) -> nn.Module:
    """Shard each block of a Sequential."""
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard

    for each in (*model.children(), model):
        fully_shard(each, mesh=DeviceMesh.from_group(group, "cpu"))
    return model


def wrappers(ours: Any) -> dict[str, Callable[[nn.Module], nn.Module]]:
    """Return by name what wraps a model. `ours` is a process group of hpcdl's backend."""
    of_torch = nn.parallel.DistributedDataParallel
    return {
        "gloo": of_torch,
        **{f"gloo {cap}": partial(of_torch, bucket_cap_mb=cap) for cap in (1, 2, 4, 8)},
        "ddp": hpcdl.torch.DistributedDataParallel,
        "backend": partial(of_torch, process_group=ours),
        "backend 2": partial(of_torch, process_group=ours, bucket_cap_mb=2),
        "fully_shard gloo": partial(fully_shard, group=dist.group.WORLD),
        "fully_shard backend": partial(fully_shard, group=ours),
    }


def distributed(name: str, optimizer: Any, model: nn.Module) -> Any:
    """Return the optimiser of that way."""
    if name == "horovod":
        import hpcdl.horovod as hvd

        hvd.init()
        return hvd.DistributedOptimizer(optimizer, model.named_parameters())
    return hpcdl.torch.ShardedOptimizer(optimizer, model, overlap=True) if name == "sharded" else optimizer


def flat(model: nn.Module) -> torch.Tensor:
    """Return all parameters as one vector on rank 0, and an empty one elsewhere (a collective call)."""
    state = model.state_dict()
    values = [state[name] for name, _ in model.named_parameters()]
    values = [each.full_tensor() if hasattr(each, "full_tensor") else each for each in values]
    return torch.cat([each.reshape(-1) for each in values]) if comm.rank == 0 else torch.empty(0)


def initial(kind: Model) -> nn.Module:
    """Return a new model, always with the same weights."""
    torch.manual_seed(0)
    return kind.make()


def shortest(call: Callable[[], object]) -> float:
    """Return the least seconds of two calls, on any rank."""
    return float(comm.allreduce(min(timeit.repeat(call, comm.Barrier, repeat=2, number=1)), op=MPI.MIN))


def batch_size(kind: Model, model: nn.Module, seconds: float) -> int:
    """Return the batch whose forward and backward pass take about this long. Empties the model."""
    count, size = kind.real
    for _ in range(2):  # the first passes are slow, as their memory is new
        batch = torch.stack([kind.sample(size) for _ in range(count)])
        took = shortest(partial(lambda batch: kind.loss(model, batch).backward(), batch))
        count = max(2, round(count * seconds / took))  # the trainer gives batch norm no single samples
    model.to("meta")
    return count


def sent_bytes() -> int:
    """Return how many bytes this host has sent so far, with TCP's headers."""
    lines = Path("/proc/net/dev").read_text().splitlines()
    return next(int(line.split()[9]) for line in lines if line.split()[0] == "eth0:")


class Rounds:
    """Times one step of each way after each step of the trainer, which is one of them."""

    def __init__(self, steps: dict[str, Callable[[], object]], settle: Callable[[], object]) -> None:
        self.steps, self.settle, self.began = steps, settle, perf_counter()
        self.times: dict[str, list[float]] = {name: [] for name in ("train", *steps)}
        self.sent_bytes: dict[str, list[int]] = {name: [] for name in steps}
        self._order = random.Random(0)

    def after_trainer(self) -> None:
        """Note the time of the trainer's step, and time the other ways."""
        self._note("train")
        self.round()

    def round(self) -> None:
        """Time each way once, in a new order: a step can slow down the next, through the heap or by idling."""
        for name, step in self._order.sample([*self.steps.items()], len(self.steps)):
            comm.Barrier()
            sent_before = sent_bytes()
            self.began = perf_counter()
            step()
            seconds = perf_counter() - self.began
            self.settle()
            self._note(name, seconds)
            self.sent_bytes[name].append(sent_bytes() - sent_before)
        comm.Barrier()
        self.began = perf_counter()

    def _note(self, name: str, seconds: float = 0.0) -> None:
        self.times[name].append(comm.allreduce(seconds or perf_counter() - self.began, op=MPI.MAX))


def main() -> None:
    """Measure."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", choices=MODELS)
    parser.add_argument("ways", type=lambda text: text.split(","))
    parser.add_argument("output", type=Path)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--padded", action="store_true", help="sleep in backward twice as long as the all-reduce takes")
    options = parser.parse_args()
    cores = sorted(os.sched_getaffinity(0))
    for thread in os.listdir("/proc/self/task"):
        os.sched_setaffinity(int(thread), {cores[comm.rank % len(cores)]})
    torch.set_num_threads(1)
    dist.init_process_group("gloo", rank=comm.rank, world_size=comm.size)
    wrap, kind = wrappers(dist.new_group(backend="hpcdl")), MODELS[options.model]
    count, size = kind.padded if options.padded else kind.real
    start = flat(initial(kind))
    gradients = np.random.default_rng(0).standard_normal(comm.bcast(len(start)), "f4")  # ones would be coded away

    def allreduce() -> None:
        hpcdl.allreduce(gradients, comm, op="max")

    allreduce_s = shortest(allreduce)
    if not options.padded:
        count = batch_size(kind, initial(kind), 2 * allreduce_s)
    everybody = torch.stack([kind.sample(size) for _ in range(count * comm.size)])
    batch = everybody.chunk(comm.size)[comm.rank]

    def make(way: str) -> nn.Module:
        model = initial(kind)
        if options.padded and not way.startswith("fully_shard"):  # it replaces the parameters that hold the padding
            pad(model, 2 * allreduce_s)
        return model

    def stepper(name: str) -> Callable[[], None]:
        wrapped = wrap.get(name, lambda model: model)(models[name])
        optimizer = distributed(name, kind.optimizer(models[name].parameters()), models[name])

        def step() -> None:
            optimizer.zero_grad()
            kind.loss(wrapped, batch).backward()
            optimizer.step()

        return step

    def settle() -> None:
        """Outside the timing, free torch's gradients so that more ways fit in memory."""
        for name, model in models.items():
            if name.startswith(("alone", "gloo", "backend")):
                model.zero_grad()

    models = {name: make(name) for name in options.ways if name != "train"}
    steps = {name: stepper(name) for name in models}
    differences = {}
    for name, step in steps.items():
        for _ in range(WARM_UP):
            step()
        settle()
        if name == "gloo":
            wanted = flat(models[name])
        elif name != "alone":
            differences[name] = float((flat(models[name]) - wanted).norm() / (wanted - start).norm())

    class Compare(Callback):
        def on_step(self, run: Any, _: object) -> None:
            if run.progress.step == WARM_UP:
                differences["train"] = float((flat(run.model) - wanted).norm() / (wanted - start).norm())
            if run.progress.step >= WARM_UP:
                rounds.after_trainer()

    rounds = Rounds(steps | {"allreduce": allreduce}, settle)
    if "train" in options.ways:
        total = WARM_UP + options.rounds
        data = torch.utils.data.DataLoader(everybody.repeat(total + 1, *[1] * (everybody.ndim - 1)), len(everybody))
        task = Task(options.model, lambda: make("train"), train=data, loss=kind.loss, optimizer=kind.optimizer)
        config = TrainConfig(recipe=Recipe(max_steps=total), threads=1, allow="batch-norm")  # as in the other ways
        fit(task, config, callbacks=[Compare()])
        del rounds.times["train"][0]
    else:
        for _ in range(options.rounds):
            rounds.round()
    if comm.rank == 0:
        times = {name: each for name, each in rounds.times.items() if each}
        result = {"parameters": len(start), "batch": count, "seconds": times, "differences": differences}
        result["sent_bytes"] = {name: int(np.mean(each)) for name, each in rounds.sent_bytes.items()}
        options.output.write_text(json.dumps(result))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
