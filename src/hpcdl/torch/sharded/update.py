"""The update of this rank's shards by the user's optimiser.

An entry is a parameter with its place in a block, a sharded flat buffer. An element-wise optimiser steps one tile (a
cache-sized part of a shard) at a time, on pieces: the parts of parameters in that tile. Any other optimiser steps once,
and its pieces are whole parameters. 16-bit pieces may have float32 master weights.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import groupby
from operator import itemgetter
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from hpcdl.torch.ddp.sparse import needs_sparse
from hpcdl.torch.sharded import fused, wrapped
from hpcdl.torch.sharded.block import Block, Entry
from hpcdl.torch.sharded.drop_in import heap
from hpcdl.torch.sharded.layout import flattened, overlap, shifted
from hpcdl.torch.sharded.means import TileMean

HALF_DTYPES = (torch.bfloat16, torch.float16)
"""The dtypes that get master weights."""


@dataclass(eq=False)
class Piece:
    """What the optimiser sees as one parameter: a whole one, or the part of one that lies in a tile."""

    entry: Entry
    span: slice
    """In the block."""
    values: Tensor
    """Writable, in the block's flat parameters."""
    tensor: Tensor
    """The key of the optimiser's state: `values`, their float32 master weights, or the parameter itself."""

    @property
    def has_master(self) -> bool:
        return self.tensor.dtype != self.values.dtype


Tile = tuple[Block, slice, list[Piece]]
"""A part of a shard that is updated at a time."""


