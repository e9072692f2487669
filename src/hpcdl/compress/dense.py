"""The uncompressed sum of pieces that are not worth compressing."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from hpcdl.compress.method import Piece
from hpcdl.compress.wire import Wire


def sum_uncompressed(pieces: Sequence[Piece], wire: Wire) -> None:
    """Replace each piece by its sum over the ranks, in one all-reduce (a collective call, unless all are empty)."""
    tensors = [piece.values for piece in pieces if piece.values.numel()]
    if not tensors:
        return
    flat = torch.cat([values.reshape(-1) for values in tensors])
    wire.sum(flat)
    for values, part in zip(tensors, flat.split_with_sizes([values.numel() for values in tensors]), strict=True):
        values.copy_(part.view(values.shape))
