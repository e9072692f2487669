"""The mean of a node's gradients, one tile at a time, in a single pass of the kernel."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

import torch
from torch import Tensor

from hpcdl import kernel
from hpcdl.kernel.instructions import Move
from hpcdl.torch.sharded.layout import flattened, shifted

if TYPE_CHECKING:
    from hpcdl.torch.sharded.memory import NodeMemory

DTYPES = (torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64, torch.complex128)
"""Those that the kernel can average."""
SCRATCH, SHARED, KEPT = range(3)
"""A routine's buffers. The kept gradients follow each other from KEPT on."""


class Placed(Protocol):
    """A parameter with its place in the flat buffers."""

    parameter: Tensor
    span: slice
    strides: tuple[int, ...]


class _Tile(NamedTuple):
    parts: Sequence[tuple[Placed, slice]]
    places: list[int | None]
    """The buffer with this rank's gradient of each part; None if it has no gradient."""
    routine: kernel.Routine
    totals: list[Tensor]


class Means:
    """Averages the gradient buffers of `lanes` ranks, of which this one is `lane`, into `scratch`."""

    def __init__(self, memory: NodeMemory, dtype: torch.dtype, scratch: Tensor, lane: int, lanes: int) -> None:
        self._memory, self._dtype, self._scratch, self._lane, self._lanes = memory, dtype, scratch, lane, lanes
        self._buffers = scratch.view(torch.uint8).numpy(), memory.shared
        self._tiles: dict[int, _Tile] = {}

    def of(self, tile: slice, parts: Sequence[tuple[Placed, slice]], kept: Collection[Placed]) -> list[Tensor]:
        """Return the mean in these parts of a tile, in a buffer that the next call overwrites.

        This rank's gradients of the `kept` parameters are read from their `.grad`, and not from its buffer.
        """
        own = [_bytes_of_gradient(entry) if entry in kept else None for entry, _ in parts]
        places = [
            None if entry in kept and each is None else SHARED if each is None else KEPT + number
            for number, ((entry, _), each) in enumerate(zip(parts, own, strict=True))
        ]
        known = self._tiles.get(tile.start)
        if known is None or (known.parts, known.places) != (parts, places):
            totals = [self._scratch[shifted(span, tile.start)] for _, span in parts]
            known = self._tiles[tile.start] = _Tile(parts, places, self._routine(tile, parts, places), totals)
        known.routine.run((*self._buffers, *own))
        return known.totals

    def _routine(self, tile: slice, parts: Sequence[tuple[Placed, slice]], places: list[int | None]) -> kernel.Routine:
        size, wide, moves = self._dtype.itemsize, self._scratch.dtype, []
        for (entry, span), place in zip(parts, places, strict=True):
            starts = (self._memory.stride * (1 + lane) + span.start * size for lane in range(self._lanes))
            terms = [(SHARED, start, False) for start in starts]
            if place is None:
                del terms[self._lane]
            elif place != SHARED:
                terms[self._lane] = place, (span.start - entry.span.start) * size, False
            total = SCRATCH, (span.start - tile.start) * wide.itemsize, wide != self._dtype
            moves.append(Move(total, tuple(terms), span.stop - span.start, self._lanes))
        return kernel.Routine(moves, str(self._dtype).removeprefix("torch."), "sum", tile.stop - tile.start, 1)


def _bytes_of_gradient(entry: Placed) -> object:
    """Return a buffer with the parameter's gradient in the order of its block, or None if it has none."""
    if (gradient := entry.parameter.grad) is None:
        return None
    if gradient.dtype is torch.float32 and gradient.stride() == entry.strides and gradient.is_contiguous():
        return gradient.numpy(force=gradient.is_neg())  # with a cold cache, each call of torch below takes 10 us
    return flattened(gradient, entry.strides).resolve_conj().resolve_neg().view(torch.uint8).numpy()
