"""Sparsification: a few elements of each gradient are sent, and the rest stay in a residual."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Any
from zlib import crc32

import torch
from torch import Tensor

from hpcdl.arrays.device import HOST
from hpcdl.compress.dense import sum_uncompressed
from hpcdl.compress.encodings import Encoding, Largest, Sampled, Values
from hpcdl.compress.method import Memory, Method, Piece
from hpcdl.compress.selection import random_indices, select_largest
from hpcdl.compress.selection import selected_count as selected_count
from hpcdl.compress.wire import Wire
from hpcdl.utils.logs import logger

VALUE_TYPES = (torch.float32, torch.float16, torch.bfloat16)
INDEX_BYTES = SCALE_BYTES = 4
MAX_ELEMENTS = 2**31 - 1


def payload_bytes(counts: Sequence[int], value_type: torch.dtype) -> int:
    """Return the length of one rank's payload in `exchange`, for these numbers of elements per piece."""
    nbytes = sum(counts) * (INDEX_BYTES + value_type.itemsize) + len(counts) * SCALE_BYTES
    return -(-nbytes // INDEX_BYTES) * INDEX_BYTES  # so that the next rank's indices are aligned


def exchange(
    pieces: Sequence[Piece], residuals: Sequence[Tensor], counts: Sequence[int], wire: Wire, value_type: torch.dtype
) -> list[Tensor]:
    """Replace each piece by the sum of the ranks' largest residual elements, and return the indices this rank sent.

    Up to `counts[i]` elements are taken out of the vector `residuals[i]`. The error of rounding them to `value_type`
    stays in it. This is a collective call.
    """
    total = sum(counts)
    piece_count = len(counts)
    payload = torch.zeros(payload_bytes(counts, value_type), dtype=torch.uint8, device=residuals[0].device)
    indices, scales, entries = _split_payload(payload, total, piece_count, value_type)
    sent_indices = []
    starts = [*accumulate(counts, initial=0)]
    for piece_index, (residual, budget, start) in enumerate(zip(residuals, counts, starts, strict=False)):
        top_indices = select_largest(residual, budget)
        sent_indices.append(top_indices)
        if not len(top_indices):
            continue
        selected = residual[top_indices]
        span = slice(start, start + len(top_indices))
        indices[span] = top_indices
        scales[piece_index] = _power_of_two_scale(selected)
        entries[span] = selected / scales[piece_index]
        residual.index_add_(0, top_indices, entries[span].to(residual.dtype) * scales[piece_index], alpha=-1)
    gathered = wire.gather(pieces[0].key, payload)
    lengths = torch.tensor(counts, device=payload.device)
    for piece in pieces:
        piece.values.zero_()
    # Add in rank order, so that all ranks get the same bits.
    for row in gathered:
        indices, scales, entries = _split_payload(row, total, piece_count, value_type)
        decoded = entries.to(residuals[0].dtype) * scales.repeat_interleave(lengths, output_size=total)
        for piece, budget, start in zip(pieces, counts, starts, strict=False):
            _add_at(piece.values, indices[start : start + budget], decoded[start : start + budget])
    return sent_indices


def _split_payload(
    payload: Tensor, total: int, piece_count: int, value_type: torch.dtype
) -> tuple[Tensor, Tensor, Tensor]:
    """Return views of a payload's `total` indices, its scale for each piece, and its `total` values."""
    indices_end = INDEX_BYTES * total
    indices, scales, values = payload.tensor_split([indices_end, indices_end + SCALE_BYTES * piece_count])
    return indices.view(torch.int32), scales.view(torch.float32), values.view(value_type)[:total]


def _power_of_two_scale(values: Tensor) -> Tensor:
    """Return a divisor with which float16 holds the largest value and 2**-28 of it. A power of two is exact."""
    largest = values.abs().amax().float().clamp_(min=2.0**-100)
    exponent = largest.view(torch.int32) & 0x7F800000
    return exponent.view(torch.float32) * 2.0**-14


def _add_at(target: Tensor, index: Tensor, values: Tensor) -> None:
    """Add `values` to `target` at flat indices. A payload's padding adds 0 at index 0."""
    values = values.to(target.dtype)  # the module's dtype may have changed since the residual was made
    if target.is_contiguous():
        target.view(-1).index_add_(0, index, values)
    else:
        target.add_(values.new_zeros(target.numel()).index_add_(0, index, values).view(target.shape))


class Sparsifier(Method):
    """The base class of methods that send a few elements of each matrix, and vectors uncompressed."""

    def __init__(self, density: float) -> None:
        if not 0 < density <= 1:
            raise ValueError(f"density must be a fraction above 0 and at most 1, got {density}")
        self.density = density
        self.unsent = Memory()

    def memories(self) -> Iterator[tuple[str, Memory]]:
        """Yield the `Memory` of the unsent values, with its name."""
        yield "unsent", self.unsent

    def residuals(self) -> Iterator[Tensor]:
        """Return the error-feedback residuals: the values that have not been sent yet."""
        return iter(self.unsent.kept.values())


class Chooser(Sparsifier):
    """The base class of methods in which each rank independently selects its largest elements."""

    fewest = 0
    """The minimum number of elements sent per matrix. A matrix with fewer than twice as many is sent whole."""

    def __init__(self, density: float, value_dtype: torch.dtype) -> None:
        super().__init__(density)
        if value_dtype not in VALUE_TYPES:
            raise ValueError(f"value_dtype must be {' or '.join(map(str, VALUE_TYPES))}, got {value_dtype}")
        self.value_dtype = value_dtype
        self._told = False

    def reduce(self, pieces: Sequence[Piece], wire: Wire) -> None:
        """Replace each piece by the sum of the elements that the ranks have selected (a collective call)."""
        value_dtype = wire.dtype or self.value_dtype
        sparse_pieces = [piece for piece in pieces if piece.is_matrix and piece.values.numel() >= 2 * self.fewest]
        counts = [max(self.fewest, selected_count(self.density, piece.values.numel())) for piece in sparse_pieces]
        if not self._saves_bytes(sparse_pieces, counts, wire, value_dtype):
            sparse_pieces = []
        sparse_keys = {piece.key for piece in sparse_pieces}
        dense_pieces = [piece for piece in pieces if piece.key not in sparse_keys]
        for piece in dense_pieces:
            piece.values.copy_(self.step(piece))
            if piece.key in self.unsent.kept:  # the whole residual is sent with it
                piece.values.add_(self.unsent.kept.pop(piece.key).to(piece.values.device))
        sum_uncompressed(dense_pieces, wire)
        if sparse_pieces:
            residuals = [self.unsent.of(piece).add_(self.step(piece)).view(-1) for piece in sparse_pieces]
            sent_indices = exchange(sparse_pieces, residuals, counts, wire, value_dtype)
            for piece, indices in zip(sparse_pieces, sent_indices, strict=True):
                self.sent(piece, indices)

    def step(self, piece: Piece) -> Tensor:
        """Return the values to add to a piece's residual: its gradient, unless a subclass transforms it."""
        return piece.values

    def sent(self, piece: Piece, indices: Tensor) -> None:
        """A hook for subclasses, called with the indices of the piece's elements that were sent."""

    def _saves_bytes(
        self, pieces: Sequence[Piece], counts: Sequence[int], wire: Wire, value_dtype: torch.dtype
    ) -> bool:
        """Return whether the sparse exchange sends fewer bytes than a ring all-reduce. If not, log that once."""
        lengths = [piece.values.numel() for piece in pieces]
        if self.density == 1 or not lengths:
            return False
        if max(lengths) > MAX_ELEMENTS:
            raise ValueError(
                f"a parameter has {max(lengths)} elements, but the 32-bit indices of {self.name} allow at most "
                f"{MAX_ELEMENTS}: split it, or do not compress gradients"
            )
        nbytes = payload_bytes(counts, value_dtype)
        # A gather sends the payload to size - 1 others, a ring 2 n (size - 1) / size elements.
        twice_dense_bytes = 2 * (wire.dtype or torch.float32).itemsize * sum(lengths)
        saves_bytes = nbytes * wire.size < twice_dense_bytes
        if not saves_bytes and not self._told and wire.rank == 0:
            ring_bytes = twice_dense_bytes * (wire.size - 1) // wire.size
            logger.info(
                f"{self.name} at density {self.density:g} would have each of {wire.size} ranks send "
                f"{nbytes * (wire.size - 1)} bytes and a ring all-reduce {ring_bytes}, so everything is sent, by a "
                "dense all-reduce"
            )
        self._told |= not saves_bytes
        return saves_bytes

    def update_encoding(self, density: float, dtype: torch.dtype | None) -> Encoding:
        """Return the encoding of an update as its largest elements and their coded indices."""
        return Largest(density, Values(dtype or self.value_dtype))


class TopK(Chooser):
    """Sends the largest elements of gradient plus residual, and keeps the rest as the new residual.

    - `density`: the fraction of each matrix's elements that is sent, at least one element.
    - `value_dtype`: float32, float16 or bfloat16; rounding errors also go into the residual.

    Vectors are sent uncompressed. So are matrices when that takes fewer bytes than indices and values would (for
    float32, at a density above 1 / ranks), which is logged once. See Aji and Heafield 2017, Sparse Communication for
    Distributed Gradient Descent, section 3.
    """

    name = "topk"

    def __init__(self, density: float = 0.01, value_dtype: torch.dtype = torch.float32) -> None:
        super().__init__(density, value_dtype)


class RandomK(Sparsifier):
    """Sends random elements of gradient plus residual, the same ones on all ranks, and keeps the rest.

    - `density`: the fraction of each matrix's elements that is sent, at least one element.
    - `seed`: the seed of the selection, from 0 to 2**32 - 1. It must be the same on all ranks, as no indices are sent.

    Vectors are sent uncompressed. See Stich, Cordonnier and Jaggi 2018, Sparsified SGD with Memory, section 2.
    """

    name = "randomk"

    def __init__(self, density: float = 0.01, seed: int = 0) -> None:
        super().__init__(density)
        if not 0 <= seed < 1 << 32:
            raise ValueError(f"seed must be from 0 to 2**32 - 1, got {seed}")
        self.seed, self.calls = seed, 0
        self._agreed = False

    def reduce(self, pieces: Sequence[Piece], wire: Wire) -> None:
        """Replace each piece by the sum of the selected elements over the ranks (a collective call)."""
        self._require_same_seed(wire)
        # The generator uses only 32 bits of a seed.
        generator = torch.Generator().manual_seed(crc32(f"{self.seed} {self.calls}".encode()))
        self.calls += 1
        outgoing, selections = [], []
        for piece in pieces:
            if not piece.is_matrix:
                outgoing.append(piece)
                continue
            n = piece.values.numel()
            indices = random_indices(n, selected_count(self.density, n), generator).to(piece.values.device)
            residual = self.unsent.of(piece).add_(piece.values).view(-1)
            outgoing.append(Piece(piece.key, residual[indices], True))
            selections.append((piece, indices, outgoing[-1].values))
            residual.index_fill_(0, indices, 0)
        sum_uncompressed(outgoing, wire)
        for piece, indices, values in selections:
            piece.values.zero_()
            _add_at(piece.values, indices, values)

    def _require_same_seed(self, wire: Wire) -> None:
        """Raise ValueError if the ranks would draw different indices. Only the first call communicates."""
        if self._agreed:
            return
        bounds = torch.tensor([self.seed, -self.seed, self.calls, -self.calls], dtype=torch.float64, device=HOST.name)
        max_seed, min_seed, max_calls, min_calls = wire.max(bounds).abs().long().tolist()
        if (max_seed, max_calls) != (min_seed, min_calls):
            raise ValueError(
                f"the ranks would select different elements: seeds are {min_seed} to {max_seed}, reductions so far "
                f"{min_calls} to {max_calls}; use one seed on all ranks, and load states saved at the same step"
            )
        self._agreed = True

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, for a checkpoint."""
        return {**super().state_dict(), "calls": self.calls}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resume from a `state_dict()`."""
        super().load_state_dict(state)
        self.calls = state["calls"]

    def update_encoding(self, density: float, dtype: torch.dtype | None) -> Encoding:
        """Return the encoding of an update as randomly selected elements, without indices."""
        return Sampled(density, Values(dtype or torch.float32))
