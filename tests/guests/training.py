"""Compare training with a plain loop, and count the memory that steady steps register: `training.py WAY...`."""

import copy
import re
import sys
from pathlib import Path
from statistics import median_low

import torch
from mpi4py import MPI
from torch import nn
from torch.utils.data import DataLoader

import hpcdl.torch
from hpcdl.train import Callback, Recipe, Task, TrainConfig, fit
from hpcdl.train.config import SyncConfig

comm, WIDTH, WARM, STEPS, LR = MPI.COMM_WORLD, 384, 3, 8, 1.0
torch.manual_seed(0)
FIRST = nn.Sequential(*(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(2)))
SAMPLES = torch.randn(2 * comm.size, WIDTH)


class Registrations(Callback):
    """The lengths of what all ranks have registered with the adapters in each step, from the probe of adapters.sh."""

    def __init__(self):
        self.steps = []
        self.on_step()
        self.steps.clear()

    def on_step(self, *_):
        comm.Barrier()
        if comm.rank == 0:
            trace = Path("/sys/kernel/tracing/trace")
            self.steps.append([*map(int, re.findall(r"size=(\d+)", trace.read_text()))])
            trace.write_text("")
        comm.Barrier()


def sgd(parameters):
    return torch.optim.SGD(parameters, LR, momentum=0.9)


def loss(model, batch):
    return model(batch[0]).square().mean()


def loop(model, optimizer, loader, after=lambda: None):
    for _ in range(STEPS):  # each epoch forks the loader's worker anew
        for x in loader:
            optimizer.zero_grad(set_to_none=False)
            loss(model, [x]).backward()
            optimizer.step()
        after()


def send_a_parameter(model):
    """The adapter registers its pages for writing, which the sharded optimiser must not take for a change."""
    weight = model.state_dict()["0.0.weight"]
    if comm.rank == 0:
        comm.Send(weight.numpy(), comm.size - 1)
    elif comm.rank == comm.size - 1:
        comm.Recv(torch.empty_like(weight).numpy(), 0)


def trained(way, counter):
    model, mine = copy.deepcopy(FIRST), SAMPLES[comm.rank :: comm.size]
    if way == "model":
        data = SAMPLES, torch.zeros(len(SAMPLES))
        task = Task("squares", lambda: copy.deepcopy(FIRST), train=data, test=None, loss=loss, optimizer=sgd)
        config = TrainConfig(recipe=Recipe(epochs=STEPS), batch_size=len(SAMPLES), mode=SyncConfig(shard="model"))
        result = fit(task, config, callbacks=[counter])
        assert result.status == 0, result.problem
        return [each.full_tensor() for each in result.model.parameters()]
    if way in ("ddp", "loader"):
        loader = [mine] if way == "ddp" else DataLoader(mine, len(mine), num_workers=1, multiprocessing_context="fork")
        loop(hpcdl.torch.DistributedDataParallel(model), sgd(model.parameters()), loader, counter.on_step)
    else:
        optimizer = hpcdl.torch.ShardedOptimizer(sgd(model.parameters()), model, overlap=way == "overlap")
        loop(model, optimizer, [mine], (lambda: send_a_parameter(model)) if way == "sends" else counter.on_step)
    return [*model.state_dict().values()]


expected = copy.deepcopy(FIRST)
loop(expected, sgd(expected.parameters()), [SAMPLES])
for way in sys.argv[1:]:
    counter = Registrations()
    torch.testing.assert_close(trained(way, counter), [*expected.parameters()])
    if comm.rank == 0:
        counts = [*map(len, counter.steps)]
        print(f"{way} equals the plain loop; registrations in each step: {counts}", flush=True)
        if way in ("ddp", "optimizer", "overlap"):  # with overlap, a pool of scratch may still grow in some step
            assert counts[0] and not (median_low if way == "overlap" else max)(counts[WARM:])
