"""Time training steps on a GPU beside torch's, and print a line of JSON for each network. run.py starts this."""

from __future__ import annotations

import argparse
import json
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from mpi4py import MPI
from networks import NETWORKS, Network, loss
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.optim import ZeroRedundancyOptimizer

import hpcdl.torch
from hpcdl.compress import Compression, Half
from hpcdl.train import Recipe, Run, Task, TrainConfig

COMM = MPI.COMM_WORLD
ROUNDS = 3
RATE = 1e-4

type Timer = Callable[[], float]
"""Does some work, and returns the seconds of one step or one pause."""


def adamw(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    """Return the optimiser of all contenders."""
    return torch.optim.AdamW(parameters, RATE)


def timed(work: Callable[[], object], steps: int = 1) -> float:
    """Return the slowest rank's seconds for a step, from a barrier with idle GPUs until they are idle again."""
    torch.cuda.synchronize()
    COMM.Barrier()
    began = time.perf_counter()
    work()
    torch.cuda.synchronize()
    return COMM.allreduce(time.perf_counter() - began, MPI.MAX) / steps


class Loop:
    """A plain training loop. `side` is "alone", "wrapper" or a backend of torch's wrapper."""

    def __init__(self, network: Network, side: str, feature: str = "") -> None:
        torch.manual_seed(0)
        self.network = network
        self.model = network.make().cuda()
        self.scaler = torch.amp.GradScaler(enabled=feature == "GradScaler")
        self.optimizer = adamw(self.model.parameters())
        if side == "wrapper":
            self._use_hpcdl(feature)
        elif side != "alone":
            self._use_torch(dist.new_group(backend=side), feature)
        torch.manual_seed(1 + COMM.rank)
        self.batch = [each.cuda() for each in network.samples(network.batch)]
        self.steps = max(2, network.steps // 4) if side == "gloo" else network.steps

    def _use_hpcdl(self, feature: str) -> None:
        if feature == "sharded":
            self.optimizer = hpcdl.torch.ShardedOptimizer(self.optimizer, self.model)
            return
        if feature == "SyncBatchNorm":
            self.model = hpcdl.torch.convert_sync_batchnorm(self.model)
        if feature == "GradScaler":
            self.scaler = hpcdl.torch.GradScaler()
        self.model = hpcdl.torch.DistributedDataParallel(self.model)
        if feature == "fp16":
            self.compression = Compression(self.model, Half(torch.float16))

    def _use_torch(self, group: Any, feature: str) -> None:
        if feature == "SyncBatchNorm":
            self.model = nn.SyncBatchNorm.convert_sync_batchnorm(self.model, group)
        self.model = nn.parallel.DistributedDataParallel(self.model, process_group=group)
        if feature == "sharded":
            parameters = self.model.parameters()
            self.optimizer = ZeroRedundancyOptimizer(parameters, torch.optim.AdamW, group, True, lr=RATE)
        if feature == "fp16":
            self.model.register_comm_hook(group, fp16_compress_hook)

    def train(self, batches: Iterable[list[torch.Tensor]]) -> None:
        """Take a step on each batch."""
        for batch in batches:
            self.optimizer.zero_grad()
            with torch.autocast("cuda", torch.float16 if self.scaler.is_enabled() else torch.bfloat16):
                value = loss(self.model, batch)
            self.scaler.scale(value).backward()
            self.scaler.step(self.optimizer)
            self.scaler.update()

    def __call__(self) -> float:
        """Time some steps on a batch that is on the GPU already."""
        return timed(partial(self.train, [self.batch] * self.steps), self.steps)


def epochs(network: Network) -> dict[str, Timer]:
    """Return the trainer and a plain loop, which both draw each batch from the same tensors on the host."""
    steps = 2 * network.steps
    data = network.samples(steps * network.batch)
    loop = Loop(network, "alone")

    def plain_epoch() -> None:
        shuffled = torch.randperm(len(data[0])).split(network.batch)
        loop.train([each[rows].cuda() for each in data] for rows in shuffled)

    task = Task("study", network.make, train=data, loss=loss, optimizer=adamw)
    config = TrainConfig(recipe=Recipe(epochs=ROUNDS + 2), batch_size=network.batch, device="cuda", precision="bf16")
    trained = Run(task, config).train()
    return {"plain loop": partial(timed, plain_epoch, steps), "trainer": partial(timed, trained.__next__, steps)}


def pauses(loop: Loop, folder: Path) -> dict[str, Timer]:
    """Return the ways to save a loop's model and optimiser."""
    parts: dict[str, Any] = {"model": loop.model, "optimizer": loop.optimizer}

    def by_torch() -> None:
        if COMM.rank == 0:
            torch.save({name: part.state_dict() for name, part in parts.items()}, folder / "state.pt")

    def in_background() -> float:
        pending = []
        seconds = timed(lambda: pending.append(hpcdl.torch.start_checkpoint(folder / "background", **parts)))
        pending[0].wait()
        return seconds

    return {
        "torch.save": partial(timed, by_torch),
        "save_checkpoint": partial(timed, partial(hpcdl.torch.save_checkpoint, folder / "saved", **parts)),
        "start_checkpoint": in_background,
    }


def contenders(name: str, folder: Path) -> dict[str, Timer]:
    """Return all that is timed for a network on this many ranks."""
    network = NETWORKS[name]
    if COMM.size == 1:
        sides = ["alone", "wrapper", *["nccl"] * dist.is_nccl_available()]
        return {side: Loop(network, side) for side in sides} | epochs(network)
    loops = {side: Loop(network, side) for side in ("alone", "wrapper", "gloo", "hpcdl")}
    if name != "ResNet-50":
        return {**loops}
    for feature in "SyncBatchNorm", "sharded", "GradScaler", "fp16":
        loops |= {f"{side}, {feature}": Loop(network, side, feature) for side in ("wrapper", "gloo")}
    return loops | pauses(loops["wrapper"], folder)


def medians(timers: dict[str, Timer]) -> dict[str, float]:
    """Return each contender's median. They take turns, and the first round does not count."""
    rounds = [{name: timer() for name, timer in timers.items()} for _ in range(1 + ROUNDS)]
    return {name: statistics.median(each[name] for each in rounds[1:]) for name in timers}


def main() -> None:
    """Measure, and print on rank 0."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("networks", nargs="*", default=[*NETWORKS])
    names = parser.parse_args().networks
    gpus = torch.cuda.device_count()
    torch.cuda.set_device(hpcdl.local_rank() % gpus)
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    machine = f"{min(gpus, COMM.size)} {torch.cuda.get_device_name()} with torch {torch.__version__}"
    with tempfile.TemporaryDirectory() as own_folder:
        folder = Path(COMM.bcast(own_folder))
        dist.init_process_group("gloo", f"file://{folder}/store", rank=COMM.rank, world_size=COMM.size)
        for name in names:
            seconds = medians(contenders(name, folder))
            if COMM.rank == 0:
                print(json.dumps({"machine": machine, "ranks": COMM.size, "network": name, "s": seconds}), flush=True)
        COMM.Barrier()
        dist.destroy_process_group()
        COMM.Barrier()


if __name__ == "__main__":
    main()
