"""Non-zero benchmark data whose sums are known, and the check of results against it.

An array repeats a short pattern, so filling and checking it needs no second array of its size.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

PERIOD = 16381  # a prime, so that a misplaced block does not line up with the pattern
LARGEST = 7  # sums of such integers are exact in bfloat16 on up to 36 ranks
DEVIATION = 1 << 10  # of float32 data, in multiples of the smallest normal number


def pattern(rank: int, dtype: torch.dtype = torch.float32) -> Tensor:
    """Return a rank's data: small multiples of the smallest normal number, which leaves sums the most room to grow.

    In float32 they are normally distributed, so that the lossless code saves as little as with gradients. All ranks
    have the same signs, as a sum that cancels could not be checked. In 16 bits they are integers, whose sums are exact.
    """
    generator = torch.Generator().manual_seed(rank)
    if dtype == torch.float32:
        signs = torch.randn(PERIOD, generator=torch.Generator().manual_seed(PERIOD)).sign()
        multiples = signs * (1 + DEVIATION * torch.randn(PERIOD, generator=generator).abs())
    else:
        multiples = torch.randint(1, LARGEST + 1, (PERIOD,), generator=generator)
    return (multiples * torch.finfo(dtype).tiny).to(dtype)


def max_sums(ranks: int, dtype: torch.dtype) -> int:
    """Return how many in-place sums in a row stay finite; each multiplies the data by the number of ranks."""
    largest = max(pattern(rank, dtype).abs().max().item() for rank in range(ranks))
    return int(math.log(torch.finfo(dtype).max / (2 * largest), max(ranks, 2)))


def summed(ranks: int, dtype: torch.dtype = torch.float32, calls: int = 1) -> Tensor:
    """Return the pattern after so many in-place sums, each rounded once."""
    total = torch.stack([pattern(rank, dtype) for rank in range(ranks)]).sum(0)
    for _ in range(calls - 1):
        total *= ranks
    return total


def fill(x: Tensor, values: Tensor) -> None:
    """Repeat the pattern over x."""
    repeats, rest = divmod(len(x), PERIOD)
    x[: repeats * PERIOD].view(repeats, PERIOD).copy_(values)
    x[repeats * PERIOD :] = values[:rest]


def matches(x: Tensor, values: Tensor, offset: int = 0) -> bool:
    """Return whether all of x repeats the pattern, starting at the offset."""
    values = values.roll(-offset)
    # Repeated float32 sums round by the order of the additions: up to 6e-8 in each of some hundred.
    rtol = 1e-4 if x.dtype == torch.float32 else 0
    pairs = ((piece, values[: len(piece)]) for piece in x.split(PERIOD))
    return all(torch.equal(a, b) or torch.allclose(a.double(), b.double(), rtol=rtol, atol=0) for a, b in pairs)
