"""Top-k within chunks, with values of a few bits and short indices."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from hpcdl.arrays.device import device_of
from hpcdl.compress.bits import WIDTHS, pack, packed_bytes, unpack
from hpcdl.compress.dense import sum_uncompressed
from hpcdl.compress.method import Piece
from hpcdl.compress.sparse import Sparsifier, selected_count
from hpcdl.compress.wire import Wire

VALUE_BITS = (1, 2, 4)
MAX_CHUNK = 1 << 16
LEVEL_DTYPE = torch.bfloat16
"""The type of a chunk's mean magnitudes on the wire. It has float32's range, so it needs no scale."""


class Layout(NamedTuple):
    """A matrix as `rows` chunks of `length` elements, of each of which `k` are sent in `bits` bits."""

    rows: int
    length: int
    k: int
    bits: int

    @property
    def low_bits(self) -> int:
        """The number of an index's low bits that are sent verbatim."""
        return (self.length // self.k).bit_length() - 1

    @property
    def bitmap_bits(self) -> int:
        """The length of a chunk's Elias-Fano bitmap, in which the i-th index sets bit i + (its high bits)."""
        return self.k + (self.length - 1 >> self.low_bits)

    @property
    def field_widths(self) -> list[int]:
        """The fields into which an element's low bits, level and sign are split, as `pack` takes only a few widths."""
        remaining = self.low_bits + self.bits
        widths = list[int]()
        while remaining:
            widths.append(max(width for width in WIDTHS if width <= remaining))
            remaining -= widths[-1]
        return widths

    @property
    def section_bytes(self) -> list[int]:
        """The bytes of the chunks' magnitudes, of their bitmaps, and of each field."""
        level_bytes = self.rows * 2 ** (self.bits - 1) * LEVEL_DTYPE.itemsize
        bitmap_bytes = packed_bytes(self.rows * self.bitmap_bits, 1)
        field_bytes = [packed_bytes(self.rows * self.k, width) for width in self.field_widths]
        return [level_bytes, bitmap_bytes, *field_bytes]


class Chunks(NamedTuple):
    """The `Encoding` of `ChunkedTopK`."""

    density: float
    bits: int
    chunk: int

    def layout(self, n: int) -> Layout:
        """Return how `n` elements are split into chunks of equal length."""
        rows = -(-n // self.chunk)
        length = -(-n // rows)
        return Layout(rows, length, selected_count(self.density, length), self.bits)

    def nbytes(self, shape: torch.Size) -> int:
        """Return the length of a payload."""
        return sum(self.layout(shape.numel()).section_bytes)

    def encode(self, x: Tensor, draw: object = None) -> Tensor:
        """Return the payload of each chunk's largest elements: mean magnitudes, index bitmaps, then packed codes.

        An element's code holds, from the top, its index's low bits, its magnitude's level and its sign.
        """
        rows, length, k, bits = layout = self.layout(x.numel())
        padding = rows * length - x.numel()
        padded = torch.nn.functional.pad(x.view(-1), (0, padding)) if padding else x
        chunks = padded.view(rows, length)
        index = _top_k_indices(chunks.abs(), k)
        values = chunks.gather(1, index)
        magnitudes = values.abs()
        level = torch.zeros_like(index)
        for depth in range(bits - 1):  # split each group of magnitudes at its mean
            level = 2 * level + (magnitudes > _group_means(magnitudes, level, 2**depth).gather(1, level))
        bitmap = torch.zeros(rows, layout.bitmap_bits, dtype=torch.uint8, device=x.device)
        bitmap.scatter_(1, (index >> layout.low_bits) + torch.arange(k, device=x.device), 1)
        levels = _group_means(magnitudes, level, 2 ** (bits - 1)).to(LEVEL_DTYPE)
        parts = [levels.view(-1).view(torch.uint8), pack(bitmap.view(-1), 1)]
        code = (index << bits | level << 1 | (values < 0)).view(-1)
        for width in layout.field_widths:
            parts.append(pack((code & 2**width - 1).to(torch.uint8), width))
            code = code >> width
        return torch.cat(parts)

    def add(self, payload: Tensor, total: Tensor, weight: float, draw: object = None) -> None:
        """Decode a payload of `encode`, and add `weight` times its elements to the contiguous tensor `total`."""
        n = total.numel()
        device = total.device
        rows, length, k, bits = layout = self.layout(n)
        levels, bitmap, *fields = payload.to(device).split_with_sizes(layout.section_bytes)
        code = torch.zeros(rows * k, dtype=torch.int32, device=device)
        for field, width in reversed([*zip(fields, layout.field_widths, strict=True)]):
            code = code << width | unpack(field, len(code), width)
        code = code.view(rows, k)
        row = torch.arange(rows, device=device)[:, None]
        set_bits = _nonzero_indices(unpack(bitmap, rows * layout.bitmap_bits, 1)).view(rows, k)
        index = set_bits.sub_(row * layout.bitmap_bits).sub_(torch.arange(k, device=device)) << layout.low_bits
        index.add_(code >> bits).add_(row * length)
        levels = levels.clone().view(LEVEL_DTYPE).view(rows, -1).to(total.dtype)  # a copy, as its address may be odd
        values = torch.stack([levels, -levels], 2).view(rows, -1).gather(1, (code & 2**bits - 1).long())
        if rows * length > n:
            values.masked_fill_(index >= n, 0)
            index.clamp_(max=n - 1)
        total.view(-1).index_add_(0, index.view(-1), values.view(-1), alpha=weight)


def _nonzero_indices(bits: Tensor) -> Tensor:
    """Return the indices of the ones in a uint8 vector of bits. On a CPU, NumPy is several times faster."""
    if device_of(bits).is_host:
        return torch.from_numpy(np.flatnonzero(bits.numpy().view(bool)))
    return bits.nonzero()


def _top_k_indices(magnitudes: Tensor, k: int) -> Tensor:
    """Return the indices of the k largest values of each row, in ascending order."""
    if not device_of(magnitudes).is_host:
        return magnitudes.topk(k, sorted=False).indices.sort().values
    # NumPy's partition is vectorised: with it a CPU takes a third of the time of torch's topk.
    rows = magnitudes.numpy()
    selected = rows >= np.partition(rows, -k)[:, -k, None]
    for tied_row in np.flatnonzero(np.count_nonzero(selected, 1) != k):
        selected[tied_row] = False
        selected[tied_row, magnitudes[tied_row].topk(k, sorted=False).indices.numpy()] = True
    return torch.from_numpy(np.flatnonzero(selected).reshape(-1, k) % rows.shape[1])


def _group_means(magnitudes: Tensor, group_ids: Tensor, group_count: int) -> Tensor:
    """Return each row's mean magnitude per group. It uses masks, as a scatter-add is not reproducible on a GPU."""
    masks = [group_ids == index for index in range(group_count)]
    weights = (mask / mask.sum(1, keepdim=True).clamp(min=1) for mask in masks)
    return torch.stack([(magnitudes * weight).sum(1) for weight in weights], 1)


class ChunkedTopK(Sparsifier):
    """Sends the largest elements of each chunk in a few bits each, with error feedback.

    - `density`: the fraction of each chunk that is sent, at least one element.
    - `value_bits`: 1, 2 or 4. They encode the sign, and select one of a few mean magnitudes of the chunk.
    - `chunk`: the maximum number of elements in a chunk, up to 65,536.
    - `decay`: the residual is multiplied by this before each use. Below 1, old errors fade.

    An index takes about 2 - log2(density) bits, so the defaults send half a bit per element of a matrix. Vectors are
    sent uncompressed. Rounding errors also go into the residual. Based on SparseLoCo, arXiv 2508.15706.
    """

    name = "chunked"

    def __init__(self, density: float = 1 / 16, value_bits: int = 2, chunk: int = 4096, decay: float = 1.0) -> None:
        super().__init__(density)
        if type(value_bits) is not int or value_bits not in VALUE_BITS:
            raise ValueError(f"value_bits must be 1, 2 or 4, got {value_bits!r}")
        if type(chunk) is not int or not 1 <= chunk <= MAX_CHUNK:
            raise ValueError(f"chunk must be an integer from 1 to {MAX_CHUNK}, got {chunk!r}")
        if not 0 <= decay <= 1:
            raise ValueError(f"decay must be from 0 to 1, got {decay!r}")
        self.value_bits, self.chunk, self.decay = value_bits, chunk, decay

    def encoding(self) -> Chunks:
        """Return the encoding of a single matrix with these options."""
        return Chunks(self.density, self.value_bits, self.chunk)

    def reduce(self, pieces: Sequence[Piece], wire: Wire) -> None:
        """Replace each piece by the sum of the ranks' compressed values (a collective call)."""
        sum_uncompressed([piece for piece in pieces if not piece.is_matrix], wire)
        matrices = [piece for piece in pieces if piece.is_matrix and piece.values.numel()]
        if not matrices:
            return
        encoding = self.encoding()
        local_payloads = []
        for piece in matrices:
            residual = self.unsent.of(piece).mul_(self.decay).add_(piece.values)
            local_payloads.append(encoding.encode(residual))
            encoding.add(local_payloads[-1], residual, -1)
            residual.nan_to_num_(0, 0, 0)  # the sum reports an overflow; in the residual it would persist
        gathered = wire.gather(matrices[0].key, torch.cat(local_payloads))
        for piece, payloads in zip(matrices, gathered.split_with_sizes([*map(len, local_payloads)], 1), strict=True):
            total = piece.values.new_zeros(piece.values.shape)
            for payload in payloads:  # in rank order, so that all ranks get the same bits
                encoding.add(payload, total, 1)
            piece.values.copy_(total)
