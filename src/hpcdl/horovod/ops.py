"""Horovod's collectives. Each is written once, for a list of tensors and with its gradient; `forms` makes the rest."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

import hpcdl
from hpcdl.arrays.device import HOST
from hpcdl.arrays.handoff import Handoff
from hpcdl.horovod.sets import WORLD, Handle
from hpcdl.torch.functional import reduce_rows
from hpcdl.torch.grouped import grouped_allreduce
from hpcdl.torch.objects import as_bytes, copy_from_root

Tensors = Sequence[Tensor]
Started = tuple[Handle, Callable[[Tensors], Any]]
"""A collective, and what makes its inputs' gradients of its results'. They are scaled as Horovod scales them."""
NO_ADASUM = "hpcdl has no Adasum: use op=hvd.Average, and scale the learning rate by the number of ranks"


def _kinds(tensors: Tensors, *, rows: bool = False) -> list[Any]:
    if rows and not all(each.dim() for each in tensors):
        raise ValueError("this collective works along the first dimension, which a scalar lacks: pass x.reshape(1)")
    return [([*each.shape[rows:]], each.dtype, each.device.type) for each in tensors]


def _copy(x: Tensor) -> Tensor:
    """A copy that the set's thread may write to: inference mode holds for the caller's thread alone."""
    with torch.inference_mode(False):
        return x.detach().clone()


def _scaled(x: Tensor, factor: float) -> Tensor:
    return x if factor == 1 else x.copy_((x if x.is_floating_point() or x.is_complex() else x.double()) * factor)


def reduced(tensors: Tensors, op: str, comm: Any) -> Tensors:
    """All-reduce the tensors in place, and return them. The mean of integers is truncated."""
    whole = [not (each.is_floating_point() or each.is_complex()) for each in tensors]
    by = "sum" if op == "mean" and any(whole) else op
    hpcdl.allreduce(tensors[0], comm, op=by) if len(tensors) == 1 else grouped_allreduce(tensors, comm, op=by)
    for each, truncates in zip(tensors, whole, strict=True) if by != op else ():
        each.div_(comm.size, rounding_mode="trunc" if truncates else None)
    return tensors


def _scattered(tensors: Tensors, op: str, comm: Any) -> Tensors:
    """This rank's rows of each reduced tensor; the mean of integers is truncated."""
    results = []
    for each in tensors:
        truncates = op == "mean" and not (each.is_floating_point() or each.is_complex())
        counts = [len(rows) for rows in each.tensor_split(comm.size)]
        mine = reduce_rows(each, counts, comm, "sum" if truncates else op)
        results.append(mine.div_(comm.size, rounding_mode="trunc") if truncates else mine)
    return results


def with_gradients(optimizer: Any) -> list[Tensor | None]:
    """Return the optimiser's parameters on GPUs and their gradients, whose streams a step must wait for."""
    parameters = [each for group in optimizer.param_groups for each in group["params"] if not each.is_cpu]
    return [each for parameter in parameters for each in (parameter, parameter.grad)]


def with_zeros(signature: Any) -> None:
    """Contribute zeros to the other ranks' all-reduce or reduce-scatter, after this rank has joined."""
    op, kinds, _, collective = signature
    places = [torch.device(HOST.name if device_type == HOST.type else WORLD.device.name) for _, _, device_type in kinds]

    def run() -> None:
        zeros = [
            torch.zeros(shape, dtype=dtype, device=place)
            for (shape, dtype, _), place in zip(kinds, places, strict=True)
        ]
        _REDUCTIONS[collective](zeros, op, WORLD.comm)

    Handoff(places).run(run)


_REDUCTIONS = {"allreduce": reduced, "reducescatter": _scattered}


