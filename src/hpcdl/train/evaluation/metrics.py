"""Metrics that are no mean over batches, such as F1 and AUC."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from inspect import Parameter, signature
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hpcdl.train.evaluation.predictions import join_predictions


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
            parameter.name
            for parameter in parameters
            if parameter.default is Parameter.empty and parameter.kind is not parameter.VAR_KEYWORD
        ]
        if not self._required:
            returned = function()
            self._objects = {"": returned} if hasattr(returned, "compute") else dict(returned)
            for name, metric_object in self._objects.items():
                if not hasattr(metric_object, "update") or not hasattr(metric_object, "compute"):
                    raise TypeError(
                        f"metrics() must return objects with update and compute, got {metric_object!r} for {name!r}"
                    )
                if hasattr(metric_object, "reset"):
                    metric_object.reset()
                if isinstance(metric_object, torch.nn.Module):
                    for metric in metric_object.modules():
                        if hasattr(metric, "distributed_available_fn"):  # every rank's object sees all samples
                            vars(metric)["distributed_available_fn"] = lambda: False

    def update(self, output: Any, samples: int = 0) -> None:
        """Add what `predict` returned for one batch of this many samples."""
        output = self._as_arguments(output)
        if self._objects is None:
            self._outputs.append(output)
            self._samples.append(samples)
        for metric in (self._objects or {}).values():
            metric.update(*output)

    def _as_arguments(self, output: Any) -> tuple[Any, ...]:
        """Return a batch's predictions as arguments of `metrics`, which may also get them from a list or a dict."""
        if len(names := self._required) > 1:
            if isinstance(output, Mapping) and output.keys() >= {*names}:
                return tuple(output[name] for name in names)
            if isinstance(output, list) and len(output) == len(names):
                return tuple(output)
        return output if isinstance(output, tuple) else (output,)

    def compute(self) -> dict[str, float]:
        """Return the metrics by name. A vector gives one for each element, such as f1_0 and f1_1."""
        if self._objects is None:
            values = self._function(*join_predictions(self._outputs, self._samples))
            if not isinstance(values, Mapping):
                raise TypeError(f"metrics() must return a dict of numbers, got {type(values).__name__}")
            return dict(_flatten_metrics("", values))
        metrics: dict[str, float] = {}
        for name, metric in self._objects.items():
            value = metric.compute()
            metrics |= dict(
                _flatten_metrics(name or ("" if isinstance(value, Mapping) else type(metric).__name__), value)
            )
        return metrics


def _flatten_metrics(name: str, value: Any) -> Iterator[tuple[str, float]]:
    """Yield each number in a nested value, with its keys or indices appended to the name."""
    if isinstance(value, Tensor | np.ndarray):
        value = value.squeeze().tolist()
    if isinstance(value, Mapping | list | tuple):
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _flatten_metrics(f"{name}_{key}" if name else str(key), item)
    else:
        yield name, float(value)
