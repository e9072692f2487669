"""An exponential moving average of a model's parameters."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from hpcdl.torch.optimizer_state import parameters_of


class MovingAverage(Optimizer):
    """The average that torch's `AveragedModel` takes with `get_ema_multi_avg_fn`, in at least float32.

    It is an optimiser so that its state is sharded, saved and loaded as an optimiser's. It changes no parameter.
    """

    def __init__(self, parameters: Iterable[Tensor], decay: float) -> None:
        super().__init__([each for each in parameters if each.requires_grad], {"decay": decay})

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Move the average towards the parameters. The first step takes their values."""
        weight = 1 - self.param_groups[0]["decay"]
        for each in parameters_of(self):
            if each.is_meta or torch.nn.parameter.is_lazy(each):  # of another stage, or not used so far
                continue
            state = self.state[each]
            dtype = torch.promote_types(each.dtype, torch.float32)
            if "average" in state:
                state["average"].lerp_(each.to(dtype), weight)
            else:
                state["average"] = each.to(dtype, copy=True)

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Inside, the parameters have the average's values."""
        with torch.no_grad():
            kept = {each: each.clone() for each, state in self.state.items() if state}
        try:
            self.apply()
            yield
        finally:
            _assign(kept)

    def apply(self) -> None:
        """Give the parameters the average's values for good."""
        _assign({each: state["average"] for each, state in self.state.items() if state})


@torch.no_grad()
def _assign(values: dict[Tensor, Tensor]) -> None:
    for parameter, value in values.items():
        parameter.copy_(value)
