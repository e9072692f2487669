"""Sleeping: between polls while a rank waits, and on purpose, to simulate stragglers."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from torch import nn

MIN_SLEEP_S, MAX_SLEEP_S = 5e-5, 1e-3
"""The bounds of the sleep between two polls."""


def poll_until(done: Callable[[], bool], meanwhile: Callable[[], bool] = lambda: False) -> None:
    """Call `meanwhile` until `done()`. While it returns False, meaning idle, sleep with exponential back-off."""
    pause_s = MIN_SLEEP_S
    while not done():
        if meanwhile():
            pause_s = MIN_SLEEP_S
        else:
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, MAX_SLEEP_S)


@dataclass(frozen=True)
class Pace:
    """The minimum duration of a step, to simulate stragglers: `step_s`, multiplied by `slow_factor` on `slow_rank`.

    Each step's duration varies at random by up to the fraction `jitter`, as a function of the seed, the rank and the
    step. A rank sleeps for the remainder of the step, so it takes no CPU time from other ranks.
    """

    step_s: float = 0.0
    slow_rank: int | None = None
    slow_factor: float = 1.0
    jitter: float = 0.0
    seed: int = 0

    def __post_init__(self) -> None:
        if not 0 <= self.step_s < math.inf:
            raise ValueError(f"step_s must be a non-negative number of seconds, such as 0.02, got {self.step_s}")
        if not 1 <= self.slow_factor < math.inf:
            raise ValueError(f"slow_factor must be at least 1, got {self.slow_factor}")
        if not 0 <= self.jitter <= 1:
            raise ValueError(f"jitter must be a fraction from 0 to 1, got {self.jitter}")
        if self.slow_rank is not None and self.slow_rank < 0:
            raise ValueError(f"slow_rank must be non-negative, got {self.slow_rank}")
        if self.slow_rank is None and self.slow_factor != 1:
            raise ValueError(f"slow_factor {self.slow_factor:g} requires slow_rank")
        if not self.step_s and (self.slow_rank is not None or self.jitter):
            raise ValueError("slow_rank and jitter require a positive step_s")

    def late(self, rank: int, step: int) -> float:
        """Return the minimum duration of this rank's step, in seconds."""
        seconds = self.step_s * (self.slow_factor if rank == self.slow_rank else 1)
        if not self.jitter:
            return seconds
        return float(seconds * (1 + self.jitter * np.random.default_rng([self.seed, rank, step]).uniform(-1, 1)))

    def wait(self, rank: int, step: int, began: float, share: float = 1.0) -> None:
        """Sleep until the fraction `share` of the step has passed since `began`, a `time.perf_counter()`."""
        remaining_s = began + share * self.late(rank, step) - time.perf_counter()
        if remaining_s > 0:
            time.sleep(remaining_s)

    def hold(self, model: nn.Module, rank: int, *, passes: int = 1) -> None:
        """Install hooks that make each forward and backward pass of `model` last at least 1 / `passes` of a step.

        The backward pass sleeps after all gradients are computed and before it returns. Under DistributedDataParallel
        that is before the reduction.
        """
        from torch.autograd.graph import register_multi_grad_hook

        began, passes_done = 0.0, 0

        def on_forward(*_: object) -> None:
            nonlocal began
            began = time.perf_counter()

        def on_gradients(*_: object) -> None:
            nonlocal passes_done
            self.wait(rank, passes_done // passes, began, 1 / passes)
            passes_done += 1

        model.register_forward_pre_hook(on_forward)
        trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
        register_multi_grad_hook(trainable, on_gradients, mode="all")
