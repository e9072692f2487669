"""The exchange of packed gradients: each rank adds up one part of them for all, and hands it out packed again."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Protocol

import torch
from torch import Tensor

from hpcdl.arrays.device import HOST
from hpcdl.compress.method import Memory, Piece
from hpcdl.compress.wire import Wire


class Codec(Protocol):
    """What makes blocks of numbers small; rows are worked on side by side, a row a payload."""

    block: int
    """How many numbers share what is told of them together (a norm, two means)."""

    def encode(self, x: Tensor, valid_counts: Tensor) -> Tensor:
        """float32 rows of whole blocks as uint8 rows, equally long for equally long rows.

        Of each block the first `real` numbers count, a float32 value a row and block; behind them there are zeros.
        """

    def decode(self, payload: Tensor, n: int) -> Tensor:
        """What n numbers a row have become; what stands behind the real ones means nothing."""


class Layout:
    """Where pieces lie in one flat vector of whole blocks, cut into a part for each rank.

    Each piece begins a block: what becomes of it does not depend on the pieces that travel with it.
    """

    def __init__(self, pieces: Sequence[Piece], block: int, wire: Wire) -> None:
        device = pieces[0].values.device
        block_counts = [-(-piece.values.numel() // block) for piece in pieces]
        blocks_per_part = -(-sum(block_counts) // wire.size)
        self.part = blocks_per_part * block
        valid_counts = torch.zeros(wire.size * blocks_per_part, device=HOST.name)
        self.starts, first_block = list[int](), 0
        for piece, block_count in zip(pieces, block_counts, strict=True):
            self.starts.append(first_block * block)
            valid_counts[first_block : first_block + block_count] = block
            if block_count:
                valid_counts[first_block + block_count - 1] -= block_count * block - piece.values.numel()
            first_block += block_count
        self.real = valid_counts.view(wire.size, blocks_per_part).to(device)
        self.mine = slice(wire.rank * self.part, (wire.rank + 1) * self.part)
        offsets = torch.arange(block, device=device)
        self.gaps = (offsets >= self.real[wire.rank, :, None]).view(-1)
        """Which numbers of this rank's part belong to no piece?"""

    def local_range(self, index: int, piece: Piece) -> slice:
        """What of a piece lies in this rank's part, in the piece's own numbers."""
        start, n = self.starts[index], piece.values.numel()
        return slice(min(max(self.mine.start - start, 0), n), min(max(self.mine.stop - start, 0), n))


class PackedSum:
    """Adds up pieces over the ranks: encode, all-to-all, decode and add in the order of ranks, encode, all-gather.

    With `feedback`, what a rank's own numbers lose by the first encoding and what the sum loses by the second is
    remembered, and given again to the same encoding in the next call.
    """

    def __init__(self, codec: Codec, *, feedback: bool) -> None:
        self.codec, self.feedback = codec, feedback
        self.own, self.summed = Memory(), Memory()
        """What was lost of this rank's pieces, and of the sum of its part: zeros elsewhere."""
        self._layouts: dict[Hashable, Layout] = {}
        self._settled: dict[str, tuple[Tensor, slice]] = {}

    def reduce(self, pieces: Sequence[Piece], wire: Wire) -> None:
        """Replace each piece by what came of the sum, the same bits on all ranks (a collective call)."""
        if not any(piece.values.numel() for piece in pieces):
            return
        layout, codec = self._layout(pieces, wire), self.codec
        flat = self._flatten(pieces, layout, wire)
        rows = flat.view(wire.size, layout.part)
        payloads = codec.encode(rows, layout.real)
        if self.feedback:
            error = rows.sub_(codec.decode(payloads, layout.part)).view(-1)
            for piece, start in zip(pieces, layout.starts, strict=True):
                _store_residual(self.own.of(piece).view(-1), error[start : start + piece.values.numel()])
        del flat, rows

        key = pieces[0].key
        received = wire.swap(key, payloads)
        total = codec.decode(received[:1], layout.part)
        for rank in range(1, wire.size):
            total += codec.decode(received[rank : rank + 1], layout.part)
        total.view(-1).masked_fill_(layout.gaps, 0)
        if self.feedback:
            for index, piece in enumerate(pieces):
                in_piece, in_part = self._local_slices(index, piece, layout)
                total[0, in_part] += self.summed.of(piece).view(-1)[in_piece]
        encoded_sum = codec.encode(total, layout.real[wire.rank : wire.rank + 1])
        if self.feedback:
            error = total.sub_(codec.decode(encoded_sum, layout.part)).view(-1)
            for index, piece in enumerate(pieces):
                in_piece, in_part = self._local_slices(index, piece, layout)
                _store_residual(self.summed.of(piece).view(-1)[in_piece], error[in_part])

        result = codec.decode(wire.gather(key, encoded_sum[0]), layout.part).view(-1)
        for piece, start in zip(pieces, layout.starts, strict=True):
            piece.values.copy_(result[start : start + piece.values.numel()].view(piece.values.shape))

    def _layout(self, pieces: Sequence[Piece], wire: Wire) -> Layout:
        key = tuple((piece.key, piece.values.numel(), piece.values.device) for piece in pieces), wire.rank, wire.size
        if key not in self._layouts:
            self._layouts[key] = Layout(pieces, self.codec.block, wire)
        return self._layouts[key]

    def _flatten(self, pieces: Sequence[Piece], layout: Layout, wire: Wire) -> Tensor:
        """The pieces in one vector, with what was not sent of them."""
        flat = torch.zeros(wire.size * layout.part, device=pieces[0].values.device)
        for index, (piece, start) in enumerate(zip(pieces, layout.starts, strict=True)):
            target = flat[start : start + piece.values.numel()]
            target.copy_(piece.values.reshape(-1))
            if self.feedback:
                self._move_orphaned_residual(piece, layout.local_range(index, piece))
                target += self.own.of(piece).view(-1)
        return flat

    def _move_orphaned_residual(self, piece: Piece, local_range: slice) -> None:
        """What was lost of sums that another rank makes by now, in other buckets or among others, is given as ours."""
        summed = self.summed.of(piece)
        last_summed, last_range = self._settled.get(piece.key, (None, local_range))
        if last_summed is summed and last_range == local_range:
            return
        gradient_residual, sum_residual = self.own.of(piece).view(-1), summed.view(-1)
        for outside in (slice(0, local_range.start), slice(local_range.stop, None)):
            gradient_residual[outside] += sum_residual[outside]
            sum_residual[outside] = 0
        self._settled[piece.key] = summed, local_range

    @staticmethod
    def _local_slices(index: int, piece: Piece, layout: Layout) -> tuple[slice, slice]:
        """This rank's numbers of a piece: where they are in the piece, and where in the rank's part."""
        in_piece = layout.local_range(index, piece)
        if in_piece.start >= in_piece.stop:
            return in_piece, slice(0, 0)
        shift = layout.starts[index] - layout.mine.start
        return in_piece, slice(in_piece.start + shift, in_piece.stop + shift)


def _store_residual(residual: Tensor, error: Tensor) -> None:
    # Where numbers were too large for their sum the result says so; kept, it would spoil all later ones.
    residual.copy_(error).nan_to_num_(0, 0, 0)
