"""Where tensors lie in a flat buffer, and which rank owns which part of it."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple

from torch import Tensor

ALIGNMENT = 64
"""Fused kernels round a vector's tail differently. A tensor that is split at multiples of this rounds as an unsplit
one."""
MAX_PADDING = 0.02
"""Shards of whole tensors are padded to one length, which a reduce-scatter needs, if that adds no more than this."""


class Layout(NamedTuple):
    """Tensor i begins at `starts[i]`; shard k reaches from `bounds[k]` to `bounds[k + 1]`."""

    starts: tuple[int, ...]
    bounds: tuple[int, ...]


def equal_shards(sizes: Sequence[int], shards: int) -> Layout:
    """Return a layout whose shards have equal length, and so may split tensors."""
    *starts, total = accumulate(map(_aligned, sizes), initial=0)
    length = _aligned(-(-total // shards))
    return Layout(tuple(starts), tuple(length * shard for shard in range(shards + 1)))


def whole_tensor_shards(sizes: Sequence[int], shards: int, earlier: Sequence[Layout] = ()) -> Layout:
    """Return a layout that splits no tensor: each, the largest first, goes to the shortest shard.

    A shard's length includes that of the same rank's shards in the `earlier` layouts.
    """
    loads = [sum(layout.bounds[shard + 1] - layout.bounds[shard] for layout in earlier) for shard in range(shards)]
    lengths = [0] * shards
    positions = {}
    for index in sorted(range(len(sizes)), key=lambda index: -sizes[index]):
        shard = min(range(shards), key=lambda shard: loads[shard] + lengths[shard])
        positions[index] = shard, lengths[shard]
        lengths[shard] += _aligned(sizes[index])
    if max(lengths) * shards <= (1 + MAX_PADDING) * sum(lengths):
        lengths = [max(lengths)] * shards
    bounds = tuple(accumulate(lengths, initial=0))
    return Layout(tuple(bounds[shard] + offset for _, (shard, offset) in sorted(positions.items())), bounds)


def overlap(first: slice, second: slice) -> slice:
    """Return the intersection of two slices, which may be empty."""
    start = max(first.start, second.start)
    return slice(start, max(start, min(first.stop, second.stop)))


def shifted(span: slice, origin: int) -> slice:
    """Return the slice relative to `origin`."""
    return slice(span.start - origin, span.stop - origin)


def dense_strides(tensor: Tensor) -> tuple[int, ...]:
    """Return the tensor's strides if it has no gaps (as with channels_last), else those of C order."""
    if tensor.permute(_outermost_first(tensor.stride())).is_contiguous():
        return tensor.stride()
    return tuple(tensor.shape[dimension + 1 :].numel() for dimension in range(tensor.ndim))


def flattened(tensor: Tensor, strides: Sequence[int]) -> Tensor:
    """Return the elements as a vector, in the memory order of these strides: a view if the tensor has them."""
    if tensor.stride() == strides and tensor.is_contiguous():
        return tensor.view(-1)
    return tensor.permute(_outermost_first(strides)).contiguous().view(-1)


def _outermost_first(strides: Sequence[int]) -> list[int]:
    return sorted(range(len(strides)), key=lambda dimension: -strides[dimension])


def _aligned(size: int) -> int:
    """Round up to a multiple of `ALIGNMENT`."""
    return -(-size // ALIGNMENT) * ALIGNMENT
