"""Sparse gradients: how they are reduced, and which layout an optimiser gets.

A table is a parameter that has no place in a bucket, as its gradients are sparse: the ranks exchange their rows, or
sum it whole and keep the touched rows. A sparse gradient of any other parameter is made dense, and travels in its
bucket.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn, optim
from torch.optim import Optimizer
from torch.utils.weak import TensorWeakRef

import hpcdl
from hpcdl.arrays.torch import lent
from hpcdl.torch.ddp.buckets import Slot
from hpcdl.torch.ddp.status import DENSE, NEW_GRADIENT, GlobalStatus, Status, sparse_dims
from hpcdl.torch.optim.joint import JointOptimizer
from hpcdl.torch.sparse_rows import message_of, sum_into

if TYPE_CHECKING:
    from mpi4py import MPI

WASTED_BYTES = 1 << 18
"""Within a node, to sum this much of a table in vain is faster than to exchange its rows, even among many tables."""


class SparseGradients:
    """Knows which parameters have sparse gradients, and reduces those of the tables.

    A row that a rank has touched counts even if its gradient is zero: SparseAdam moves it by its momentum.
    """

    def __init__(self, *, by_rows: bool = True) -> None:
        self.by_rows = by_rows
        """If False, there are no tables."""
        self.tables: set[Tensor] = set()
        self.dimensions: dict[Tensor, int] = {}
        """The number of sparse dimensions, for each parameter that has had a sparse gradient on any rank."""
        self.on_first: Callable[[SparseGradients], object] = lambda _: None
        """Called when a parameter is first known to have sparse gradients."""
        self.local_indices: dict[Tensor, Tensor] = {}
        """The indices of this rank's gradients that have been made dense since the last reduction."""
        self._touched: dict[Tensor, Tensor] = {}
        self._converted: dict[Tensor, TensorWeakRef] = {}

    def add_module(self, module: nn.Module) -> None:
        """Register the module's sparse embeddings. One whose weight is tied usually gets dense gradients."""
        layers = [each for each in module.modules() if isinstance(each, nn.Embedding | nn.EmbeddingBag)]
        weights = [each.weight for each in layers if each.sparse and each.weight.is_leaf]
        if not weights:
            return
        owners = Counter[Tensor](each for _, each in module.named_parameters(remove_duplicate=False))
        for weight in weights:
            self.add(weight, dims=1)
            if self.by_rows and owners[weight] == 1:
                self.tables.add(weight)

    def add(self, parameter: Tensor, dims: int) -> None:
        """Register a parameter whose gradients have `dims` sparse dimensions, unless it is known."""
        if not self.dimensions:
            self.on_first(self)
        self.dimensions.setdefault(parameter, dims)

    # ---- tables --------------------------------------------------------------------------------------------------

    def report_table(self, status: Status, table: Tensor) -> None:
        """Add to the status what decides how this table travels."""
        if self._is_dense(table):
            status.dense_table = True
        elif table.grad is not None:
            status.table_rows = max(status.table_rows, table.grad._nnz())

    def _is_dense(self, table: Tensor) -> bool:
        """Return whether this rank has a gradient of the table that cannot travel as its rows."""
        gradient = table.grad
        return gradient is not None and not (gradient.is_sparse and gradient.sparse_dim() == self.dimensions[table])

    def reduce_tables(
        self, slots: Sequence[Slot], status: GlobalStatus, comm: MPI.Comm, op: str, *, may_sum_whole: bool
    ) -> list[Tensor]:
        """Reduce the gradients of these tables, the reducer's last parameters, and return them (a collective call).

        As in one process, the result is dense if any rank's gradient is, and None if no rank has one.
        """
        usage = status.usage[-len(slots) :]
        tables = [slot.parameter for slot, code in zip(slots, usage, strict=True) if code]
        are_dense = np.array([*map(self._is_dense, tables)], np.uint8)
        if status.dense_table:
            hpcdl.allreduce(are_dense, comm, op="max")
        by_device: dict[torch.device, list[Tensor]] = {}
        for table, is_dense in zip(tables, are_dense.tolist(), strict=True):
            if is_dense:
                table.grad = hpcdl.allreduce(_dense_gradient(table), comm, op=op)
                continue
            # The status only bounds the touched rows: it counts repeats, and may be another table's.
            if may_sum_whole and self.dimensions[table] == 1 and _is_faster_whole(table, status.table_rows):
                rows = _touched_rows(table, comm)
                if _is_faster_whole(table, len(rows)):
                    table.grad = _reduced_whole(table, rows, comm, op)
                    continue
            by_device.setdefault(table.device, []).append(table)
        for members in by_device.values():
            gradients = [*map(self._local_rows, members)]
            sum_into(gradients, hpcdl.allgatherv(message_of(gradients), comm), comm.size, is_mean=op == "mean")
            for table, gradient in zip(members, gradients, strict=True):
                table.grad = gradient
        return [each.grad for each in tables if each.grad is not None]

    def _local_rows(self, table: Tensor) -> Tensor:
        """Return this rank's gradient of a table, coalesced. Without one it has no rows."""
        if table.grad is not None:
            return table.grad.coalesce()
        dims = self.dimensions[table]
        return _from_rows(table.new_empty((dims, 0), dtype=torch.int64), table.new_empty(0, *table.shape[dims:]), table)

    # ---- sparse gradients in buckets -----------------------------------------------------------------------------

    def make_dense(self, parameter: Tensor) -> Tensor:
        """Replace a sparse `.grad` by a dense one, and return that. Keep the indices for `convert`."""
        gradient = parameter.grad
        assert gradient is not None
        self.local_indices[parameter] = gradient._indices()
        dense = parameter.grad = _dense_gradient(parameter)
        return dense

    def report(self, status: Status, index_of: Mapping[int, int]) -> None:
        """Add to `status.usage` how many sparse dimensions each gradient had before it was made dense."""
        for parameter, indices in self.local_indices.items():
            index = index_of.get(id(parameter))
            if index is not None and status.usage[index]:
                status.sparse = True
                status.usage[index] += len(indices)  # one row of indices for each sparse dimension

    def exchange_touched_rows(
        self, slots: Sequence[Slot], local_usage: list[int], status: GlobalStatus, comm: MPI.Comm
    ) -> list[Tensor]:
        """For each gradient that was sparse on any rank, find the rows that any rank has touched (collective).

        These masks of rows allow making it sparse again. Return the parameters of which no rank had a dense gradient.
        """
        local_indices = self.local_indices
        self.local_indices = {}
        self._touched = {}
        self._converted = {}
        always_sparse = []
        for index, dims in sparse_dims(status.usage).items() if status.sparse else ():
            parameter = slots[index].parameter
            message = torch.zeros(parameter.shape[:dims].numel() + 1, dtype=torch.uint8, device=parameter.device)
            touched = message[:-1].view(parameter.shape[:dims])
            if len(local_indices.get(parameter, ())) == dims:
                touched[tuple(local_indices[parameter])] = 1
            message[-1] = local_usage[index] % NEW_GRADIENT == DENSE
            hpcdl.allreduce(message, comm, op="max")
            self.add(parameter, dims)
            self.dimensions[parameter] = dims  # the same on all ranks
            self._touched[parameter] = touched.bool()
            if self.by_rows and not message[-1]:
                always_sparse.append(parameter)
        return always_sparse

    def add_tables(self, parameters: Sequence[Tensor]) -> None:
        """Take these parameters for tables from now on, and make their reduced gradients sparse again."""
        self.tables.update(parameters)
        for parameter in parameters:
            assert parameter.grad is not None
            parameter.grad = self._sparse(parameter, parameter.grad)

    # ---- for the optimiser ---------------------------------------------------------------------------------------

    @torch.no_grad()
    def convert(self, optimizer: Optimizer, *, if_accepted: bool = False) -> None:
        """Give gradients the layout that the optimiser needs. If it takes both, `if_accepted` makes them sparse."""
        if not self.dimensions:
            return
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if parameter not in self.dimensions or (gradient := parameter.grad) is None:
                    continue
                prefers_sparse = (gradient.is_sparse or if_accepted) and _accepts_sparse(optimizer, group, parameter)
                if (prefers_sparse or needs_sparse(optimizer, parameter)) != gradient.is_sparse:
                    converted = _dense_gradient(parameter) if gradient.is_sparse else self._sparse(parameter, gradient)
                    parameter.grad = converted
                    self._converted[parameter] = TensorWeakRef(converted)

    def is_converted(self, parameter: Tensor) -> bool:
        """Return whether `convert` has made this parameter's `.grad` since the last reduction."""
        return parameter in self._converted and self._converted[parameter]() is parameter.grad

    def before_update(self, optimizer: Optimizer) -> None:
        """Before an optimiser's step, give the gradients the layout that it needs."""
        self.convert(optimizer)

    def _sparse(self, parameter: Tensor, gradient: Tensor) -> Tensor:
        """Return a reduced, dense gradient as a sparse one that has its touched and its non-zero rows."""
        # Rows that are not zero were touched in an earlier reduction, or come from a compressor's residual.
        rows = gradient.ne(0).unsqueeze(-1).flatten(self.dimensions[parameter]).any(-1)
        if (touched := self._touched.get(parameter)) is not None:
            rows |= touched
        return _from_rows(rows.nonzero().t(), gradient[rows], gradient)


