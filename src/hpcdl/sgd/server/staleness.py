"""A server's corrections for stale gradients, which were computed from older parameters."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

import torch
from torch import Tensor

EPSILON = 1e-7
"""Added to the mean square under the root, in DC-ASGD's adaptive form."""


def staleness_aware(staleness: int) -> float:
    """Return the factor that divides the learning rate by the staleness (Zhang et al. 2015, arXiv 1511.05950)."""
    return 1 / max(1, staleness)


@dataclass
class DelayCompensation:
    """Estimates a stale gradient at the current parameters, to first order (Zheng et al. 2016, arXiv 1609.08326).

    The result is g + l * g * g * (now - then), element-wise, where `then` are the parameters from which g was computed,
    and g * g approximates the diagonal of the Hessian. l is `strength` (DC-ASGD-c, algorithm 2). With a `decay`, l is
    `strength` divided by the running root mean square of the gradients (DC-ASGD-a, section 6). The paper uses strength
    0.04 for the first variant, and strength 2 with decay 0.95 for the second.
    """

    strength: float = 0.04
    decay: float | None = None
    _mean_square: Tensor | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        if not 0 <= self.strength < math.inf:
            raise ValueError(f"strength must be a non-negative number, got {self.strength}")
        if self.decay is not None and not 0 <= self.decay < 1:
            raise ValueError(f"decay must be at least 0 and below 1, got {self.decay}")

    def __call__(self, gradient: Tensor, now: Tensor, then: Tensor) -> Tensor:
        """Return the compensated gradient."""
        square = gradient * gradient
        strength: Tensor | float = self.strength
        if self.decay is not None:
            mean_square = torch.zeros_like(square) if self._mean_square is None else self._mean_square
            self._mean_square = self.decay * mean_square + (1 - self.decay) * square
            strength = self.strength / torch.sqrt(self._mean_square + EPSILON)
        return gradient + strength * square * (now - then)
