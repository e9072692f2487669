"""The `Encoding` of each compression method: one tensor as a payload that any rank can decode alone."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from hpcdl.arrays.device import HOST
from hpcdl.compress.bits import pack, packed_bytes, unpack
from hpcdl.compress.codecs import Levels, Noise
from hpcdl.compress.method import Draw as Draw
from hpcdl.compress.method import Encoding as Encoding
from hpcdl.compress.packed import Codec
from hpcdl.compress.selection import random_indices, select_largest, selected_count

ALIGNMENT = 8
"""Each part of a message starts at a multiple of this many bytes, so that it can be viewed as any dtype."""
POWER_ITERATIONS = 2
"""A message is decoded alone, so PowerSGD has no warm start here, and takes a second iteration instead."""


def aligned(nbytes: int) -> int:
    """Round up to a multiple of `ALIGNMENT`."""
    return -(-nbytes // ALIGNMENT) * ALIGNMENT


def concat_aligned(*parts: Tensor) -> Tensor:
    """Concatenate the tensors' bytes on the host, padding each to a multiple of `ALIGNMENT`."""
    chunks = []
    for part in parts:
        data = part.reshape(-1).cpu().contiguous()
        if len(data):
            chunks += [data.view(torch.uint8), data.new_zeros(-data.nbytes % ALIGNMENT, dtype=torch.uint8)]
    return torch.cat(chunks) if chunks else torch.empty(0, dtype=torch.uint8, device=HOST.name)


def _scale_tensor(value: float) -> Tensor:
    return torch.tensor([value], dtype=torch.float64, device=HOST.name)


def _split_scale(payload: Tensor) -> tuple[float, Tensor]:
    """Return the float64 at the start of a payload, and the remaining bytes."""
    return float(payload[:8].view(torch.float64)), payload[8:]


class Values:
    """Every element, rounded to a dtype. float16 has a narrow range, so it is scaled by a power of two."""

    def __init__(self, dtype: torch.dtype) -> None:
        self.dtype, self._scaled = dtype, dtype is torch.float16

    def nbytes(self, shape: torch.Size) -> int:
        """Return the bytes of the scale and the elements."""
        return 8 * self._scaled + aligned(shape.numel() * self.dtype.itemsize)

    def encode(self, x: Tensor, draw: Draw) -> Tensor:
        """Round to the nearest value."""
        if not self._scaled:
            return concat_aligned(x.to(self.dtype))
        scale = 2.0 ** max(-126, math.frexp(float(x.abs().amax()))[1] - 15)
        return concat_aligned(_scale_tensor(scale), (x / scale).to(self.dtype))

    def decode(self, payload: Tensor, n: int, like: Tensor) -> Tensor:
        """Return the first n elements, with the dtype and device of `like`."""
        scale, data = _split_scale(payload) if self._scaled else (1.0, payload)
        values = data[: n * self.dtype.itemsize].view(self.dtype).to(like.device).to(like.dtype)
        return values * scale if self._scaled else values

    def add(self, payload: Tensor, total: Tensor, weight: float, draw: Draw) -> None:
        """Decode the payload, and add `weight` times its elements to `total`."""
        total.view(-1).add_(self.decode(payload, total.numel(), total), alpha=weight)


