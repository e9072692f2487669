"""The mean of a node's gradients in shared memory, computed by the kernel one tile (a cache-sized span) at a time.

Each rank of the node has a gradient buffer, numbered by its `lane`. An uncopied gradient is read from `.grad` instead.
"""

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
SCRATCH, SHARED, UNCOPIED = range(3)
"""The numbers of a routine's buffers. The uncopied gradients follow each other from UNCOPIED on."""


class PlacedParameter(Protocol):
    """A parameter with its place in the flat buffers."""

    parameter: Tensor
    span: slice
    strides: tuple[int, ...]


TileParts = Sequence[tuple[PlacedParameter, slice]]
"""The parameters in a tile, each with its span in the flat buffers."""


class TileMean(NamedTuple):
    """The mean gradient of each parameter in a tile. `compute` fills `totals`, whose memory all tiles share."""

    totals: list[Tensor]
    compute: Callable[[], object]


class _CompiledTile(NamedTuple):
    parts: TileParts
    sources: list[int | None]
    """For each parameter, the buffer with this rank's gradient; None if it has no gradient."""
    routine: kernel.Routine
    totals: list[Tensor]


class TileAverager:
    """Averages the gradient buffers of `lanes` ranks, of which this one is `lane`, into `scratch`."""

    def __init__(self, memory: NodeMemory, dtype: torch.dtype, scratch: Tensor, lane: int, lanes: int) -> None:
        self._memory = memory
        self._dtype = dtype
        self._scratch = scratch
        self._lane = lane
        self._lanes = lanes
        self._buffers = scratch.view(torch.uint8).numpy(), memory.shared
        self._tiles: dict[int, _CompiledTile] = {}
        self._copy_routines: dict[PlacedParameter, kernel.Routine] = {}

    def copy_gradient(self, entry: PlacedParameter) -> None:
        """Copy a parameter's `.grad` to this rank's buffer, bypassing the cache where that is faster."""
        if entry not in self._copy_routines:
            start = entry.span.start * self._dtype.itemsize
            stop = entry.span.stop * self._dtype.itemsize
            target = SHARED, self._memory.stride * (1 + self._lane) + start, False
            move = Move(target, ((UNCOPIED, 0, False),), stop - start, copy_mode=STREAM)
            self._copy_routines[entry] = kernel.Routine([move], "uint8", "sum", stop - start, 1)
        self._copy_routines[entry].run((*self._buffers, _bytes_of_gradient(entry)))

    def prepare(
        self, tiles: Sequence[tuple[slice, TileParts]], uncopied: Collection[PlacedParameter]
    ) -> list[TileMean]:
        """Return the `TileMean` of each tile. All are prepared first, since computing one empties the cache."""
        gradients = {entry: _bytes_of_gradient(entry) for entry in uncopied}
        means = []
        for tile, parts in tiles:
            tile_gradients = [gradients.get(entry) for entry, _ in parts]
            sources: list[int | None] = []
            for number, (entry, _) in enumerate(parts):
                if entry not in gradients:
                    sources.append(SHARED)
                else:
                    sources.append(None if gradients[entry] is None else UNCOPIED + number)
            compiled = self._tiles.get(tile.start)
            if compiled is None or (compiled.parts, compiled.sources) != (parts, sources):
                totals = [self._scratch[shifted(span, tile.start)] for _, span in parts]
                compiled = _CompiledTile(parts, sources, self._compile(tile, parts, sources), totals)
                self._tiles[tile.start] = compiled
            means.append(TileMean(compiled.totals, partial(compiled.routine.run, (*self._buffers, *tile_gradients))))
        return means

    def _compile(self, tile: slice, parts: TileParts, sources: list[int | None]) -> kernel.Routine:
        """Return the routine that averages a tile's gradients into `scratch`, with one move for each parameter."""
        itemsize = self._dtype.itemsize
        sum_dtype = self._scratch.dtype
        moves = []
        for (entry, span), source in zip(parts, sources, strict=True):
            starts = (self._memory.stride * (1 + lane) + span.start * itemsize for lane in range(self._lanes))
            terms = [(SHARED, start, False) for start in starts]
            if source is None:
                del terms[self._lane]
            elif source != SHARED:
                terms[self._lane] = source, (span.start - entry.span.start) * itemsize, False
            total = SCRATCH, (span.start - tile.start) * sum_dtype.itemsize, sum_dtype != self._dtype
            moves.append(Move(total, tuple(terms), span.stop - span.start, self._lanes))
        return kernel.Routine(moves, str(self._dtype).removeprefix("torch."), "sum", tile.stop - tile.start, 1)


def _bytes_of_gradient(entry: PlacedParameter) -> object:
    """Return a buffer with the parameter's gradient in the order of its block, or None if it has none."""
    if (gradient := entry.parameter.grad) is None:
        return None
    if gradient.dtype is torch.float32 and gradient.stride() == entry.strides and gradient.is_contiguous():
        return gradient.numpy(force=gradient.is_neg())
    return flattened(gradient, entry.strides).resolve_conj().resolve_neg().view(torch.uint8).numpy()
