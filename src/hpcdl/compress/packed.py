"""The sum of quantised gradients: each rank sums one part of the vector, and distributes it quantised again."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Protocol

import torch
from torch import Tensor

from hpcdl.arrays.device import HOST
from hpcdl.compress.method import Memory, Piece
from hpcdl.compress.wire import Wire


class Codec(Protocol):
    """Quantises rows of elements in blocks. Each row becomes one payload."""

    block: int
    """The number of elements that share their scales, such as a norm or two means."""

    def encode(self, x: Tensor, valid_counts: Tensor) -> Tensor:
        """Encode float32 rows of whole blocks as uint8 rows, whose length depends only on the input's.

        `valid_counts` holds, for each row and block, how many elements are data (as float32). The rest are zero
        padding.
        """

    def decode(self, payload: Tensor, n: int) -> Tensor:
        """Return `n` float32 elements per row. The values in the padding are meaningless."""


class Layout:
    """The positions of pieces in one flat vector of whole blocks, which is split into one part per rank.

    Each piece starts a new block, so its quantisation does not depend on the other pieces.
    """

    def __init__(self, pieces: Sequence[Piece], block: int, wire: Wire) -> None:
        device = pieces[0].values.device
        block_counts = [-(-piece.values.numel() // block) for piece in pieces]
        blocks_per_part = -(-sum(block_counts) // wire.size)
        self.part = blocks_per_part * block  # the elements of each rank's part
        valid_counts = torch.zeros(wire.size * blocks_per_part, device=HOST.name)
        self.starts, first_block = list[int](), 0
        for piece, block_count in zip(pieces, block_counts, strict=True):
            self.starts.append(first_block * block)
            valid_counts[first_block : first_block + block_count] = block
            if block_count:
                valid_counts[first_block + block_count - 1] -= block_count * block - piece.values.numel()
            first_block += block_count
        self.real = valid_counts.view(wire.size, blocks_per_part).to(device)  # the codec's `valid_counts`
        self.mine = slice(wire.rank * self.part, (wire.rank + 1) * self.part)
        offsets = torch.arange(block, device=device)
        self.gaps = (offsets >= self.real[wire.rank, :, None]).view(-1)
        """A mask of the padding in this rank's part."""

    def local_range(self, index: int, piece: Piece) -> slice:
        """Return the range of a piece's elements that lies in this rank's part."""
        start = self.starts[index]
        n = piece.values.numel()
        return slice(min(max(self.mine.start - start, 0), n), min(max(self.mine.stop - start, 0), n))


class PackedSum:
    """Sums pieces over the ranks: encode, all-to-all, decode and add in rank order, encode, all-gather.

    With `feedback`, the errors of both encodings are kept as residuals, and added to their inputs in the next call.
    """

    def __init__(self, codec: Codec, *, feedback: bool) -> None:
        self.codec, self.feedback = codec, feedback
        self.own, self.summed = Memory(), Memory()
        """The residuals of this rank's gradients, and of the sum of its part (zero outside that part)."""
        self._layouts: dict[Hashable, Layout] = {}
        self._settled: dict[str, tuple[Tensor, slice]] = {}

    def reduce(self, pieces: Sequence[Piece], wire: Wire) -> None:
        """Replace each piece by the quantised sum, with the same bits on all ranks (a collective call)."""
        if not any(piece.values.numel() for piece in pieces):
            return
        layout = self._layout(pieces, wire)
        codec = self.codec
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
        """Return the cached `Layout` of these pieces on these ranks."""
        key = tuple((piece.key, piece.values.numel(), piece.values.device) for piece in pieces), wire.rank, wire.size
        if key not in self._layouts:
            self._layouts[key] = Layout(pieces, self.codec.block, wire)
        return self._layouts[key]

    def _flatten(self, pieces: Sequence[Piece], layout: Layout, wire: Wire) -> Tensor:
        """Return the pieces as one padded vector, plus their residuals if there is error feedback."""
        flat = torch.zeros(wire.size * layout.part, device=pieces[0].values.device)
        for index, (piece, start) in enumerate(zip(pieces, layout.starts, strict=True)):
            target = flat[start : start + piece.values.numel()]
            target.copy_(piece.values.reshape(-1))
            if self.feedback:
                self._move_orphaned_residual(piece, layout.local_range(index, piece))
                target += self.own.of(piece).view(-1)
        return flat

    def _move_orphaned_residual(self, piece: Piece, local_range: slice) -> None:
        """Move the sum's residual outside `local_range` into the gradient's residual, so that it is still sent.

        This rank's range changes when buckets are rebuilt, or a state is loaded on other ranks.
        """
        summed = self.summed.of(piece)
        last_summed, last_range = self._settled.get(piece.key, (None, local_range))
        if last_summed is summed and last_range == local_range:
            return
        gradient_residual = self.own.of(piece).view(-1)
        sum_residual = summed.view(-1)
        for outside in (slice(0, local_range.start), slice(local_range.stop, None)):
            gradient_residual[outside] += sum_residual[outside]
            sum_residual[outside] = 0
        self._settled[piece.key] = summed, local_range

    @staticmethod
    def _local_slices(index: int, piece: Piece, layout: Layout) -> tuple[slice, slice]:
        """Return where a piece overlaps this rank's part: as a slice of the piece, and as a slice of the part."""
        in_piece = layout.local_range(index, piece)
        if in_piece.start >= in_piece.stop:
            return in_piece, slice(0, 0)
        shift = layout.starts[index] - layout.mine.start
        return in_piece, slice(in_piece.start + shift, in_piece.stop + shift)


def _store_residual(residual: Tensor, error: Tensor) -> None:
    # The result reports an overflow. In the residual it would persist, so it is dropped there.
    residual.copy_(error).nan_to_num_(0, 0, 0)