class Largest:
    """The elements of the largest magnitude. Their indices are Elias-Fano coded: about 2 - log2(density) bits each."""

    def __init__(self, density: float, values: Values) -> None:
        self.density, self.values = density, values

    def _layout(self, n: int) -> tuple[int, int, int]:
        """Return for `n` elements how many are sent, each index's verbatim low bits, and the bits of all indices."""
        k = selected_count(self.density, n)
        low_bits = (n // k).bit_length() - 1
        return k, low_bits, k * low_bits + k + (n >> low_bits)

    def nbytes(self, shape: torch.Size) -> int:
        """Return the bytes of the indices and the values."""
        k, _, index_bits = self._layout(shape.numel())
        return aligned(packed_bytes(index_bits, 1)) + self.values.nbytes(torch.Size([k]))

    def encode(self, x: Tensor, draw: Draw) -> Tensor:
        """Return the largest elements' indices (all low bits, then a bitmap of the high bits) and their values.

        Fewer than k elements may be selected; the payload has the same length.
        """
        x = x.view(-1)
        k, low_bits, index_bits = self._layout(x.numel())
        indices = np.sort(select_largest(x, k).cpu().numpy())
        values = x.new_zeros(k)
        values[: len(indices)] = x[torch.from_numpy(indices).to(x.device)]
        bits = np.zeros(index_bits, np.uint8)
        bits[: len(indices) * low_bits] = (indices[:, None] >> np.arange(low_bits) & 1).reshape(-1)
        bits[k * low_bits + (indices >> low_bits) + np.arange(len(indices))] = 1
        return concat_aligned(torch.from_numpy(np.packbits(bits)), self.values.encode(values, draw))

    def add(self, payload: Tensor, total: Tensor, weight: float, draw: Draw) -> None:
        """Decode the indices, and add `weight` times each value to `total` at its index."""
        k, low_bits, index_bits = self._layout(total.numel())
        bits = np.unpackbits(payload.numpy(), count=index_bits)
        set_bits = np.flatnonzero(bits[k * low_bits :])
        n = len(set_bits)
        high_parts = set_bits - np.arange(n)
        low_parts = bits[: n * low_bits].reshape(n, low_bits) @ (1 << np.arange(low_bits))
        indices = high_parts << low_bits | low_parts
        values = self.values.decode(payload[aligned(packed_bytes(index_bits, 1)) :], k, total)[:n]
        total.view(-1).index_add_(0, torch.from_numpy(indices).to(total.device), values, alpha=weight)


class Sampled:
    """Random elements, whose indices follow from the shared seed."""

    def __init__(self, density: float, values: Values) -> None:
        self.density, self.values = density, values

    def _indices(self, x: Tensor, seeds: Draw) -> Tensor:
        n = x.numel()
        generator = torch.Generator().manual_seed(seeds.shared)
        return random_indices(n, selected_count(self.density, n), generator).to(x.device)

    def nbytes(self, shape: torch.Size) -> int:
        """Return the bytes of the values."""
        return self.values.nbytes(torch.Size([selected_count(self.density, shape.numel())]))

    def encode(self, x: Tensor, draw: Draw) -> Tensor:
        """Return the values at the random indices, which the receiver derives from the same seed."""
        return self.values.encode(x.view(-1)[self._indices(x, draw)], draw)

    def add(self, payload: Tensor, total: Tensor, weight: float, draw: Draw) -> None:
        """Add `weight` times each value to `total` at its random index."""
        indices = self._indices(total, draw)
        total.view(-1).index_add_(0, indices, self.values.decode(payload, len(indices), total), alpha=weight)


class LowRank:
    """The projection of a matrix on `rank` columns that the power method finds, as two thin matrices."""

    def __init__(self, rank: int, values: Values) -> None:
        self.rank, self.values = rank, values

    def _factor_bytes(self, rows: int) -> int:
        return self.values.nbytes(torch.Size([rows, self.rank]))

    def nbytes(self, shape: torch.Size) -> int:
        """Return the bytes of both factors."""
        return self._factor_bytes(shape[0]) + self._factor_bytes(shape.numel() // shape[0])

    def encode(self, x: Tensor, draw: Draw) -> Tensor:
        """Return the left and right factors that power iteration finds from a random start."""
        matrix = x.flatten(1)
        generator = torch.Generator().manual_seed(draw.own)
        right = torch.randn(matrix.shape[1], self.rank, generator=generator, device=generator.device).to(x.device)
        for _ in range(POWER_ITERATIONS):
            column_max = right.abs().amax(0).clamp_(min=torch.finfo(right.dtype).tiny)  # products might overflow
            left = torch.linalg.qr(matrix @ (right / column_max)).Q
            right = matrix.T @ left
        return concat_aligned(self.values.encode(left, draw), self.values.encode(right, draw))

    def add(self, payload: Tensor, total: Tensor, weight: float, draw: Draw) -> None:
        """Add the product of the factors."""
        matrix = total.flatten(1)
        n, m = matrix.shape
        left_bytes = self._factor_bytes(n)
        left = self.values.decode(payload[:left_bytes], n * self.rank, total).view(n, self.rank)
        right = self.values.decode(payload[left_bytes:], m * self.rank, total).view(m, self.rank)
        matrix.add_(left @ right.T, alpha=weight)


class Blocks:
    """Every element in `bits` bits, and `scales` float32 numbers for each block, by a codec of the quantisers."""

    def __init__(self, codec: Codec, bits: int, scales: int) -> None:
        self.codec, self.bits, self.scales = codec, bits, scales

    def _block_count(self, n: int) -> int:
        return -(-n // self.codec.block)

    def nbytes(self, shape: torch.Size) -> int:
        """Return the bytes of whole blocks."""
        blocks = self._block_count(shape.numel())
        return 4 * self.scales * blocks + packed_bytes(blocks * self.codec.block, self.bits)

    def _seeded_codec(self, draw: Draw, device: torch.device) -> Codec:
        """Return the codec for encoding. A stochastic subclass seeds it from `draw`."""
        return self.codec

    def encode(self, x: Tensor, draw: Draw) -> Tensor:
        """Pad the tensor with zeros to whole blocks, and quantise it."""
        block = self.codec.block
        blocks = self._block_count(x.numel())
        valid_counts = x.new_full((1, blocks), block)
        padding = blocks * block - x.numel()
        valid_counts[0, -1] -= padding
        padded = torch.nn.functional.pad(x.view(1, -1), (0, padding))
        return self._seeded_codec(draw, x.device).encode(padded, valid_counts)[0]

    def add(self, payload: Tensor, total: Tensor, weight: float, draw: Draw) -> None:
        """Add the quantised elements."""
        n = total.numel()
        values = self.codec.decode(payload.to(total.device)[None], self._block_count(n) * self.codec.block)
        total.view(-1).add_(values[0, :n], alpha=weight)


class RandomLevels(Blocks):
    """QSGD's stochastic rounding."""

    def __init__(self, bits: int, block: int) -> None:
        super().__init__(Levels(bits, block, Noise(0)), bits, 1)

    def _seeded_codec(self, draw: Draw, device: torch.device) -> Codec:
        noise = Noise(draw.own)
        noise.begin(0, device)
        return Levels(self.bits, self.codec.block, noise)


class Ternary:
    """TernGrad's -1, 0 or 1 for each element, times the largest magnitude."""

    def __init__(self, clip: Callable[[Tensor], Tensor]) -> None:
        self._clip = clip

    def nbytes(self, shape: torch.Size) -> int:
        """Return the bytes of the scale and of two bits for each element."""
        return 8 + aligned(packed_bytes(shape.numel(), 2))

    def encode(self, x: Tensor, draw: Draw) -> Tensor:
        """Clip, and round stochastically. Return the scale, followed by two bits per element."""
        noise = Noise(draw.own)
        x = self._clip(x.view(-1))
        noise.begin(0, x.device)
        scale = float(x.abs().amax())
        codes = x.sign().mul_(noise.like(x) * scale < x.abs()).add_(1).to(torch.uint8)
        return concat_aligned(_scale_tensor(scale), pack(codes, 2))

    def add(self, payload: Tensor, total: Tensor, weight: float, draw: Draw) -> None:
        """Add the scaled signs."""
        scale, codes = _split_scale(payload)
        total.view(-1).add_(unpack(codes.to(total.device), total.numel(), 2).float().sub_(1), alpha=weight * scale)


class Shrunk:
    """An unbiased encoding times the factor that minimises its error.

    Without it the error can be larger than the tensor, and with error feedback would grow without bound.
    """

    def __init__(self, unbiased: Encoding) -> None:
        self.unbiased = unbiased

    def nbytes(self, shape: torch.Size) -> int:
        """Return the bytes of the factor and the payload."""
        return 8 + aligned(self.unbiased.nbytes(shape))

    def encode(self, x: Tensor, draw: Draw) -> Tensor:
        """Encode, and fit the factor by least squares."""
        payload = self.unbiased.encode(x, draw).cpu()
        decoded = torch.zeros_like(x)
        self.unbiased.add(payload, decoded, 1.0, draw)
        largest = decoded.abs().amax().clamp_(min=torch.finfo(x.dtype).tiny)  # squares might overflow
        decoded /= largest
        product = float((decoded * (x / largest)).sum())
        squared_norm = float(decoded.square().sum())
        return concat_aligned(_scale_tensor(product / squared_norm if squared_norm else 0.0), payload)

    def add(self, payload: Tensor, total: Tensor, weight: float, draw: Draw) -> None:
        """Add the payload times the factor."""
        factor, rest = _split_scale(payload)
        self.unbiased.add(rest[: self.unbiased.nbytes(total.shape)], total, weight * factor, draw)
