"""The gradients of a model under `fully_shard`, as the update sees them: each rank has its rows."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

import numpy as np
import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.experimental import implicit_replication

import hpcdl
from hpcdl.torch.gradients import Gradients, Reduced, squared_norms
from hpcdl.torch.optim.scaler import GradScaler
from hpcdl.torch.sharded.wrapped import restricted
from hpcdl.train.layouts.sharded_model.module import ShardedModel
from hpcdl.train.layouts.sharded_model.shards import local


class ShardScaler(GradScaler):
    """Unscales this rank's rows. The ranks agree on an overflow as they always do."""

    def unscale_(self, optimizer: torch.optim.Optimizer) -> None:
        """Unscale the local rows, as ordinary tensors (a collective call)."""
        with restricted(optimizer, [[*map(_with_local_gradient, group["params"])] for group in optimizer.param_groups]):
            super().unscale_(optimizer)


def _with_local_gradient(parameter: Tensor) -> Tensor:
    """Return this rank's rows of a parameter, with its rows of the gradient as `.grad`."""
    rows = local(parameter)
    rows.grad = None if parameter.grad is None else local(parameter.grad)
    return rows


class RowGradients(Gradients):
    """This rank's rows of the sharded gradients, and all of the replicated ones."""

    def __init__(self, sharded: ShardedModel) -> None:
        super().__init__(sharded.model)
        self._sharded = sharded

    def named_gradients(self) -> Iterator[tuple[str, Tensor]]:
        """Yield this rank's rows."""
        return ((name, local(gradient)) for name, gradient in super().named_gradients())

    def reduced(self) -> AbstractContextManager[Reduced]:
        """Return the rows, with the norm over all ranks."""
        return nullcontext(Reduced([gradient for _, gradient in self.named_gradients()], self._norm))

    def _norm(self) -> Tensor | float:
        """Return the norm of the whole gradient, in which replicated parameters count once (a collective call)."""
        comm = self._sharded.comm
        owned_gradients = [
            local(gradient)
            for _, gradient in super().named_gradients()
            if isinstance(gradient, DTensor) or comm.rank == 0
        ]
        squares = np.zeros(comm.size)
        squares[comm.rank] = float(squared_norms(owned_gradients).sum())
        return math.sqrt(hpcdl.allreduce(squares, comm).sum())

    @contextmanager
    def updating(self) -> Iterator[None]:
        """Finish reducing the gradients, and enter the context of the optimiser's step (a collective call)."""
        self._sharded.finish_gradients()
        with implicit_replication():  # a group may hold sharded and replicated parameters
            yield
