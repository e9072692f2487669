"""Sums that do not depend on their order, of terms whose size is not known beforehand.

`FixedPointSums` takes its scale from the previous step, and recomputes the terms if that does not fit. Here every
number is cut at the same binary places into bins, and a tensor's two highest bins in use are summed as integers. That
takes twice the memory, but one pass and no state. After Demmel and Nguyen 2015, Parallel Reproducible Summation.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import frexp, isfinite
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

BIN_BITS = 40
"""The width of a bin. A sum keeps at least this many bits below its tensor's largest term."""
MOST_TERMS = 2 ** (63 - BIN_BITS)
LOWEST_BIN, NOT_FINITE = -20, 100
"""The lowest bin that float64 can scale to, and a bin above all finite numbers, which marks an overflow or NaN."""


class BinnedSums:
    """This rank's part of the sums of tensors by name, on the host.

    After the last `add`, all ranks `align` to each other's `tops`, all-reduce `words`, and read each `total`.
    """

    def __init__(self, like: Mapping[str, Tensor]) -> None:
        lengths = [2 * tensor.numel() * (1 + tensor.is_complex()) for tensor in like.values()]
        flat = np.zeros(max(1, sum(lengths)), np.int64)
        self.words = torch.from_numpy(flat)
        self._words_by_name = dict(zip(like, np.split(flat, np.cumsum(lengths, dtype=int)), strict=False))
        self.tops = dict.fromkeys(like, LOWEST_BIN)
        """Each tensor's highest bin: its high words count multiples of 2**(BIN_BITS * top)."""

    def add(self, name: str, tensor: Tensor, weight: float = 1.0) -> None:
        """Add a tensor times a weight."""
        real = torch.view_as_real(tensor) if tensor.is_complex() else tensor
        with np.errstate(all="ignore"):
            values = real.detach().cpu().double().numpy().ravel() * weight
            if largest := float(np.abs(values).max(initial=0.0)):
                self.align({name: (frexp(largest)[1] - 1) // BIN_BITS if isfinite(largest) else NOT_FINITE})
            if self.tops[name] != NOT_FINITE:
                high, low = self._bins(name)
                fraction, integer = np.modf(values * 2.0 ** (-BIN_BITS * self.tops[name]))
                high += integer.astype(np.int64)
                # Rounded towards 0, so that a bin does not depend on those below it.
                low += (fraction * 2.0**BIN_BITS).astype(np.int64)

    def align(self, tops: Mapping[str, int]) -> None:
        """Raise each tensor's highest bin to that in `tops`. The words become as if it had been used from the start."""
        for name, top in tops.items():
            if (shift := top - self.tops[name]) > 0:
                high, low = self._bins(name)
                low[:] = high if shift == 1 else 0
                high[:] = 0
                self.tops[name] = top

    def total(self, name: str, out: Tensor) -> None:
        """Write a sum to a tensor. It is all NaN if a term was not finite."""
        high, low = self._bins(name)
        top = self.tops[name]
        scale = np.nan if top == NOT_FINITE else 2.0 ** (BIN_BITS * top)
        values = torch.from_numpy(high + low * 2.0**-BIN_BITS) * scale
        out.copy_((values.view(torch.complex128) if out.is_complex() else values).view(out.shape))

    def _bins(self, name: str) -> list[NDArray[Any]]:
        """Return a tensor's high words and low words."""
        return np.split(self._words_by_name[name], 2)
