"""How the learning rate of a large batch begins: scaled with the batch, and led up to it."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from torch.optim.optimizer import Optimizer

from hpcdl.torch.versions import VERSION, version_of

type Rate = float | Tensor  # what torch lets a group have


def linear_scaled_lr(base: float, batch: int, base_batch: int = 256) -> float:
    """Return `base * batch / base_batch`: the learning rate for a global batch size, by the linear scaling rule.

    The rule (Goyal et al. 2017, arXiv 1706.02677, section 2.1) holds while the gradient changes slowly, so combine it
    with `GradualWarmup`. Raises ValueError unless all arguments are positive.
    """
    if not 0 < base < math.inf:
        raise ValueError(f"base, the learning rate for a batch of {base_batch}, must be positive, got {base}")
    if not (1 <= batch < math.inf and 1 <= base_batch < math.inf):
        raise ValueError(f"batch and base_batch must be at least 1, got {batch} and {base_batch}")
    return base * (batch / base_batch)


class GradualWarmup(LRScheduler):
    """Wraps a scheduler, and raises the learning rate linearly to its value over the first `steps` updates.

    Call `step()` after every update, and do not step the wrapped scheduler yourself. Update t, counted from 0, uses the
    wrapped scheduler's learning rates times start_factor + (1 - start_factor) t / steps; from t = steps on they are
    exactly the wrapped scheduler's. That scheduler also advances during the warm-up, so its epochs count from the start
    of the run. Momentum is not changed.

    - `scheduler`: any torch scheduler, including ReduceLROnPlateau.
    - `start_factor`: 1 / steps if None. Goyal et al. 2017 (arXiv 1706.02677, section 2.2) begin at 1 / k after scaling
      by k, that is, at the learning rate of the small batch.
    - `every`: step the wrapped scheduler once in this many updates. If it counts epochs, pass the updates per epoch.
      Arguments of `step`, such as the metric of ReduceLROnPlateau, are passed on in those steps and ignored in others.

    Do not step after an update that a loss scaler has skipped. `state_dict` includes the wrapped scheduler's state, and
    `load_state_dict` sets the learning rates, whether the optimiser is loaded before, after, or not at all.
    """

    # Without the constructor of LRScheduler, which would take the rates it finds for its own and make a first step.
    def __init__(
        self, scheduler: LRScheduler, steps: int, *, start_factor: float | None = None, every: int = 1
    ) -> None:
        if not (hasattr(scheduler, "optimizer") and hasattr(scheduler, "step")):
            raise TypeError(f"scheduler must be a torch learning-rate scheduler, got {type(scheduler).__name__}")
        if not 0 <= steps < math.inf:
            raise ValueError(f"steps must be 0 (no warm-up) or more, got {steps}")
        if start_factor is not None and not 0 <= start_factor <= 1:
            raise ValueError(f"start_factor must be from 0 to 1, got {start_factor}")
        if not 1 <= every < math.inf:
            raise ValueError(f"every must be at least 1, got {every}")
        self.optimizer, self.scheduler = scheduler.optimizer, scheduler
        self.steps, self.every = steps, every
        self.start_factor = 1 / max(steps, 1) if start_factor is None else start_factor
        self.last_epoch = 0  # torch's name for it; here it counts updates
        self._scheduled: list[Rate] = []
        self._warm()

    def step(self, *metric: Any) -> None:
        """Advance to the learning rates of the next update."""
        due = (self.last_epoch + 1) % self.every == 0
        if due and isinstance(self.scheduler, ReduceLROnPlateau) and not metric:
            raise TypeError(f"ReduceLROnPlateau is stepped after update {self.last_epoch}: give step() its metric")
        if self.last_epoch < self.steps:
            # Many schedulers compute the next rate from the one they find.
            _set_rates(self.optimizer, self._scheduled)
        self.last_epoch += 1
        if due:
            self.scheduler.step(*metric)
        self._warm()

    def _warm(self) -> None:
        if self.last_epoch < self.steps:
            factor = self.start_factor + (1 - self.start_factor) * self.last_epoch / self.steps
            self._scheduled = _rates(self.optimizer)
            _set_rates(self.optimizer, [rate * factor for rate in self._scheduled])
        self._last_lr = _rates(self.optimizer)

    def state_dict(self) -> dict[str, Any]:
        """Return the warm-up's position and settings, and the wrapped scheduler's state."""
        own = {name: value for name, value in vars(self).items() if name not in ("optimizer", "scheduler")}
        return {**own, "version": VERSION, "scheduler": self.scheduler.state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Resume from a `state_dict()`, and set its learning rates. Raises ValueError if it does not fit."""
        version_of(state_dict, "the state of GradualWarmup")
        if {*state_dict, "version"} != self.state_dict().keys():
            raise ValueError(f"this is the state of another scheduler, of {', '.join(state_dict)}: load it into that")
        if len(saved := state_dict["_last_lr"]) != (groups := len(self.optimizer.param_groups)):
            raise ValueError(f"the saved warm-up is of {len(saved)} parameter groups, this optimiser has {groups}")
        own = {name: value for name, value in state_dict.items() if name != "version"}
        self.scheduler.load_state_dict(dict(own.pop("scheduler")))  # a copy: CyclicLR takes out of what it is given
        vars(self).update(own)
        _set_rates(self.optimizer, self._last_lr)


def _rates(optimizer: Optimizer) -> list[Rate]:
    rates = (group["lr"] for group in optimizer.param_groups)
    return [rate.clone() if isinstance(rate, Tensor) else rate for rate in rates]


def _set_rates(optimizer: Optimizer, rates: Iterable[Rate]) -> None:
    # A group that was added since the rates were taken keeps its own.
    for group, rate in zip(optimizer.param_groups, rates, strict=False):
        if isinstance(group["lr"], Tensor):
            group["lr"].copy_(torch.as_tensor(rate))  # in place: a captured step reads this tensor
        else:
            group["lr"] = rate
