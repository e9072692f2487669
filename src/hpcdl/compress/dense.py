"""What does not pay to compress: all pieces of a call side by side in one vector, added up as they are."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from hpcdl.compress.method import Piece
from hpcdl.compress.wire import Wire


def sum_uncompressed(pieces: Sequence[Piece], wire: Wire) -> None:
    """Replace each piece by the sum over the ranks; a collective call, unless there is nothing to add."""
    tensors = [piece.values for piece in pieces if piece.values.numel()]
    if not tensors:
        return
    flat = torch.cat([values.reshape(-1) for values in tensors])
    wire.sum(flat)
    for values, part in zip(tensors, flat.split_with_sizes([values.numel() for values in tensors]), strict=True):
        values.copy_(part.view(values.shape))
