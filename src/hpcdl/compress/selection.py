"""Which elements of a vector a sparsifier sends: the largest, or random ones."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor

# Below this, sorting is as fast as looking at a sample.
MIN_SAMPLED_LENGTH = 1 << 14
# So many of a sample lie above the threshold: it is known to an eighth then, and lands within the bounds below.
SAMPLES_ABOVE_THRESHOLD = 64
MAX_ROUNDS = 10
# What is longer than 32 MiB, malloc gets from the system anew each time, and page by page: 40 ms for 10 million
# elements, as long as all the rest.
CHUNK_LENGTH = 1 << 22
# To find the largest of a row takes a third of the time of comparing each of its elements with the threshold.
ROW_LENGTH = 64


def selected_count(density: float, n: int) -> int:
    """How many of n elements are sent: rounded up, so that it is never none of some."""
    # 0.07 * 100 is above 7 in floating point, and yet 7 are meant.
    return min(n, math.ceil(density * n * (1 - 1e-12)))


def select_largest(x: Tensor, k: int) -> Tensor:
    """The indices of about k elements of a vector with the largest magnitudes, and never more than k.

    A sample tells the threshold; sorting all would take longer than sending them. It is lowered where fewer than 0.8 k
    lie above it, and what is above k is cut off exactly. (Lin et al., Deep Gradient Compression, 2018, section 3.)
    """
    n = len(x)
    if k >= n:
        return torch.arange(n, device=x.device)
    if n < MIN_SAMPLED_LENGTH:
        return x.abs().topk(k, sorted=False).indices
    sample_size = min(max(n // 100, SAMPLES_ABOVE_THRESHOLD * n // k), n // 10)
    # Odd, so that it does not meet the same columns of a matrix in each row.
    sample = x[:: n // sample_size | 1].abs()
    threshold = float(sample.topk(max(1, k * len(sample) // n), sorted=False).values.min())
    find = _row_search(x) if 2 * ROW_LENGTH * k <= n else partial(_indices_above, x)
    for _ in range(MAX_ROUNDS):
        indices = find(threshold)
        if len(indices) >= 0.8 * k or not threshold:
            break
        threshold *= 0.8
    # A threshold alone would take all of what is equal.
    return indices if len(indices) <= k else indices[x[indices].abs().topk(k, sorted=False).indices]


def _indices_above(x: Tensor, threshold: float) -> Tensor:
    """Where x is not 0 and as large as the threshold."""
    indices = []
    for start in range(0, max(1, len(x)), CHUNK_LENGTH):
        chunk = x[start : start + CHUNK_LENGTH]
        indices.append((chunk.abs() >= threshold if threshold else chunk != 0).nonzero().view(-1).add_(start))
    return torch.cat(indices)


def _row_search(x: Tensor) -> Callable[[float], Tensor]:
    """What `_above` gives for a threshold that few elements reach: only the rows with such a one are looked through."""
    rows_end = len(x) // ROW_LENGTH * ROW_LENGTH
    rows, tail = x[:rows_end].view(-1, ROW_LENGTH), x[rows_end:]
    row_max = torch.maximum(rows.amax(1), rows.amin(1).neg_())

    def find(threshold: float) -> Tensor:
        row_indices = _indices_above(row_max, threshold)
        hits = _indices_above(rows[row_indices].view(-1), threshold)
        indices = row_indices[hits // ROW_LENGTH].mul_(ROW_LENGTH).add_(hits % ROW_LENGTH)
        return torch.cat([indices, _indices_above(tail, threshold).add_(rows_end)])

    return find


def random_indices(n: int, k: int, generator: torch.Generator) -> Tensor:
    """k random indices below n in rising order: one of each k-th part, as a permutation of n would cost more than k."""
    bounds = torch.arange(k + 1, device=generator.device) * n // max(k, 1)
    uniform = torch.rand(k, dtype=torch.float64, generator=generator, device=generator.device)
    return bounds[:-1] + (uniform * bounds.diff()).long()
