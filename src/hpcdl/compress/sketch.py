"""Count sketches: short linear summaries of vectors that preserve their norm, and can be summed over ranks."""

from __future__ import annotations

from zlib import crc32

import torch
from torch import Tensor


class Sketch:
    """Adds a vector's elements into bins, with random signs that follow from a name, and so are the same on all ranks.

    The norm of the result is that of the vector to within about 1 / sqrt(2 bins).
    """

    def __init__(self, name: str) -> None:
        self._seed = crc32(name.encode())
        self._signs: Tensor | None = None

    def __call__(self, x: Tensor, bins: int) -> Tensor:
        """Return the sketch of a vector, always of the same length; a copy if it is no longer than `bins`."""
        if len(x) <= bins:
            return x.clone()
        if self._signs is None:
            generator = torch.Generator().manual_seed(self._seed)
            random_bits = torch.randint(2, x.shape, generator=generator, dtype=torch.int8, device=generator.device)
            self._signs = random_bits.mul_(2).sub_(1).to(x.device)
        signed = x * self._signs
        rows_end = len(x) // bins * bins
        sketch = signed[:rows_end].view(-1, bins).sum(0)
        sketch[: len(x) - rows_end] += signed[rows_end:]
        return sketch