def _reduction(
    collective: str,
    tensors: Tensors,
    name: str | None,
    op: str,
    process_set: Any,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Handle:
    if op == "adasum":
        raise NotImplementedError(NO_ADASUM)
    work = [_scaled(_copy(each), prescale_factor) for each in tensors]

    def run(_: Any) -> Tensors:
        return [_scaled(each, postscale_factor) for each in _REDUCTIONS[collective](work, op, process_set.comm)]

    handle: Handle = process_set.submit(op, name, run, (op, _kinds(work), postscale_factor, collective), tensors=work)
    return handle


def allreduce(
    tensors: Tensors,
    average: bool | None = None,
    name: str | None = None,
    op: str | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: Any = WORLD,
) -> Started:
    """Start an all-reduce of the tensors: the mean over the ranks, unless `op` names another operation."""
    if op and average is not None:
        raise ValueError(f"op={op!r} and average={average} were both given: leave out average")
    op = op or ("mean" if average is None or average else "sum")
    factors = (prescale_factor, postscale_factor)
    handle = _reduction("allreduce", tensors, name, op, process_set, *factors)
    return handle, lambda gradients: allreduce(gradients, None, None, op, *factors, process_set)[0]()


def reducescatter(
    tensors: Tensors,
    name: str | None = None,
    op: str = "mean",
    process_set: Any = WORLD,
    *factors: float,
    **kwargs: Any,
) -> Started:
    """Start a reduce-scatter of the tensors' rows. If they do not divide evenly, the first ranks get one more."""
    _kinds(tensors, rows=True)
    kwargs |= zip(("prescale_factor", "postscale_factor"), factors, strict=False)
    handle = _reduction("reducescatter", tensors, name, op or "mean", process_set, **kwargs)
    size = process_set.size()
    factor = kwargs.get("prescale_factor", 1) * kwargs.get("postscale_factor", 1) * (size if op == "sum" else 1)
    return handle, lambda gradients: allgather([factor * each for each in gradients], None, process_set)[0]()


def _exchanged(x: Tensor, sent: Sequence[int] | None, received: Sequence[int], comm: Any) -> Tensor:
    """Send `sent[r]` rows of x to rank r, or all rows to all ranks if it is None, and return the rows received."""
    out = x.new_empty(sum(received), *x.shape[1:])
    row = x.shape[1:].numel() * x.element_size()
    if sent is None:
        hpcdl.allgatherv(as_bytes(x), comm, counts=[row * each for each in received], out=as_bytes(out))
    else:
        hpcdl.alltoallv(as_bytes(x), [row * each for each in sent], comm, out=as_bytes(out))
    return out


def allgather(tensors: Tensors, name: str | None = None, process_set: Any = WORLD) -> Started:
    """Start concatenating all ranks' tensors along the first dimension, whose length may differ between ranks."""
    tensors = [each.detach().reshape(each.shape or 1) for each in tensors]
    rows = list[Any]()

    def run(lengths: list[Any]) -> Tensors:
        rows.extend(zip(*lengths, strict=True))
        return [_exchanged(each, None, rows[n], process_set.comm) for n, each in enumerate(tensors)]

    def back(gradients: Tensors) -> Tensors:
        means = allreduce(gradients, process_set=process_set)[0]()
        return [each.split(rows[n])[process_set.rank()] for n, each in enumerate(means)]

    return process_set.submit("allgather", name, run, _kinds(tensors, rows=True), [*map(len, tensors)], tensors), back


def broadcast(tensors: Tensors, root_rank: int, name: str | None = None, process_set: Any = WORLD) -> Started:
    """Start a broadcast from `root_rank`, which is a global rank, not an index in the process set."""
    work = [*map(_copy, tensors)]
    is_root = WORLD.rank() == root_rank

    def run(_: Any) -> Tensors:
        if root_rank not in process_set.ranks:
            raise ValueError(f"root_rank must be one of {process_set.ranks}, got {root_rank}")
        copy_from_root(work, process_set.comm, process_set.ranks.index(root_rank))
        return work

    handle = process_set.submit("broadcast", name, run, (f"from {root_rank}", _kinds(work)), tensors=work)
    return handle, lambda gradients: [is_root * each for each in allreduce(gradients, process_set=process_set)[0]()]


def alltoall(tensors: Tensors, splits: Any = None, name: str | None = None, process_set: Any = WORLD) -> Started:
    """Start sending rows to each rank, evenly or by `splits`. With `splits` it also returns the received counts."""
    (x,), kinds, size, received_counts = tensors, _kinds(tensors, rows=True), process_set.size(), list[int]()
    sent = [len(x) // size] * size if splits is None else torch.as_tensor(splits, device=HOST.name).tolist()
    fits_tensor = len(sent) == size and sum(sent) == len(x)
    if not (fits_tensor and all(type(each) is int and each >= 0 for each in sent)):
        raise ValueError(f"splits must be {size} integers that add up to the tensor's {len(x)} rows, got {sent}")

    def run(every: list[Any]) -> Tensors:
        received_counts.extend(each[process_set.rank()] for each in every)
        rows = _exchanged(x, sent, received_counts, process_set.comm)
        kind = torch.int32 if max(received_counts) <= torch.iinfo(torch.int32).max else torch.int64
        return [rows] if splits is None else [rows, torch.tensor(received_counts, dtype=kind, device=HOST.name)]

    handle = process_set.submit("alltoall", name, run, kinds, sent, x)
    return handle, lambda gradients: alltoall(gradients[:1], received_counts, None, process_set)[0]()[:1]


class _DifferentiableWait(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, started: Started, *_: Tensor) -> Any:
        handle, ctx.back = started
        return tuple(handle())

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Any:
        return None, *ctx.back(gradients)


def forms(start: Callable[..., Started], *, grouped: bool = False) -> list[Callable[..., Any]]:
    """Return four variants of a collective: blocking, asynchronous, blocking in place, and asynchronous in place."""

    def call(waits: bool, in_place: bool, tensor: Any = None, *args: Any, **kwargs: Any) -> Any:
        inputs = [*kwargs.pop("tensors", tensor)] if grouped else [tensor]
        compression = next((each for each in args if hasattr(each, "decompress")), kwargs.pop("compression", None))
        sent, contexts = zip(*map(compression.compress, inputs), strict=True) if compression else (inputs, ())
        handle, back = start(sent, *(each for each in args if not hasattr(each, "decompress")), **kwargs)

        def finish(results: Any) -> Any:
            results = [*map(compression.decompress, results, contexts)] if compression else results
            for each, result in zip(inputs, results, strict=True) if in_place else ():
                with torch.inference_mode(each.is_inference()):
                    each.detach().copy_(result)
            results = inputs if in_place else [*results]
            return results if grouped else results[0] if len(results) == 1 else tuple(results)

        if waits:
            return finish(handle() if in_place else _DifferentiableWait.apply((handle, back), *sent))
        previous_then = handle.then
        handle.then = lambda results: finish(previous_then(results))
        return handle

    return [partial(call, waits, in_place) for in_place in (False, True) for waits in (True, False)]