def _is_faster_whole(table: Tensor, gradient_rows: int) -> bool:
    """Return whether a node sums all of a table sooner than it sorts and merges gradients with this many rows.

    To sort a row takes about as long as to sum two.
    """
    rows = table.shape[0]
    wasted_rows = rows - 2 * gradient_rows
    return table.is_cpu and wasted_rows * table.nbytes < WASTED_BYTES * rows


def _touched_rows(table: Tensor, comm: MPI.Comm) -> npt.NDArray[np.intp]:
    """Return the sorted rows of a host table that any rank's gradient has (a collective call)."""
    is_touched = np.zeros(table.shape[0], bool)
    if table.grad is not None:
        is_touched[lent(table.grad._indices().contiguous())] = True
    hpcdl.allreduce(is_touched, comm, op="lor")
    return is_touched.nonzero()[0]


def _reduced_whole(table: Tensor, rows: npt.NDArray[np.intp], comm: MPI.Comm, op: str) -> Tensor:
    """Return these rows of a table's reduced gradient as a sparse tensor, by an all-reduce of all its rows."""
    whole = hpcdl.allreduce(_dense_gradient(table), comm, op=op)
    indices = torch.tensor(rows[None], device=table.device)
    return _from_rows(indices, whole.index_select(0, indices[0]), table)


