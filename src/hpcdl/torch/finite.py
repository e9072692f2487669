"""A fast check of a tensor for inf and nan."""

from __future__ import annotations

from torch import Tensor


def is_finite(gradient: Tensor) -> bool:
    """Return whether a dense or sparse tensor has no inf and no nan."""
    values = gradient._values() if gradient.is_sparse else gradient
    return bool(values.sum().isfinite() or values.isfinite().all())  # a sum is many times faster, but may overflow
