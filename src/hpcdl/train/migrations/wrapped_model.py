"""Supports task functions that use `model.module`: release b8bc976 passed them the data-parallel wrapper."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from hpcdl.train.strategies.base import Strategy
from hpcdl.train.task.loss import accuracy, cross_entropy


class _Unwrapping:
    """A task function that gets the wrapper once it has asked the model for `module`."""

    def __init__(self, function: Callable[[Any, Any], Any], wrapper: Any) -> None:
        self._function, self._wrapper, self._needs_wrapper = function, wrapper, False

    def __call__(self, model: Any, batch: Any) -> Any:
        """Call the function with the model, and from its first AttributeError for `module` on with the wrapper."""
        wrapper = self._wrapper
        if model is not wrapper.module:
            return self._function(model, batch)
        if not self._needs_wrapper:
            try:
                return self._function(model, dict(batch) if type(batch) is dict else batch)
            except AttributeError as error:
                if error.name != "module" or error.obj is not model:
                    raise
                self._needs_wrapper = True
        wrapper.training = model.training
        return self._function(wrapper, batch)


def offer_wrapper(strategy: Strategy, wrapper: Any) -> None:
    """Have the task's own functions called with the wrapper if they ask the model for `module`."""
    names = [name for name in ("loss", "measure") if getattr(strategy.host_task, name) not in (cross_entropy, accuracy)]
    if names:
        for attribute in ("task", "host_task"):
            task = getattr(strategy, attribute)
            setattr(
                strategy,
                attribute,
                replace(task, **{name: _Unwrapping(getattr(task, name), wrapper) for name in names}),
            )
