"""The codecs of the quantising methods: a few bits per element and scales per block. See `packed.Codec`."""

from __future__ import annotations

from typing import Any
from zlib import crc32

import torch
from torch import Tensor

from hpcdl.compress.bits import pack, unpack

SEED_STRIDE = 65_537
"""The distance between the generator seeds of consecutive seeds. Up to this many ranks get distinct streams."""


class Noise:
    """A stream of uniform random numbers that differs between ranks, and resumes from a checkpoint."""

    def __init__(self, seed: int) -> None:
        if type(seed) is not int or not 0 <= seed < 2**32:
            raise ValueError(f"seed must be an integer from 0 to {2**32 - 1}, got {seed!r}")
        self._seed = seed
        self._state: Tensor | None = None
        self._generator: torch.Generator | None = None

    def begin(self, rank: int, device: torch.device) -> None:
        """Create this rank's generator on `device`, continuing from any earlier state. Call it before `like`."""
        if self._generator is not None and self._generator.device == device:
            return
        state = self.state_dict()["state"]
        self._generator = torch.Generator(device).manual_seed(self._seed * SEED_STRIDE + rank)
        if state is None:
            return
        if state.shape == self._generator.get_state().shape:
            self._generator.set_state(state.cpu())
        else:  # this device type has another algorithm, so derive a seed from the state
            self._generator.manual_seed(crc32(state.cpu().numpy().tobytes()))

    def like(self, x: Tensor) -> Tensor:
        """Return uniform float32 numbers in [0, 1), in the shape of `x`."""
        assert self._generator is not None
        return torch.rand(x.shape, generator=self._generator, device=x.device)

    def state_dict(self) -> dict[str, Any]:
        """Return the generator's state."""
        return {"state": self._state if self._generator is None else self._generator.get_state()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Store a state, from which the next `begin` continues."""
        self._state, self._generator = state["state"], None


class Means:
    """1-bit SGD's codec: each element's sign, and for each block the means of its negative and its other elements."""

    def __init__(self, block: int) -> None:
        self.block = block

    def encode(self, x: Tensor, valid_counts: Tensor) -> Tensor:
        """Return two float32 means per block, followed by one bit per element."""
        blocks = x.view(*valid_counts.shape, self.block)
        non_negative = blocks >= 0
        padding = self.block - valid_counts
        non_negative_count = non_negative.sum(-1, dtype=torch.float32) - padding
        non_negative_mean = blocks.clamp(min=0).sum(-1) / non_negative_count.clamp(min=1)
        negative_mean = blocks.clamp(max=0).sum(-1) / (valid_counts - non_negative_count).clamp(min=1)
        means = torch.stack((non_negative_mean, negative_mean), -1)
        return _join_payload(means, pack(non_negative.view(x.shape), 1))

    def decode(self, payload: Tensor, n: int) -> Tensor:
        """Return for each element its block's mean of the elements with the same sign."""
        means, codes = _split_payload(payload, 2 * (n // self.block))
        non_negative_mean, negative_mean = means.view(len(means), -1, 2).unbind(-1)
        values = unpack(codes, n, 1).float()
        # torch.where takes five times as long. The last bit may differ from the mean, but not between ranks.
        blocks = values.view(len(codes), -1, self.block)
        blocks.mul_((non_negative_mean - negative_mean)[..., None]).add_(negative_mean[..., None])
        return values


class Signs:
    """signSGD's codec: each element's sign (+ for zero), times its block's mean magnitude if `scaled`."""

    def __init__(self, block: int, *, scaled: bool) -> None:
        self.block, self._scaled = block, scaled

    def encode(self, x: Tensor, valid_counts: Tensor) -> Tensor:
        """Return one float32 scale per block if scaled, followed by one bit per element."""
        bits = pack(x >= 0, 1)
        if not self._scaled:
            return bits
        mean_magnitudes = x.view(*valid_counts.shape, self.block).abs().sum(-1) / valid_counts.clamp(min=1)
        return _join_payload(mean_magnitudes, bits)

    def decode(self, payload: Tensor, n: int) -> Tensor:
        """Return +1 or -1 for each element, times its block's scale if scaled."""
        scales, codes = _split_payload(payload, n // self.block if self._scaled else 0)
        signs = unpack(codes, n, 1).float().mul_(2).sub_(1)
        if self._scaled:
            signs.view(len(codes), -1, self.block).mul_(scales[..., None])
        return signs


class Levels:
    """QSGD's codec: unbiased stochastic rounding to 2**bits - 1 levels between minus and plus the block's 2-norm."""

    def __init__(self, bits: int, block: int, noise: Noise) -> None:
        if bits not in (2, 4, 8):
            raise ValueError(f"bits must be 2, 4 or 8, got {bits!r}")
        self.block, self._bits, self._noise = block, bits, noise
        self.levels = 2 ** (bits - 1) - 1
        """The number of positive levels."""

    def encode(self, x: Tensor, valid_counts: Tensor) -> Tensor:
        """Return one float32 norm per block, followed by each element's level, counted from the lowest."""
        blocks = x.view(*valid_counts.shape, self.block)
        # Divide by the largest magnitude first, since the squares could overflow float32.
        largest = blocks.abs().amax(-1, keepdim=True)
        ratios = blocks / torch.where(largest > 0, largest, 1)
        norm = torch.linalg.vector_norm(ratios, dim=-1, keepdim=True)
        unrounded = ratios.abs().mul_(self.levels / norm.clamp(min=1)).clamp_(max=self.levels)
        level = unrounded.floor()
        level += self._noise.like(unrounded) < unrounded.sub_(level)
        codes = level.copysign_(ratios).add_(self.levels).to(torch.uint8)
        return _join_payload((norm * largest).squeeze(-1), pack(codes.view(x.shape), self._bits))

    def decode(self, payload: Tensor, n: int) -> Tensor:
        """Return each element's signed level, scaled by its block's norm."""
        norms, codes = _split_payload(payload, n // self.block)
        values = unpack(codes, n, self._bits).float().sub_(self.levels)
        values.view(len(codes), -1, self.block).mul_((norms / self.levels)[..., None])
        return values


def _join_payload(scales: Tensor, codes: Tensor) -> Tensor:
    """Concatenate each row's float32 scales and packed codes, as bytes."""
    return torch.cat((scales.reshape(len(codes), -1).contiguous().view(torch.uint8), codes), -1)


def _split_payload(payload: Tensor, scale_count: int) -> tuple[Tensor, Tensor]:
    """Split each row into its `scale_count` float32 scales and its packed codes."""
    # Copy, as a row may be misaligned for float32; flatten, as empty rows have no stride that `view` accepts.
    scale_bytes = payload[:, : 4 * scale_count].clone(memory_format=torch.contiguous_format).view(-1)
    return scale_bytes.view(torch.float32).view(len(payload), scale_count), payload[:, 4 * scale_count :]
