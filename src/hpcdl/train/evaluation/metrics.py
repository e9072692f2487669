"""Metrics that are no mean over batches, such as F1 and AUC."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from inspect import Parameter, signature
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hpcdl.train.evaluation.predictions import joined


class WholeSetMetrics:
    """Feeds the predictions for all test samples to a task's `metrics`.

    `metrics(predictions, targets)` gets them joined by sample. `metrics()` returns objects with `update` and `compute`,
    such as those of torchmetrics, which get them batch by batch.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function
        self._outputs: list[tuple[Any, ...]] = []
        self._samples: list[int] = []
        self._objects: dict[str, Any] | None = None
        parameters = signature(function).parameters.values()
        self._required = [
            each.name for each in parameters if each.default is Parameter.empty and each.kind is not each.VAR_KEYWORD
        ]
        if not self._required:
            made = function()
            self._objects = {"": made} if hasattr(made, "compute") else dict(made)
            for name, each in self._objects.items():
                if not hasattr(each, "update") or not hasattr(each, "compute"):
                    raise TypeError(f"metrics() must return objects with update and compute, got {each!r} for {name!r}")
                if hasattr(each, "reset"):
                    each.reset()
                for metric in each.modules() if isinstance(each, torch.nn.Module) else ():
                    if hasattr(metric, "distributed_available_fn"):  # every rank's object sees all samples
                        vars(metric)["distributed_available_fn"] = lambda: False

    def update(self, output: Any, samples: int = 0) -> None:
        """Add what `predict` returned for one batch of this many samples."""
        output = self._arguments(output)
        if self._objects is None:
            self._outputs.append(output)
            self._samples.append(samples)
        for each in (self._objects or {}).values():
            each.update(*output)

    def _arguments(self, output: Any) -> tuple[Any, ...]:
        """A function of several arguments may also get them from a list, or by name from a dict."""
        if len(names := self._required) > 1:
            if isinstance(output, Mapping) and output.keys() >= {*names}:
                return tuple(output[name] for name in names)
            if isinstance(output, list) and len(output) == len(names):
                return tuple(output)
        return output if isinstance(output, tuple) else (output,)

    def compute(self) -> dict[str, float]:
        """Return the metrics by name. A vector gives one for each element, such as f1_0 and f1_1."""
        if self._objects is None:
            values = self._function(*joined(self._outputs, self._samples))
            if not isinstance(values, Mapping):
                raise TypeError(f"metrics() must return a dict of numbers, got {type(values).__name__}")
            return dict(_numbers("", values))
        found: dict[str, float] = {}
        for name, each in self._objects.items():
            value = each.compute()
            found |= dict(_numbers(name or ("" if isinstance(value, Mapping) else type(each).__name__), value))
        return found


def _numbers(name: str, value: Any) -> Iterator[tuple[str, float]]:
    if isinstance(value, Tensor | np.ndarray):
        value = value.squeeze().tolist()
    if isinstance(value, Mapping | list | tuple):
        for key, each in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _numbers(f"{name}_{key}" if name else str(key), each)
    else:
        yield name, float(value)