class Shards:
    """The `pieces` of each parameter that this rank owns, and their update."""

    def __init__(self, optimizer: Optimizer, *, master_weights: bool, reduced: bool, replicated: bool) -> None:
        self.is_replicated = replicated
        """Whether the optimiser needs all tensors at once. Then there are no pieces, and every rank has all state."""
        self.optimizer = optimizer
        self.elementwise = wrapped.is_elementwise(optimizer) and not replicated
        self.pieces: dict[Entry, list[Piece]] = {}
        self.has_masters = self.has_uncopied_gradients = False
        self._tiles: list[Tile] = []
        self.wants_masters = master_weights
        self._reduced = reduced

    def add(self, block: Block) -> None:
        """Cut this rank's shard of a new block into pieces."""
        self.pieces |= {entry: [] for entry in block.entries}
        if self.is_replicated:
            return
        if self.elementwise and block.sums_in_memory and not self._reduced:
            block.stop_copying_owned_gradients()
            self.has_uncopied_gradients = True
        masters = None
        if self.wants_masters and block.dtype in HALF_DTYPES:
            masters = block.values[block.shard].float()
            self.has_masters = True
        for tile in block.tiles(block.shard) if self.elementwise else [block.shard]:
            spans = [(entry, overlap(entry.span, tile)) for entry in block.entries]
            pieces = [self._make_piece(block, entry, span, masters) for entry, span in spans if span.stop > span.start]
            self._tiles.append((block, tile, pieces))
            for piece in pieces:
                self.pieces[piece.entry].append(piece)

    def _make_piece(self, block: Block, entry: Entry, span: slice, masters: Tensor | None) -> Piece:
        """Return the piece for a span of the block. `masters` are the master weights of this rank's shard, if any."""

        def view(flat: Tensor) -> Tensor:
            return (flat if self.elementwise else entry.unflatten(flat)).detach()

        values = view(block.values[span])
        if masters is not None:
            return Piece(entry, span, values, view(masters[shifted(span, block.shard.start)]).requires_grad_())
        return Piece(entry, span, values, values if self.elementwise else entry.parameter)

    def update(self, used_entries: Collection[Entry], options: dict[str, Any], *, uses_block_means: bool) -> None:
        """Step the pieces of the used parameters. `options` go to the step of an optimiser that gets whole tensors.

        With `uses_block_means` the mean gradients come from `Block.prepare_means`, and `.grad` stays local.
        """
        group_of_parameter = {
            parameter: number
            for number, group in enumerate(self.optimizer.param_groups)
            for parameter in group["params"]
        }
        if not self.elementwise:
            # Once, and with the unused ones: it may count its calls, or move parameters that have no gradient.
            pieces = [
                piece
                for owned in self.pieces.values()
                for piece in owned
                if piece.entry.parameter in group_of_parameter
            ]
            gradients = [self._mean_gradient(piece) if piece.entry in used_entries else None for piece in pieces]
            self._step_whole_tensors(pieces, gradients, options)
            return
        tiles = [
            (block, tile, [piece for piece in owned if piece.entry in used_entries])
            for block, tile, owned in self._tiles
        ]
        tiles = [(block, tile, pieces) for block, tile, pieces in tiles if pieces]
        group_of_entry = {entry: group_of_parameter[entry.parameter] for entry in used_entries if self.pieces[entry]}
        means = _prepare_means(tiles) if uses_block_means else None
        if not self._step_fused(tiles, means, group_of_entry):
            self._step_tiles(tiles, means, group_of_entry)

    def _step_fused(
        self, tiles: Sequence[Tile], means: Sequence[TileMean] | None, group_of_entry: dict[Entry, int]
    ) -> bool:
        """Call torch's fused Adam kernel directly on each tile. Return False if the optimiser's `step` is needed."""
        is_plain = all(block.values.is_cpu and block.dtype in (torch.float32, torch.float64) for block, _, _ in tiles)
        if self._reduced or not is_plain or not fused.is_plain_fused_adam(self.optimizer):
            return False
        operands = []
        for number, (_, _, pieces) in enumerate(tiles):
            gradients = means[number].totals if means else map(self._mean_gradient, pieces)
            pairs = zip(pieces, gradients, strict=True)
            operands.append(
                [fused.Operand(group_of_entry[piece.entry], piece.tensor, gradient) for piece, gradient in pairs]
            )
        if (calls := fused.begin_step(self.optimizer, operands)) is None:
            return False
        for number, tile_calls in enumerate(calls):
            if means:
                means[number].compute()
            for call in tile_calls:
                call()
        return True

    def _step_tiles(
        self, tiles: Sequence[Tile], means: Sequence[TileMean] | None, group_of_entry: dict[Entry, int]
    ) -> None:
        """Call an element-wise optimiser's `step` on each tile."""
        has_temporaries = self.has_masters or not all(group.get("fused") for group in self.optimizer.param_groups)
        tensors: list[list[Tensor]] = [[] for _ in self.optimizer.param_groups]
        group_lists = {entry: tensors[number] for entry, number in group_of_entry.items()}
        with wrapped.restricted(self.optimizer, tensors):
            for number, (block, tile, pieces) in enumerate(tiles):
                if means:
                    means[number].compute()
                self._step_tile(
                    pieces, means[number].totals if means else [*map(self._mean_gradient, pieces)], group_lists
                )
                if has_temporaries and tile.stop - tile.start >= heap.LARGE_BYTES // block.sum_dtype.itemsize:
                    heap.merge_freed_memory()

    def _step_tile(
        self, pieces: Sequence[Piece], gradients: Sequence[Any], group_lists: dict[Entry, list[Tensor]]
    ) -> None:
        """Step an element-wise optimiser on one tile's pieces.

        `group_lists` has the "params" list of each parameter's group. These lists are empty before and after.
        """
        try:
            for piece, gradient in zip(pieces, gradients, strict=True):
                if piece.tensor is not piece.values:
                    refresh_master(piece)
                piece.tensor.grad = self._converted_gradient(gradient, piece)
                group_lists[piece.entry].append(piece.tensor)
            wrapped.step(self.optimizer)
        finally:
            for piece in pieces:
                piece.tensor.grad = None
                group_lists[piece.entry].clear()
        for piece in pieces:
            if piece.tensor is not piece.values:
                piece.values.copy_(piece.tensor)

    def _mean_gradient(self, piece: Piece) -> Tensor:
        """Return the piece's part of the averaged gradient."""
        entry = piece.entry
        gradient = piece.entry.parameter.grad
        assert entry.block
        if self._reduced:
            assert gradient is not None
            if not self.elementwise:
                return gradient
            return flattened(gradient.to_dense(), entry.strides)[shifted(piece.span, entry.span.start)]
        flat = entry.block.gradients[piece.span]
        return flat if self.elementwise else entry.unflatten(flat)

    def _step_whole_tensors(
        self, pieces: Sequence[Piece], gradients: list[Tensor | None], options: dict[str, Any]
    ) -> None:
        """Step an optimiser that gets whole tensors, with each one's `.data` and `.grad` replaced for the duration."""
        with ExitStack() as undo:
            for piece, gradient in zip(pieces, gradients, strict=True):
                tensor = piece.tensor
                if piece.has_master:
                    refresh_master(piece)
                    tensor.__dict__ = vars(piece.entry.parameter)  # marks such as `no_weight_decay`
                else:  # the model's view of it is copy-on-write
                    undo.callback(setattr, tensor, "data", tensor.data)
                    tensor.data = piece.values
                undo.callback(setattr, tensor, "grad", tensor.grad)
                tensor.grad = None if gradient is None else self._converted_gradient(gradient, piece)
            with wrapped.restricted_to(self.optimizer, {piece.entry.parameter: piece.tensor for piece in pieces}):
                wrapped.step(self.optimizer, **options)
            for piece in pieces:
                if piece.tensor.data_ptr() != piece.values.data_ptr():  # a master, or the step has assigned to .data
                    piece.values.copy_(piece.tensor)

    def _converted_gradient(self, gradient: Tensor, piece: Piece) -> Tensor:
        """Return the gradient in the piece's dtype, and sparse if the optimiser requires that."""
        if not self.elementwise and not gradient.is_sparse and needs_sparse(self.optimizer, piece.entry.parameter):
            gradient = gradient.to_sparse(1)
        return gradient if gradient.dtype == piece.tensor.dtype else gradient.to(piece.tensor.dtype)

    def gradient_norm(self, used_entries: Collection[Entry], order: float) -> float:
        """Return the norm of the used parameters' gradients in this rank's shards, once they are reduced."""
        spans = [
            (block, piece.span) for block, _, pieces in self._tiles for piece in pieces if piece.entry in used_entries
        ]
        norms = [
            torch.linalg.vector_norm(block.gradients[tile], order, dtype=block.sum_dtype).double()
            for block, span in spans
            for tile in block.tiles(span)
        ]
        norms = [norm.to(norms[0].device) for norm in norms]
        return float(torch.linalg.vector_norm(torch.stack(norms), order)) if norms else 0.0


def _prepare_means(tiles: Sequence[Tile]) -> list[TileMean]:
    """Prepare the node's mean gradient of each tile."""
    means = []
    for block, block_tiles in groupby(tiles, itemgetter(0)):
        means += block.prepare_means(
            [(tile, [(piece.entry, piece.span) for piece in pieces]) for _, tile, pieces in block_tiles]
        )
    return means


def refresh_master(piece: Piece) -> None:
    """Update the master weights wherever the program has changed the 16-bit parameter."""
    master = piece.tensor
    values = piece.values
    rounded = master.to(values.dtype)
    if not (values.is_cpu and rounded.equal(values)):
        master.copy_(torch.where(rounded == values, master, values))
