"""Observes the arguments of torch's cross-entropy while a task's loss runs, to learn what its mean divides by."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy, nll_loss
from torch.overrides import TorchFunctionMode


class Mean(NamedTuple):
    """One call that averaged over class indices."""

    value: Tensor
    target: Tensor
    weight: Tensor | None
    ignore_index: int

    @property
    def valid(self) -> int:
        """The number of targets that are not ignored."""
        return int((self.target != self.ignore_index).sum())

    @property
    def divisor(self) -> float:
        """The divisor of the mean: the valid targets, each with the weight of its class."""
        if self.weight is None:
            return self.valid
        classes = self.target[self.target != self.ignore_index].long()
        return float(self.weight.detach()[classes].sum(dtype=torch.float64))


class CrossEntropies(TorchFunctionMode):
    """Inside, `means` collects the calls of `cross_entropy` and `nll_loss`, also by their modules, that take a mean."""

    def __init__(self) -> None:
        super().__init__()
        self.means: list[Mean] = []

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        value = func(*args, **kwargs)
        if func is cross_entropy or func is nll_loss:
            # torch hands the options on by name, but torch.compile passes them as the caller did.
            names = ("input", "target", "weight", "size_average", "ignore_index", "reduce", "reduction")
            arguments = dict(zip(names, args, strict=False)) | kwargs
            is_mean = arguments.get("reduction", "mean") == "mean" and arguments.get("size_average") is not False
            if is_mean and arguments.get("reduce") is not False and not arguments["target"].is_floating_point():
                self.means.append(
                    Mean(value, arguments["target"], arguments.get("weight"), arguments.get("ignore_index", -100))
                )
        return value
