"""Gradients of 16 bits on the wire, added in float32."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from hpcdl.compress.method import Method, Piece
from hpcdl.compress.wire import Wire

NAMES = {torch.float16: "fp16", torch.bfloat16: "bf16"}


class Half(Method):
    """Sends every element in 16 bits: each rank rounds its values, the sum is taken in float32 and rounded once.

    Because float16 has a narrow range, each parameter's gradient is scaled by a power of two, the same on all ranks, so
    that the largest sums just fit and small values do not underflow. There is no error feedback. A schedule that sends
    partial sums rounds those too.

    - `dtype`: torch.float16 or torch.bfloat16.

    For the types and the reason for scaling, see Micikevicius et al. 2017, Mixed precision training, arXiv 1710.03740.
    """

    def __init__(self, dtype: torch.dtype) -> None:
        if dtype not in NAMES:
            raise ValueError(f"dtype must be one of {', '.join(map(str, NAMES))}, got {dtype}")
        self.dtype, self.name = dtype, NAMES[dtype]
        self._vectors: dict[tuple[str, int], Tensor] = {}

    def reduce(self, pieces: Sequence[Piece], wire: Wire) -> None:
        """Replace each piece by the rounded sum of the ranks' rounded values."""
        pieces = [piece for piece in pieces if piece.values.numel()]
        if not pieces:
            return
        lengths = [piece.values.numel() for piece in pieces]
        buffer_key = (pieces[0].key, sum(lengths))
        if buffer_key not in self._vectors:
            self._vectors[buffer_key] = pieces[0].values.new_empty(buffer_key[1], dtype=self.dtype)
        vector = self._vectors[buffer_key]
        parts = [
            part.view(piece.values.shape) for part, piece in zip(torch.split(vector, lengths), pieces, strict=True)
        ]
        scales = None
        if self.dtype is torch.float16:
            scales = wire.float16_scales(torch.stack([piece.values.abs().amax().float() for piece in pieces]))
        for index, (piece, part) in enumerate(zip(pieces, parts, strict=True)):
            part.copy_(piece.values if scales is None else piece.values * scales[index])
        wire.sum(vector)
        for index, (piece, part) in enumerate(zip(pieces, parts, strict=True)):
            piece.values.copy_(part)
            if scales is not None:
                piece.values.div_(scales[index])


def fp16() -> Half:
    """Return the method named "fp16", which sends float16."""
    return Half(torch.float16)


def bf16() -> Half:
    """Return the method named "bf16", which sends bfloat16."""
    return Half(torch.bfloat16)
