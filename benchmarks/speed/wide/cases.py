"""What a case of the study is, and the inputs that several groups share."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from mpi4py import MPI
from torch import nn

comm = MPI.COMM_WORLD
rank, size = comm.rank, comm.size
partner = rank ^ 1

Call = Callable[[], object]
MakeModel = Callable[[], nn.Module]


class Contest(NamedTuple):
    """hpcdl's call and the peer's."""

    ours: Call
    theirs: Call
    results: tuple[Any, Any] | None = None
    """The arrays that they write, which must be equal after one call of each."""


class Case(NamedTuple):
    """One interface beside its peer. `make` takes one of the two `inputs`, the small or the large one."""

    name: str
    peer: str
    make: Callable[[Any], Contest]
    inputs: tuple[Any, Any] = (330, 750_000)


def tiny_tensors() -> nn.Module:
    """Return a model of 300 tiny tensors."""
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(12, 12) for _ in range(150)))


def long_tensors() -> nn.Module:
    """Return a model of 18 MB in 8 tensors."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(12, 1500), nn.Linear(1500, 1500), nn.Linear(1500, 1500), nn.Linear(1500, 12))


MODELS = tiny_tensors, long_tensors
BATCH = torch.randn(4, 12, generator=torch.Generator().manual_seed(rank))


def step_of(model: nn.Module, optimizer: Any = None, x: torch.Tensor = BATCH, *, set_to_none: bool = True) -> Call:
    """Return a training step; without an optimiser it ends after backward."""

    def step() -> None:
        (optimizer or model).zero_grad(set_to_none=set_to_none)
        model(x).square().mean().backward()
        if optimizer:
            optimizer.step()

    return step


def from_each_root(call: Callable[[int], object]) -> Call:
    """Return a call that gives each rank a turn as the root: with one root, MPI's calls would overlap each other."""
    return lambda: [call(root) for root in range(size)]


def scores(count: int) -> dict[str, Any]:
    """Return an object with this many floats."""
    return {"epoch": 3, "scores": [each / 7 for each in range(count)]}
