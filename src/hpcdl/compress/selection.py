"""Which elements of a vector a sparsifier sends: the largest, or random ones."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor

# For shorter vectors, an exact top-k is as fast as sampling.
MIN_SAMPLED_LENGTH = 1 << 14
# With this many samples above it, the threshold's count is accurate to an eighth, which is usually enough.
SAMPLES_ABOVE_THRESHOLD = 64
MAX_ROUNDS = 10
# malloc maps blocks above 32 MiB anew each time. For 10 million elements the page faults take 40 ms,
# as long as all the rest, so long vectors are searched in chunks.
CHUNK_LENGTH = 1 << 22
# Finding a row's maximum takes a third of the time of comparing each element with the threshold.
ROW_LENGTH = 64


def selected_count(density: float, n: int) -> int:
    """Return how many of `n` elements are sent at this density, rounded up."""
    # In floating point 0.07 * 100 is above 7, but must give 7.
    return min(n, math.ceil(density * n * (1 - 1e-12)))


def select_largest(x: Tensor, k: int) -> Tensor:
    """Return the indices of about k, and at most k, elements of a vector with the largest magnitudes.

    An exact top-k would take longer than sending everything, so a threshold is estimated from a sample. It is lowered
    while fewer than 0.8 k elements reach it, and any excess over k is removed exactly (Lin et al. 2018, Deep Gradient
    Compression, section 3).
    """
    n = len(x)
    if k >= n:
        return torch.arange(n, device=x.device)
    if n < MIN_SAMPLED_LENGTH:
        return x.abs().topk(k, sorted=False).indices
    sample_size = min(max(n // 100, SAMPLES_ABOVE_THRESHOLD * n // k), n // 10)
    # An odd stride avoids sampling the same columns in each row of a matrix.
    sample = x[:: n // sample_size | 1].abs()
    threshold = float(sample.topk(max(1, k * len(sample) // n), sorted=False).values.min())
    find = _row_search(x) if 2 * ROW_LENGTH * k <= n else partial(_indices_above, x)
    for _ in range(MAX_ROUNDS):
        indices = find(threshold)
        if len(indices) >= 0.8 * k or not threshold:
            break
        threshold *= 0.8
    # Many elements may tie at the threshold.
    return indices if len(indices) <= k else indices[x[indices].abs().topk(k, sorted=False).indices]


def _indices_above(x: Tensor, threshold: float) -> Tensor:
    """Return the indices of the non-zero elements whose magnitude is at least `threshold`."""
    indices = []
    for start in range(0, max(1, len(x)), CHUNK_LENGTH):
        chunk = x[start : start + CHUNK_LENGTH]
        indices.append((chunk.abs() >= threshold if threshold else chunk != 0).nonzero().view(-1).add_(start))
    return torch.cat(indices)


def _row_search(x: Tensor) -> Callable[[float], Tensor]:
    """Return a faster `_indices_above(x, threshold)` for high thresholds, which skips rows with a smaller maximum."""
    rows_end = len(x) // ROW_LENGTH * ROW_LENGTH
    rows = x[:rows_end].view(-1, ROW_LENGTH)
    tail = x[rows_end:]
    row_max = torch.maximum(rows.amax(1), rows.amin(1).neg_())

    def find(threshold: float) -> Tensor:
        row_indices = _indices_above(row_max, threshold)
        hits = _indices_above(rows[row_indices].view(-1), threshold)
        indices = row_indices[hits // ROW_LENGTH].mul_(ROW_LENGTH).add_(hits % ROW_LENGTH)
        return torch.cat([indices, _indices_above(tail, threshold).add_(rows_end)])

    return find


def random_indices(n: int, k: int, generator: torch.Generator) -> Tensor:
    """Return k ascending random indices below n, one from each of k equal ranges. A permutation would cost O(n)."""
    bounds = torch.arange(k + 1, device=generator.device) * n // max(k, 1)
    uniform = torch.rand(k, dtype=torch.float64, generator=generator, device=generator.device)
    return bounds[:-1] + (uniform * bounds.diff()).long()
