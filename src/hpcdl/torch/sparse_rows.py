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


def sums_of(messages: Tensor, tensors: Sequence[Tensor], ranks: int, *, is_mean: bool) -> list[Tensor]:
    """Return the coalesced sums or means over all ranks' messages, of which this rank's was made of `tensors`."""
    terms = [*_unpacked(messages, [*tensors] * ranks, divisor=ranks if is_mean else None)]
    return [_merged(terms[index :: len(tensors)]).to(each.dtype) for index, each in enumerate(tensors)]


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


def _merged(terms: list[Tensor]) -> Tensor:
    """Add coalesced tensors by pairs, so that no row is copied more than log2(len(terms)) times."""
    while len(terms) > 1:
        terms = [sum(terms[index + 1 : index + 2], terms[index]) for index in range(0, len(terms), 2)]
    return terms[0].coalesce()
