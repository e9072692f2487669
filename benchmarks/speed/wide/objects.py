"""Objects, models' states and checkpoints, beside mpi4py and torch.save. Files go to the working directory."""

from __future__ import annotations

import os
from itertools import count

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

import hpcdl.torch as ht
from benchmarks.speed.wide.arrays import mpi_sum
from benchmarks.speed.wide.cases import (
    BATCH,
    MODELS,
    Case,
    Contest,
    MakeModel,
    comm,
    from_each_root,
    rank,
    scores,
    size,
)


def _broadcast_object(floats: int) -> Contest:
    x = scores(floats)
    ours = from_each_root(lambda root: ht.broadcast_object(x, root=root))
    return Contest(ours, from_each_root(lambda root: comm.bcast(x, root)))


def _allgather_object(floats: int) -> Contest:
    x = scores(floats)
    return Contest(lambda: ht.allgather_object(x), lambda: comm.allgather(x))


def _average_metrics(names: int) -> Contest:
    metrics = {f"metric {each}": each / 3 for each in range(names)}

    def theirs() -> dict[str, float]:
        sums = np.array([*metrics.values()])
        mpi_sum(sums)
        return dict(zip(metrics, (sums / size).tolist(), strict=False))

    return Contest(lambda: ht.average_metrics(metrics), theirs)


def _broadcast_parameters(make: MakeModel) -> Contest:
    model = make()
    return Contest(
        lambda: ht.broadcast_parameters(model),
        lambda: [comm.Bcast(each.detach().numpy()) for each in model.parameters()],
    )


def _after_a_step(make: MakeModel) -> tuple[nn.Module, torch.optim.Optimizer]:
    """Return a model and its optimiser, which are equal on all ranks."""
    model = make()
    optimizer = torch.optim.AdamW(model.parameters())
    model(BATCH).sum().backward()
    optimizer.step()
    ht.broadcast_parameters(model)
    ht.broadcast_optimizer_state(optimizer)
    return model, optimizer


def _broadcast_optimizer_state(make: MakeModel) -> Contest:
    _, optimizer = _after_a_step(make)

    def theirs() -> None:
        state = comm.bcast(None if rank else optimizer.state_dict())
        if rank:
            optimizer.load_state_dict(state)

    return Contest(lambda: ht.broadcast_optimizer_state(optimizer), theirs)


def _grouped_allreduce(make: MakeModel) -> Contest:
    a, b = ([each.detach() for each in make().parameters()] for _ in range(2))
    return Contest(lambda: ht.grouped_allreduce(a), lambda: dist.all_reduce_coalesced(b), (a[0], b[0]))


def _torch_save(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    if rank == 0:
        with open("new.pt", "wb") as file:
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, file)
            file.flush()
            os.fsync(file.fileno())
        os.replace("new.pt", "plain.pt")
    comm.Barrier()


def _save(make: MakeModel) -> Contest:
    model, optimizer = _after_a_step(make)
    steps = count()
    return Contest(
        lambda: ht.save_checkpoint(f"save_{make.__name__}", model=model, optimizer=optimizer, step=next(steps)),
        lambda: _torch_save(model, optimizer),
    )


def _load(make: MakeModel) -> Contest:
    model, optimizer = _after_a_step(make)
    folder = f"load_{make.__name__}"
    ht.save_checkpoint(folder, model=model, optimizer=optimizer)
    _torch_save(model, optimizer)

    def theirs() -> None:
        state = torch.load("plain.pt")
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    return Contest(lambda: ht.load_checkpoint(folder, model=model, optimizer=optimizer), theirs)


CASES = [
    Case("broadcast_object", "mpi4py", _broadcast_object, (5, 50_000)),
    Case("allgather_object", "mpi4py", _allgather_object, (5, 50_000)),
    Case("average_metrics", "mpi4py", _average_metrics, (2, 200)),
    Case("broadcast_parameters", "mpi4py, each", _broadcast_parameters, MODELS),
    Case("broadcast_optimizer_state", "mpi4py, pickle", _broadcast_optimizer_state, MODELS),
    Case("grouped_allreduce", "gloo, coalesced", _grouped_allreduce, MODELS),
    Case("save_checkpoint", "torch.save, fsync", _save, MODELS),
    Case("load_checkpoint", "torch.load", _load, MODELS),
]
