"""Sparse gradients: they are reduced as dense ones, and become sparse again for an optimiser that needs that."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn, optim
from torch.optim import Optimizer

import hpcdl
from hpcdl.torch.ddp.status import Status, sparse_dims
from hpcdl.torch.optim.joint import JointOptimizer

if TYPE_CHECKING:
    from mpi4py import MPI


class SparseGradients:
    """Tracks which parameters have sparse gradients, and which of their rows the ranks have touched.

    A touched row counts even if its gradient is zero: SparseAdam moves it by its momentum.
    """

    def __init__(self) -> None:
        self.dimensions: dict[Tensor, int] = {}
        """The number of sparse dimensions, for each parameter that has had a sparse gradient on any rank."""
        self.on_first: Callable[[SparseGradients], object] = lambda _: None
        """Called when a parameter is first known to have sparse gradients."""
        self.local_indices: dict[Tensor, Tensor] = {}
        """The indices of this rank's gradients that have been made dense since the last reduction."""
        self._touched: dict[Tensor, Tensor] = {}

    def add_module(self, module: nn.Module) -> None:
        """Register the module's sparse embeddings."""
        for part in module.modules():
            if isinstance(part, nn.Embedding | nn.EmbeddingBag) and part.sparse and part.weight.is_leaf:
                self._add(part.weight, dims=1)

    def _add(self, parameter: Tensor, dims: int) -> None:
        """Register a parameter whose gradients have `dims` sparse dimensions."""
        if not self.dimensions:
            self.on_first(self)
        self.dimensions[parameter] = dims

    def make_dense(self, parameter: Tensor) -> Tensor:
        """Replace a sparse `.grad` by a dense one, and return that. Keep the indices for `convert`."""
        gradient = parameter.grad
        assert gradient is not None
        self.local_indices[parameter] = gradient._indices()
        dense = gradient.to_dense()
        if not parameter.is_contiguous():  # fused optimisers assume the parameter's strides
            dense = torch.empty_like(parameter).copy_(dense)
        parameter.grad = dense
        return dense

    def report(self, status: Status, index_of: Mapping[int, int]) -> None:
        """Add to `status.usage` how many sparse dimensions each gradient had before it was made dense."""
        for parameter, indices in self.local_indices.items():
            index = index_of.get(id(parameter))
            if index is not None and status.usage[index]:
                status.sparse = True
                status.usage[index] += len(indices)  # one row of indices for each sparse dimension

    def exchange_touched_rows(
        self, named_parameters: Sequence[tuple[str, Tensor]], usage: list[int], comm: MPI.Comm
    ) -> None:
        """For each gradient that was sparse on any rank, find the rows that any rank has touched (collective).

        Such gradients were all-reduced as dense tensors. These masks of rows allow making them sparse again.
        """
        local_indices = self.local_indices
        self.local_indices = {}
        self._touched = {}
        for index, dims in sparse_dims(usage).items():
            _, parameter = named_parameters[index]
            touched = torch.zeros(parameter.shape[:dims], dtype=torch.uint8, device=parameter.device)
            if len(local_indices.get(parameter, ())) == dims:
                touched[tuple(local_indices[parameter])] = 1
            self._add(parameter, dims)
            self._touched[parameter] = hpcdl.allreduce(touched, comm, op="max").bool()

    @torch.no_grad()
    def convert(self, optimizer: Optimizer, *, if_accepted: bool = False) -> None:
        """Make gradients sparse again where the optimiser needs that, or, with `if_accepted`, where it accepts that."""
        if not self.dimensions:
            return
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if parameter not in self.dimensions or (gradient := parameter.grad) is None or gradient.is_sparse:
                    continue
                if needs_sparse(optimizer, parameter) or (if_accepted and _accepts_sparse(optimizer, group)):
                    parameter.grad = self._sparse(parameter, gradient)

    def before_update(self, optimizer: Optimizer) -> None:
        """Before an optimiser's step, make the gradients sparse that it needs so."""
        self.convert(optimizer)

    def _sparse(self, parameter: Tensor, gradient: Tensor) -> Tensor:
        """Return a reduced, dense gradient as a sparse one that has its touched and its non-zero rows."""
        # Rows that are not zero were touched in an earlier reduction, or come from a compressor's residual.
        rows = gradient.ne(0).unsqueeze(-1).flatten(self.dimensions[parameter]).any(-1)
        if (touched := self._touched.get(parameter)) is not None:
            rows |= touched
        return torch.sparse_coo_tensor(
            rows.nonzero().t(),
            gradient[rows],
            gradient.shape,
            device=gradient.device,
            is_coalesced=True,
            check_invariants=False,
        )


def needs_sparse(optimizer: Optimizer, parameter: Tensor) -> bool:
    """Return whether the optimiser takes only sparse gradients: SparseAdam, or one whose state is sparse."""
    member = optimizer.member_of.get(parameter) if isinstance(optimizer, JointOptimizer) else optimizer
    if isinstance(member, optim.SparseAdam):
        return True
    state = optimizer.state.get(parameter, {}) if isinstance(optimizer.state, dict) else None  # else it is sharded
    return isinstance(state, dict) and any(isinstance(each, Tensor) and each.is_sparse for each in state.values())


def _accepts_sparse(optimizer: Optimizer, group: dict[str, Any]) -> bool:
    """Of torch's and hpcdl's optimisers only SGD and Adagrad take both layouts. Others are trusted to."""
    if isinstance(optimizer, optim.SGD | optim.Adagrad):
        return not (group.get("weight_decay") or group.get("fused"))
    packages = {kind.__module__.partition(".")[0] for kind in type(optimizer).__mro__ if kind is not Optimizer}
    return not packages & {"torch", "hpcdl"}
