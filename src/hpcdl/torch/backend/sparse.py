"""The all-reduce of sparse tensors: one exchange gives every rank the sorted rows of all, and it merges them."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import Any

import torch
from torch import Tensor

from hpcdl.diagnostics.record import Operation
from hpcdl.errors import UnsupportedArrayError
from hpcdl.runtime.counts import two_step
from hpcdl.runtime.counts.uneven import Allgatherv
from hpcdl.runtime.plan import Steps
from hpcdl.torch.backend import dispatch
from hpcdl.torch.backend.calls import op_of, scaled
from hpcdl.torch.backend.gather_scatter import name_of
from hpcdl.torch.backend.group_base import GroupBase

ALIGNMENT = 16
"""Of the parts of a message: torch cannot view unaligned bytes as another type."""
WIDENED = {torch.float16: torch.float32, torch.bool: torch.int32}
"""The types of which torch cannot add sparse tensors on a CPU, and those in which they are added."""


def all_reduce(group: GroupBase, tensor: Tensor, op: Any, operation: Operation) -> Steps:
    """Replace a sparse tensor by the coalesced sum or mean of all ranks' tensors."""
    name, factor = op_of(op)
    if name not in ("sum", "mean") or tensor.layout != torch.sparse_coo:
        raise UnsupportedArrayError(
            f"{name} of a tensor of layout {tensor.layout}: of sparse tensors only the sum and mean of "
            "torch.sparse_coo are supported; make the others dense"
        )
    with torch.inference_mode(tensor.is_inference()):  # a queued call runs in the mode of whoever drives it
        local_tensor = tensor.detach().coalesce()
        local_tensor = local_tensor if factor is None else scaled(local_tensor, factor).coalesce()
        packed = _packed(local_tensor)
    call = f"all_reduce of sparse {name_of(tensor)}, {tensor.sparse_dim()} dimensions sparse"
    messages = yield from _gathered(group, operation, call, packed)
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        terms = [*_unpacked(messages, local_tensor, group.channel.size, is_mean=name == "mean")]
        # Adding coalesced tensors merges them. By pairs, no row is copied more than log2(size) times.
        while len(terms) > 2:
            terms = [sum(terms[index + 1 : index + 2], terms[index]) for index in range(0, len(terms), 2)]
        if len(terms) == 2 and terms[0].dtype == tensor.dtype:
            torch.add(terms[0], terms[1], out=tensor)
        else:
            tensor.copy_(sum(terms[1:], terms[0]))
        if not tensor.is_coalesced():
            tensor.copy_(tensor.coalesce())


def _padded(nbytes: int) -> int:
    return -(-nbytes // ALIGNMENT) * ALIGNMENT


def _packed(tensor: Tensor) -> Tensor:
    """Return a coalesced tensor as bytes: the number of its rows, its indices and its values."""
    indices = tensor.indices()
    parts = []
    for part in (indices.new_full((1,), indices.shape[1]), indices, tensor.values().resolve_conj()):
        data = part.contiguous().as_strided((part.numel(),), (1,)).view(torch.uint8)
        parts += [data, data.new_zeros(_padded(len(data)) - len(data))]
    return torch.cat(parts)


def _unpacked(messages: Tensor, like: Tensor, count: int, *, is_mean: bool) -> Iterator[Tensor]:
    """Yield the tensors of `count` packed messages, each divided by `count` for a mean."""
    start = 0
    axes = like.sparse_dim()

    def take(dtype: torch.dtype, *shape: int) -> Tensor:
        nonlocal start
        nbytes = torch.Size(shape).numel() * dtype.itemsize
        part = messages[start : start + nbytes].view(dtype).view(shape)
        start += _padded(nbytes)
        return part

    for _ in range(count):
        rows = int(take(torch.int64, 1))
        indices = take(torch.int64, axes, rows)
        values = take(like.dtype, rows, *like.shape[axes:])
        values = values / count if is_mean else values
        values = values.to(WIDENED.get(values.dtype, values.dtype))
        yield torch.sparse_coo_tensor(
            indices, values, like.shape, device=like.device, check_invariants=False, is_coalesced=True
        )


def _gathered(group: GroupBase, operation: Operation, call: str, message: Tensor) -> Generator[Any, None, Tensor]:
    """Return all ranks' bytes, one after the other. The ranks compare `call`."""
    kernel_exchange = yield from dispatch.exchange(group, operation, call, "allgatherv", message)
    if dispatch.succeeded(kernel_exchange):
        return kernel_exchange.result()  # type: ignore[no-any-return]

    class SparseAllgatherv(Allgatherv):
        def exchange_description(self, *_: Any, **__: Any) -> str:
            return call

    arguments = two_step.Arguments("allgatherv", message, None, None, None, None, None, 0, "auto")
    if kernel_exchange is None:
        steps = two_step.steps(group.channel, operation, SparseAllgatherv, arguments)
    elif kernel_exchange.is_too_long:
        steps = two_step.transfer(
            operation, SparseAllgatherv(group.channel, "", arguments._replace(out_counts=kernel_exchange.counts))
        )
    else:
        steps = two_step.resume(
            operation, SparseAllgatherv(group.channel, "", arguments), dispatch.check_of(kernel_exchange)
        )
    return (yield from steps)  # type: ignore[no-any-return]