def _from_rows(indices: Tensor, values: Tensor, like: Tensor) -> Tensor:
    """Return a sparse tensor with the shape of `like`. The indices must be sorted and distinct."""
    return torch.sparse_coo_tensor(
        indices, values, like.shape, device=like.device, is_coalesced=True, check_invariants=False
    )


def _dense_gradient(parameter: Tensor) -> Tensor:
    """Return a dense `.grad` itself. Else make one with the parameter's strides, which fused optimisers assume."""
    gradient = parameter.grad
    if gradient is None:
        return torch.zeros_like(parameter)
    if gradient.is_sparse and not parameter.is_contiguous():
        return torch.empty_like(parameter).copy_(gradient.to_dense())
    return gradient.to_dense()


def needs_sparse(optimizer: Optimizer, parameter: Tensor) -> bool:
    """Return whether the optimiser takes only sparse gradients: SparseAdam, or one whose state is sparse."""
    member = optimizer.member_of.get(parameter) if isinstance(optimizer, JointOptimizer) else optimizer
    if isinstance(member, optim.SparseAdam):
        return True
    state = optimizer.state.get(parameter, {}) if isinstance(optimizer.state, dict) else None  # else it is sharded
    return isinstance(state, dict) and any(isinstance(each, Tensor) and each.is_sparse for each in state.values())


def _accepts_sparse(optimizer: Optimizer, group: dict[str, Any], parameter: Tensor) -> bool:
    """Of torch's and hpcdl's optimisers only SGD and Adagrad take both layouts. Others are trusted to."""
    member = optimizer.member_of.get(parameter) if isinstance(optimizer, JointOptimizer) else optimizer
    if isinstance(member, optim.SGD | optim.Adagrad):
        momentum = member.state.get(parameter, {}).get("momentum_buffer")
        has_dense_momentum = momentum is not None and not momentum.is_sparse
        return not (group.get("weight_decay") or group.get("fused") or has_dense_momentum)
    packages = {kind.__module__.partition(".")[0] for kind in type(member).__mro__ if kind is not Optimizer}
    return not packages & {"torch", "hpcdl"}
