"""A reducer's hooks on parameters, which other reducers and the user may have hooks on too."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from torch import Tensor
from torch.utils.hooks import unserializable_hook

from hpcdl.torch.private import LeafHook

_all: weakref.WeakSet[ParameterHooks] = weakref.WeakSet()


class ParameterHooks:
    """Calls a function once a parameter's gradient has been accumulated.

    That keeps no parameter alive, and the hooks are removed when this object is gone.
    """

    def __init__(self, function: Callable[[Tensor], None]) -> None:
        self._function = function
        self.on_arrival: Callable[[int, Tensor], None] | None = None
        """If set before `add`, it is called with `id(parameter)` and each gradient, before that is accumulated."""
        self._hooked: dict[int, tuple[weakref.ref[Tensor], list[Any]]] = {}
        self._pre_accumulate_hooks: dict[int, LeafHook] = {}
        self._guarded: dict[LeafHook, Tensor] = {}
        self._trainable: set[int] = set()
        _all.add(self)
        weakref.finalize(self, _remove, self._hooked).atexit = False

    def add(self, parameters: Iterable[Tensor]) -> None:
        """Hook these trainable parameters, each once."""
        self._trainable = set()
        for parameter in parameters:
            self._hook(parameter)
            self._trainable.add(id(parameter))

    def add_before(self, parameters: Iterable[Tensor], function: Callable[[int, Tensor], None]) -> None:
        """Until `remove_before`, also call `function(id(parameter), gradient)` before a gradient is accumulated."""
        for parameter in parameters:
            if (hook := self._pre_accumulate_hooks.get(id(parameter))) is None:
                hook = self._pre_accumulate_hooks[id(parameter)] = LeafHook(partial(function, id(parameter)))
            hook.attach(parameter)
            self._guarded[hook] = parameter

    def remove_before(self) -> None:
        """Remove the hooks that `add_before` has attached, which run before a gradient is accumulated."""
        while self._guarded:
            hook, parameter = self._guarded.popitem()
            hook.detach(parameter)

    def add_frozen(self, parameters: Iterable[Tensor]) -> None:
        """Hook these frozen parameters. torch keeps such a hook, but accepts it only while a gradient is required."""
        for parameter in parameters:
            if (parameter.is_floating_point() or parameter.is_complex()) and not parameter.is_inference():
                self._hook(parameter.requires_grad_(True))
                parameter.requires_grad_(False)

    def remove(self) -> None:
        """Remove the hooks of `add` and `add_frozen`."""
        _remove(self._hooked)
        self._trainable.clear()

    def _hook(self, parameter: Tensor) -> None:
        """Register the function on a parameter, unless it already has it."""
        if (known := self._hooked.get(id(parameter))) is None or known[0]() is not parameter:
            handles = [parameter.register_post_accumulate_grad_hook(self._function)]  # type: ignore[no-untyped-call]
            if self.on_arrival:
                hook = unserializable_hook(partial(self.on_arrival, id(parameter)))  # type: ignore[no-untyped-call]
                handles.append(parameter.register_hook(hook))  # type: ignore[no-untyped-call]
            self._hooked[id(parameter)] = weakref.ref(parameter), handles

    def others_may_write(self, parameter: Tensor) -> bool:
        """Return whether a later hook of this parameter, or another reducer, may still modify its gradient.

        Call it from the parameter's hook. If it returns True, the parameter's bucket must not start yet.
        """
        _, (handle, *_) = self._hooked[id(parameter)]
        # Nested wrappers have several reducers of the same gradients.
        is_shared = any(other is not self and not self._trainable.isdisjoint(other._trainable) for other in list(_all))
        last_hook_id = next(reversed(handle.hooks_dict_ref()))
        return is_shared or last_hook_id != handle.id


def _remove(hooked: dict[int, tuple[weakref.ref[Tensor], list[Any]]]) -> None:
    while hooked:
        _, (_, handles) = hooked.popitem()
        for handle in handles:
            handle.remove()
