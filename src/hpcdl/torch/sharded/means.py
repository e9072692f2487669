"""The mean of a node's gradients, one tile at a time, in a single pass of the kernel."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, Protocol

import torch
from torch import Tensor

from hpcdl import kernel
from hpcdl.kernel.instructions import STREAM, Move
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


Parts = Sequence[tuple[Placed, slice]]
"""Parameters, each with a slice of the flat buffers."""


class Mean(NamedTuple):
    """The mean gradient in each part of a tile. `compute` fills the `totals`, and overwrites those of other tiles."""

    totals: list[Tensor]
    compute: Callable[[], object]


class _Tile(NamedTuple):
    parts: Parts
    places: list[int | None]
    """The buffer with this rank's gradient of each part; None if it has no gradient."""
    routine: kernel.Routine
    totals: list[Tensor]


class Means:
    """Averages the gradient buffers of `lanes` ranks, of which this one is `lane`, into `scratch`."""

    def __init__(self, memory: NodeMemory, dtype: torch.dtype, scratch: Tensor, lane: int, lanes: int) -> None:
        self._memory = memory
        self._dtype = dtype
        self._scratch = scratch
        self._lane = lane
        self._lanes = lanes
        self._buffers = scratch.view(torch.uint8).numpy(), memory.shared
        self._tiles: dict[int, _Tile] = {}
        self._copies: dict[Placed, kernel.Routine] = {}

    def stream(self, entry: Placed) -> None:
        """Copy a parameter's `.grad` to this rank's buffer, past the cache where that is faster."""
        if entry not in self._copies:
            start, stop = (each * self._dtype.itemsize for each in (entry.span.start, entry.span.stop))
            target = SHARED, self._memory.stride * (1 + self._lane) + start, False
            move = Move(target, ((KEPT, 0, False),), stop - start, how=STREAM)
            self._copies[entry] = kernel.Routine([move], "uint8", "sum", stop - start, 1)
        self._copies[entry].run((*self._buffers, _bytes_of_gradient(entry)))

    def of(self, tiles: Sequence[tuple[slice, Parts]], kept: Collection[Placed]) -> list[Mean]:
        """Prepare the means of these parts of tiles. All at once, since computing one empties the cache.

        This rank's gradients of the `kept` parameters are read from their `.grad`, and not from its buffer.
        """
        gradients = {entry: _bytes_of_gradient(entry) for entry in kept}
        means = []
        for tile, parts in tiles:
            own = [gradients.get(entry) for entry, _ in parts]
            places = [
                SHARED if entry not in gradients else None if gradients[entry] is None else KEPT + number
                for number, (entry, _) in enumerate(parts)
            ]
            known = self._tiles.get(tile.start)
            if known is None or (known.parts, known.places) != (parts, places):
                totals = [self._scratch[shifted(span, tile.start)] for _, span in parts]
                known = self._tiles[tile.start] = _Tile(parts, places, self._routine(tile, parts, places), totals)
            means.append(Mean(known.totals, partial(known.routine.run, (*self._buffers, *own))))
        return means

    def _routine(self, tile: slice, parts: Parts, places: list[int | None]) -> kernel.Routine:
        size = self._dtype.itemsize
        wide = self._scratch.dtype
        moves = []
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
        return gradient.numpy(force=gradient.is_neg())
    return flattened(gradient, entry.strides).resolve_conj().resolve_neg().view(torch.uint8).numpy()
