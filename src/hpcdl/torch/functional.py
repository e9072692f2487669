"""Collectives that autograd can go through.

Each is linear, so its gradient is another collective, and can be differentiated again. It is the gradient of the sum of
all ranks' losses. Every rank must go backward through a call as often as the others, or they wait.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

import numpy as np
import torch
from torch import Tensor

import hpcdl
from hpcdl.collectives import Span, cut
from hpcdl.errors import UnsupportedArrayError

if TYPE_CHECKING:
    from mpi4py import MPI

OPS = ("sum", "mean")


def all_reduce(x: Tensor, comm: MPI.Comm | None = None, *, op: str = "sum", algorithm: str = "auto") -> Tensor:
    """Return the element-wise sum or mean of `x` over all ranks, as a new, differentiable tensor.

    `x` is a strided tensor of any shape and layout, with the same shape and dtype on all ranks. It must be
    floating-point or complex; a sum also accepts integers.

    The backward pass all-reduces the output gradients with the same `op`, which gives the gradient of the sum (or mean)
    of all ranks' losses, as in torch.distributed.nn.functional.all_reduce. It can be differentiated again. Because it
    is a collective, every rank must run backward through this call equally often, or the others hang.

    All ranks raise the same ValueError for another `op`, `UnsupportedArrayError` (a TypeError) for an unsupported `x`,
    and `MismatchError` if their calls differ.
    """
    _check(x, comm, op)

    def reduced(x: Tensor) -> Any:
        # A clone is dense also where x is expanded: sum() hands back a gradient that is one element in memory.
        return hpcdl.allreduce(x.resolve_conj().resolve_neg().clone(), comm, op=op, algorithm=algorithm)

    return _linear(x, reduced, reduced)


def all_gather(x: Tensor, comm: MPI.Comm | None = None) -> Tensor:
    """Return the x of all ranks, concatenated along the first dimension, whose length may differ from rank to rank.

    The gradient of x is the sum of all ranks' gradients of its rows. A scalar counts as one row.
    """
    _check(x, comm)
    rows = x if x.dim() else x.reshape(1)
    counts = hpcdl.allgather(np.array([len(rows)]), comm, out=np.empty(hpcdl.size(comm), int)).tolist()
    return _linear(rows, *_gather_and_sum(counts, comm))


def reduce_scatter(x: Tensor, comm: MPI.Comm | None = None, *, op: str = "sum") -> Tensor:
    """Return this rank's rows, `hpcdl.share(len(x))`, of the sum or mean of the x of all ranks."""
    _check(x, comm, op)
    if not x.dim():
        refuse(ValueError("reduce_scatter splits the first dimension, which a scalar lacks: pass x.reshape(1)"), comm)
    counts = [span.size for span in cut(Span(0, len(x)), hpcdl.size(comm))]
    gathered, summed = _gather_and_sum(counts, comm)
    divisor = len(counts) if op == "mean" else 1
    return _linear(x, partial(summed, op=op), lambda gradient: gathered(gradient / divisor))


def all_to_all(x: Tensor, comm: MPI.Comm | None = None, *, counts: Sequence[int] | None = None) -> Tensor:
    """Send `counts[r]` rows of `x` to rank r, by default equal parts. Return the received rows in rank order."""
    _check(x, comm)
    if counts is None:
        return _linear(x, partial(hpcdl.alltoall, comm=comm), partial(hpcdl.alltoall, comm=comm))
    sent = copy.deepcopy(counts)
    received = list[int]()

    def forward(x: Tensor) -> Any:
        result, received[:] = hpcdl.alltoallv(x, sent, comm)
        return result

    return _linear(x, forward, lambda gradient: hpcdl.alltoallv(gradient, received, comm)[0])


def gather(x: Tensor, comm: MPI.Comm | None = None, *, root: int = 0) -> Tensor:
    """Return the x of all ranks on the root, concatenated along the first dimension.

    The other ranks get a tensor with no rows. They must run backward through it to receive their gradients.
    """
    _check(x, comm)
    rows = x if x.dim() else x.reshape(1)
    shape = rows.shape

    def gathered(x: Tensor) -> Any:
        all_rows = hpcdl.gather(x, comm, root=root)
        return x.new_empty(0, *shape[1:]) if all_rows is None else all_rows

    return _linear(
        rows, gathered, lambda all_rows: hpcdl.scatter(all_rows, comm, root=root, out=all_rows.new_empty(shape))
    )


def scatter(x: Tensor, comm: MPI.Comm | None = None, *, root: int = 0) -> Tensor:
    """Split the root's x evenly along its first dimension, and return this rank's piece.

    The other ranks pass an x of the same shape, type and `requires_grad`. It is not read, and its gradient is zero.
    """
    _check(x, comm)
    shape = x.shape

    def gathered(piece: Tensor) -> Any:
        whole = hpcdl.gather(piece, comm, root=root)
        return piece.new_zeros(shape) if whole is None else whole

    return _linear(x, partial(hpcdl.scatter, comm=comm, root=root), gathered)


def reduce_rows(x: Tensor, counts: Sequence[int], comm: MPI.Comm | None, op: str = "sum") -> Tensor:
    """Reduce the x of all ranks, of which rank r gets the next `counts[r]` rows in a new tensor."""
    rank = hpcdl.rank(comm)
    local_rows = x.new_empty(counts[hpcdl.rank(comm)], *x.shape[1:])
    if len(set(counts)) == 1:
        hpcdl.reduce_scatter(x, comm, op=op, out=local_rows)
        return local_rows
    # The shares of a reduce-scatter are equal; padding to the longest piece could multiply the data by the ranks.
    all_rows: Tensor = hpcdl.allreduce(x, comm, op=op, out=x.new_empty(x.shape))
    return local_rows.copy_(all_rows.narrow(0, sum(counts[:rank]), counts[rank]))


def _gather_and_sum(
    counts: Sequence[int], comm: MPI.Comm | None
) -> tuple[Callable[..., Tensor], Callable[..., Tensor]]:
    return partial(hpcdl.allgatherv, comm=comm, counts=counts), partial(reduce_rows, counts=counts, comm=comm)


def _check(x: Tensor, comm: MPI.Comm | None, op: str = "sum") -> None:
    if op not in OPS:
        refuse(
            ValueError(f"op must be one of {', '.join(OPS)}, since others are not differentiable here, got {op!r}"),
            comm,
        )
    if not isinstance(x, Tensor):
        refuse(UnsupportedArrayError(f"x must be a torch tensor, got {type(x).__name__}"), comm)
    if x.layout != torch.strided:
        refuse(UnsupportedArrayError(f"x must be a dense tensor, got layout {x.layout}: use x.to_dense()"), comm)


def _linear(x: Tensor, function: Callable[[Tensor], Tensor], adjoint: Callable[[Tensor], Tensor]) -> Tensor:
    result: Tensor = _Linear.apply(x, function, adjoint)
    return result


class _Linear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, function: Callable[[Tensor], Tensor], adjoint: Any) -> Tensor:
        ctx.functions = adjoint, function
        return function(x.detach()).detach()  # autograd forbids changing a view in place that was made here

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        return _linear(gradients[0], *ctx.functions), None, None


def refuse(error: ValueError | TypeError, comm: MPI.Comm | None) -> NoReturn:
    """Raise the error on all ranks: those that have started a collective get it in place of a result."""
    # Importing these starts MPI, which a data loader's worker must not.
    from hpcdl.comm.agreement import agree
    from hpcdl.comm.channel import channel
    from hpcdl.runtime.plan import finish

    finish(agree(channel(comm), "", refusal=error))
    raise AssertionError("a refusal is always raised")
