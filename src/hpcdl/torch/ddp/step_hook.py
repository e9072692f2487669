"""A hook before every optimiser's step: DistributedDataParallel does not know which one trains its module."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any, Protocol
from weakref import WeakSet

from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook


class Listener(Protocol):
    """An object that is notified before each step."""

    def before_update(self, optimizer: Optimizer) -> None:
        """Called when the gradients are there and the optimiser is about to use them."""


_listeners: WeakSet[Listener] = WeakSet()


def listen(listener: Listener) -> None:
    """Notify the listener of every optimiser's steps, for as long as it lives."""
    _install()
    _listeners.add(listener)


@cache
def _install() -> None:
    register_optimizer_step_pre_hook(_before_step)


def _before_step(optimizer: Optimizer, args: Any, kwargs: Any) -> Any:
    def notify_listeners(loss: Any) -> Any:
        for listener in list(_listeners):
            listener.before_update(optimizer)
        return loss

    return with_gradients(args, kwargs, notify_listeners) if _listeners else None


def with_gradients(args: Any, kwargs: Any, callback: Callable[[Any], Any]) -> tuple[Any, Any] | None:
    """In a step pre-hook, call `then(loss)` once the gradients exist: after each call of the closure, or else now.

    Returns what the hook must return. The optimiser gets the result of `callback` as the loss.
    """
    optimizer, first, *rest = (*args, None) if len(args) == 1 else args
    if callable(first):
        return (optimizer, lambda: callback(first()), *rest), kwargs
    if callable(closure := kwargs.get("closure")):
        return args, {**kwargs, "closure": lambda: callback(closure())}
    callback(None)
    return None
