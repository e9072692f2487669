"""PowerSGD: each gradient matrix is sent as two low-rank factors."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from zlib import crc32

import torch
from torch import Tensor

from hpcdl.compress.dense import sum_uncompressed
from hpcdl.compress.encodings import Encoding, LowRank, Values
from hpcdl.compress.method import Memory, Method, Piece
from hpcdl.compress.wire import Wire


class PowerSGD(Method):
    """Sends a matrix, plus its error-feedback residual, as the product of two matrices of `rank` columns.

    The factors come from one step of the power method, warm-started from the previous step, so they approach the best
    approximation while gradients change slowly. A parameter with more than two dimensions is flattened after the first.
    Biases, batch-norm parameters and matrices that would not shrink are summed uncompressed.

    - `rank`: the number of columns; an n x m matrix is sent as `rank` (n + m) elements.
    - `seed`: the seed of the initial columns, which must be the same on all ranks.

    Vogels, Karimireddy and Jaggi 2019, PowerSGD, arXiv 1905.13727, algorithms 1 and 2.
    """

    name = "powersgd"
    needs_whole = True

    def __init__(self, rank: int = 4, seed: int = 0) -> None:
        if type(rank) is not int or rank < 1:
            raise ValueError(f"rank must be a positive integer, got {rank!r}")
        if type(seed) is not int or not 0 <= seed < 2**32:
            raise ValueError(f"seed must be an integer from 0 to {2**32 - 1}, got {seed!r}")
        self.rank, self.seed = rank, seed
        self.error, self.right = Memory(), Memory()
        self._drawn: dict[tuple[str, int], Tensor] = {}
        self._vectors: dict[tuple[str, str, int], Tensor] = {}

    def reduce(self, pieces: Sequence[Piece], wire: Wire) -> None:
        """Replace each piece by a low-rank approximation of the sum."""
        sum_uncompressed([piece for piece in pieces if not self._saves_bytes(piece)], wire)
        pieces = [piece for piece in pieces if self._saves_bytes(piece)]
        if not pieces:
            return
        # These are the residuals: the approximation is subtracted from them below.
        matrices = [self.error.of(piece).add_(piece.values).flatten(1) for piece in pieces]
        float32_matrices = [matrix.float() for matrix in matrices]
        initial_rights = [
            self._initial_right(piece.key, matrix) for piece, matrix in zip(pieces, float32_matrices, strict=True)
        ]
        key = pieces[0].key
        local_lefts = [matrix @ right for matrix, right in zip(float32_matrices, initial_rights, strict=True)]
        lefts = self._sum_factors("left", key, local_lefts, wire)
        # All ranks have the same sums, so they compute the same orthonormal bases.
        lefts = [torch.linalg.qr(left).Q for left in lefts]
        local_rights = [matrix.T @ left for matrix, left in zip(float32_matrices, lefts, strict=True)]
        rights = self._sum_factors("right", key, local_rights, wire)
        for piece, matrix, left, local_right, right in zip(pieces, matrices, lefts, local_rights, rights, strict=True):
            matrix.sub_(left @ local_right.T)
            piece.values.copy_((left @ right.T).view(piece.values.shape))
            self.right.kept[piece.key] = right.clone()

    def _saves_bytes(self, piece: Piece) -> bool:
        """Return whether a piece is a matrix whose factors are smaller than it is."""
        if not piece.is_matrix or not piece.values.numel():
            return False
        n = len(piece.values)
        m = piece.values.numel() // n
        return self.rank * (n + m) < n * m

    def _initial_right(self, key: str, matrix: Tensor) -> Tensor:
        """Return the power iteration's start: the last right factor, scaled against overflow, or random columns."""
        m = matrix.shape[1]
        if (key, m) not in self._drawn:
            generator = torch.Generator().manual_seed(crc32(f"{self.seed} {key}".encode()))
            columns = torch.randn(m, self.rank, generator=generator, device=generator.device)
            self._drawn[key, m] = columns.to(matrix.device)
        random_columns = self._drawn[key, m]
        previous = self.right.kept.get(key)
        if previous is None or previous.shape != random_columns.shape:
            return random_columns
        previous = previous.to(matrix.device)  # a loaded state is on the host
        # A zero column, as after a zero gradient, would stay zero for ever, so it is replaced.
        largest = previous.abs().amax(0)
        return torch.where(largest > 0, previous / largest, random_columns)

    def _sum_factors(self, side: str, key: str, factors: Sequence[Tensor], wire: Wire) -> list[Tensor]:
        """Sum the factors over the ranks as one vector. Its buffer is reused, so that its plan is bound only once."""
        lengths = [factor.numel() for factor in factors]
        buffer_key = (side, key, sum(lengths))
        if buffer_key not in self._vectors:
            self._vectors[buffer_key] = factors[0].new_empty(buffer_key[2])
        vector = self._vectors[buffer_key]
        torch.cat([factor.reshape(-1) for factor in factors], out=vector)
        wire.sum(vector)
        return [part.view(factor.shape) for part, factor in zip(torch.split(vector, lengths), factors, strict=True)]

    def memories(self) -> Iterator[tuple[str, Memory]]:
        """Return the residuals and the right factors."""
        yield "error", self.error
        yield "right", self.right

    def residuals(self) -> Iterator[Tensor]:
        """Return the error-feedback residuals."""
        return iter(self.error.kept.values())

    def update_encoding(self, density: float, dtype: torch.dtype | None) -> Encoding:
        """Return the encoding of an update as two low-rank factors."""
        return LowRank(self.rank, Values(dtype or torch.float32))
