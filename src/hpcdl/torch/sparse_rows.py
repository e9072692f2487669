"""The sum of sparse tensors over the ranks: each rank's sorted rows go to all in one message, and all merge them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import prod

import torch
from torch import Tensor

ALIGNMENT = 16
"""Of the parts of a message: torch cannot view unaligned bytes as another type."""
WIDENED = {torch.float16: torch.float32, torch.bool: torch.int32}
"""The types of which torch cannot add sparse tensors on a CPU, and those in which they are added."""


def message_of(tensors: Sequence[Tensor]) -> Tensor:
    """Return coalesced tensors as bytes: for each the number of its rows, its indices and its values."""
    parts = []
    for tensor in tensors:
        indices = tensor.indices()
        for part in (indices.new_full((1,), indices.shape[1]), indices, tensor.values().resolve_conj()):
            data = part.contiguous().as_strided((part.numel(),), (1,)).view(torch.uint8)
            parts.append(data)
            if padding := -data.numel() % ALIGNMENT:
                parts.append(data.new_zeros(padding))
    return torch.cat(parts)


def sum_into(targets: Sequence[Tensor], messages: Tensor, ranks: int, *, is_mean: bool) -> None:
    """Replace sparse tensors by the coalesced sums or means over all ranks' messages of such tensors."""
    terms = [*_unpacked(messages, [*targets] * ranks, divisor=ranks if is_mean else None)]
    for index, target in enumerate(targets):
        _merge(terms[index :: len(targets)], target)


def _unpacked(messages: Tensor, likes: Sequence[Tensor], divisor: int | None) -> Iterator[Tensor]:
    """Yield the tensors in the messages, which have the types and shapes of `likes`."""
    start = 0

    def take(dtype: torch.dtype, *shape: int) -> Tensor:
        nonlocal start
        nbytes = prod(shape) * dtype.itemsize
        part = messages[start : start + nbytes].view(dtype).view(shape)
        start += nbytes + -nbytes % ALIGNMENT
        return part

    for like in likes:
        axes = like.sparse_dim()
        rows = int(take(torch.int64, 1))
        indices = take(torch.int64, axes, rows)
        values = take(like.dtype, rows, *like.shape[axes:])
        values = values / divisor if divisor else values
        values = values.to(WIDENED.get(values.dtype, values.dtype))
        yield torch.sparse_coo_tensor(
            indices, values, like.shape, device=like.device, check_invariants=False, is_coalesced=True
        )


def _merge(terms: list[Tensor], target: Tensor) -> None:
    """Add coalesced tensors by pairs, so that no row is copied more than log2(len(terms)) times."""
    while len(terms) > 2:
        terms = [sum(terms[index + 1 : index + 2], terms[index]) for index in range(0, len(terms), 2)]
    if len(terms) == 2 and terms[0].dtype == target.dtype:
        torch.add(terms[0], terms[1], out=target)
    else:
        target.copy_(sum(terms[1:], terms[0]))
    if not target.is_coalesced():
        target.copy_(target.coalesce())
