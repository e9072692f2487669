"""Which elements of a vector a sparsifier sends: the largest, or random ones."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor

# Below this, sorting is as fast as looking at a sample.
FEW = 1 << 14
# So many of a sample lie above the threshold: it is known to an eighth then, and lands within the bounds below.
ABOVE = 64
ROUNDS = 10
# What is longer than 32 MiB, malloc gets from the system anew each time, and page by page: 40 ms for 10 million
# elements, as long as all the rest.
AT_ONCE = 1 << 22
# To find the largest of a row takes a third of the time of comparing each of its elements with the threshold.
ROW = 64


def count(density: float, n: int) -> int:
    """How many of n elements are sent: rounded up, so that it is never none of some."""
    # 0.07 * 100 is above 7 in floating point, and yet 7 are meant.
    return min(n, math.ceil(density * n * (1 - 1e-12)))


def select(x: Tensor, k: int) -> Tensor:
    """The indices of about k elements of a vector with the largest magnitudes, and never more than k.

    A sample tells the threshold; sorting all would take longer than sending them. It is lowered where fewer than 0.8 k
    lie above it, and what is above k is cut off exactly. (Lin et al., Deep Gradient Compression, 2018, section 3.)
    """
    n = len(x)
    if k >= n:
        return torch.arange(n, device=x.device)
    if n < FEW:
        return x.abs().topk(k, sorted=False).indices
    sampled = min(max(n // 100, ABOVE * n // k), n // 10)
    # Odd, so that it does not meet the same columns of a matrix in each row.
    sample = x[:: n // sampled | 1].abs()
    threshold = float(sample.topk(max(1, k * len(sample) // n), sorted=False).values.min())
    find = _in_rows(x) if 2 * ROW * k <= n else partial(_above, x)
    for _ in range(ROUNDS):
        above = find(threshold)
        if len(above) >= 0.8 * k or not threshold:
            break
        threshold *= 0.8
    # A threshold alone would take all of what is equal.
    return above if len(above) <= k else above[x[above].abs().topk(k, sorted=False).indices]


def _above(x: Tensor, threshold: float) -> Tensor:
    """Where x is not 0 and as large as the threshold."""
    found = []
    for start in range(0, max(1, len(x)), AT_ONCE):
        part = x[start : start + AT_ONCE]
        found.append((part.abs() >= threshold if threshold else part != 0).nonzero().view(-1).add_(start))
    return torch.cat(found)


def _in_rows(x: Tensor) -> Callable[[float], Tensor]:
    """What `_above` gives for a threshold that few elements reach: only the rows with such a one are looked through."""
    whole = len(x) // ROW * ROW
    rows, rest = x[:whole].view(-1, ROW), x[whole:]
    largest = torch.maximum(rows.amax(1), rows.amin(1).neg_())

    def find(threshold: float) -> Tensor:
        row = _above(largest, threshold)
        at = _above(rows[row].view(-1), threshold)
        inside = row[at // ROW].mul_(ROW).add_(at % ROW)
        return torch.cat([inside, _above(rest, threshold).add_(whole)])

    return find


def draw(n: int, k: int, random: torch.Generator) -> Tensor:
    """k random indices below n in rising order: one of each k-th part, as a permutation of n would cost more than k."""
    borders = torch.arange(k + 1, device=random.device) * n // max(k, 1)
    uniform = torch.rand(k, dtype=torch.float64, generator=random, device=random.device)
    return borders[:-1] + (uniform * borders.diff()).long()
