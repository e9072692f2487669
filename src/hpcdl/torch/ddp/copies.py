"""What state dicts, deep copies and pickles of the wrappers hold.

A wrapper's state dict has the keys of the wrapped module, without "module.", wherever the wrapper is nested. A copy is
made without communication, and connects later.
"""

from __future__ import annotations

import copy
import io
import pickle
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from torch import Tensor, nn

from hpcdl.torch.optimizer_state import parameters_of
from hpcdl.utils.logs import warn

INNER = "module."
KEY = -1
"""Of these hooks in a module's dicts. torch's own keys count up from 0 in each process, so a pickle's may recur."""
LOST = "lost"
"""Stands in a pickle for a communicator of some of the ranks, which cannot be restored."""


# ---- state dicts -----------------------------------------------------------------------------------------------------


def use_plain_keys(wrapper: nn.Module) -> None:
    """Register the hooks that save plain keys, and load keys with or without "module."."""
    for handle in (
        wrapper.register_state_dict_post_hook(_after_saving),  # type: ignore[no-untyped-call]
        wrapper.register_load_state_dict_pre_hook(_before_loading),  # type: ignore[no-untyped-call]
        wrapper.register_load_state_dict_post_hook(_after_loading),  # type: ignore[no-untyped-call]
    ):
        hooks = handle.hooks_dict_ref()
        hooks[KEY] = hooks.pop(handle.id)


def without_plain_keys(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Return a wrapper's attributes without the hooks of `use_plain_keys`."""
    result = dict(attributes)
    for name in filter(holds_hooks, attributes):
        result[name] = OrderedDict((key, hook) for key, hook in attributes[name].items() if key != KEY)
    return result


def holds_hooks(name: str) -> bool:
    """Return whether this attribute of a module is a dict of hooks for saving or loading."""
    return name.startswith(("_state_dict_", "_load_state_dict_")) and name.endswith("_hooks")


def with_inner_versions(wrapper: nn.Module, state: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a state with its layers' versions where a wrapper looks for them, which a hook cannot do."""
    versions = getattr(state, "_metadata", None)
    if versions is None or _has_prefix(wrapper, state):
        return state
    copied: Any = OrderedDict(state)
    copied._metadata = {f"{INNER}{path}".rstrip("."): each for path, each in versions.items()}
    return copied  # type: ignore[no-any-return]


def _after_saving(_: nn.Module, state: dict[str, Any], prefix: str, __: object) -> None:
    inner = prefix + INNER
    state.update({prefix + key.removeprefix(inner): state.pop(key) for key in list(state) if key.startswith(inner)})
    versions = getattr(state, "_metadata", {})
    wrapped = {path: versions.pop(path) for path in list(versions) if f"{path}.".startswith(inner)}
    versions.update({(prefix + f"{path}.".removeprefix(inner)).rstrip("."): each for path, each in wrapped.items()})
    if prefix:  # the outer module's loading looks them up by the layers' real paths
        versions.update(wrapped)


def _has_prefix(wrapper: Any, keys: Iterable[str]) -> bool:
    """Return whether the keys are as torch's wrapper writes them. The module's own may begin with "module." too."""
    module_keys = wrapper.module.state_dict().keys()
    state_keys = set(keys)
    stripped = {key.removeprefix(INNER) for key in state_keys}
    return stripped != state_keys and len(module_keys & stripped) >= len(module_keys & state_keys)


def _before_loading(wrapper: Any, state: dict[str, Any], prefix: str, *_: object) -> None:
    entries = {key.removeprefix(prefix): state.pop(key) for key in list(state) if key.startswith(prefix)}
    if _has_prefix(wrapper, entries):
        entries = {key.removeprefix(INNER): value for key, value in entries.items()}
    state.update({prefix + INNER + key: value for key, value in entries.items()})
    wrapper._loaded_at = prefix


def _after_loading(wrapper: Any, incompatible: Any) -> None:
    prefix = wrapper._loaded_at
    inner = prefix + INNER
    for keys in incompatible:
        keys[:] = [prefix + key.removeprefix(inner) if key.startswith(inner) else key for key in keys]


# ---- copies and pickles ----------------------------------------------------------------------------------------------


def deep_copies(state: dict[str, Any], memo: dict[int, Any]) -> dict[str, Any]:
    """Return deep copies of a wrapper's attributes. One that cannot be copied, such as a lock, is shared."""
    copies = {"_modules": copy.deepcopy(state["_modules"], memo)} if "_modules" in state else {}
    for name, value in state.items():
        memo_length = len(memo)
        try:
            copies[name] = copy.deepcopy(value, memo)
        except Exception:
            copies[name] = value
            for key in list(memo)[memo_length:]:  # half-made copies
                del memo[key]
    return copies


def _pickles(value: object) -> bool:
    """Return whether the value can be pickled. Tensors and modules in it are assumed to, and are not written."""

    class Trial(pickle.Pickler):
        def persistent_id(self, each: object) -> int | None:
            return 0 if isinstance(each, Tensor | nn.Module) else None

    try:
        Trial(io.BytesIO()).dump(value)
    except Exception:
        return False
    return True


@dataclass(frozen=True)
class Recipe:  # pickles hold this name
    """How to make an optimiser's copy reduce as the original does: `kind(copy, names, place, **options)`."""

    kind: Any
    names: list[str | None]
    """Of the parameters, in the order of the groups."""
    place: Any
    """The communicator, or for Horovod the ranks of the process set; None for all ranks."""
    options: dict[str, Any]

    def __deepcopy__(self, _: object) -> Recipe:
        return self

    def __getstate__(self) -> dict[str, Any]:
        from mpi4py import MPI

        recipe = self
        if isinstance(comm := self.place, MPI.Comm):  # mpi4py pickles only the predefined communicators
            place = None if comm.size == MPI.COMM_WORLD.size else MPI.COMM_SELF if comm.size == 1 else LOST
            recipe = replace(recipe, place=place)
        if not _pickles(self.options.get("algorithm")):
            warn("this DistributedOptimizer's algorithm cannot be pickled, so the loaded one will use 'auto'")
            recipe = replace(recipe, options=self.options | {"algorithm": "auto"})
        return vars(recipe)


def reduce_optimizer(optimizer: Any, recipe: Recipe, protocol: int) -> tuple[Any, ...]:
    """Return what `__reduce_ex__` of the optimiser's class does, changed so that the copy follows the recipe."""
    kind: Any = type(optimizer)
    create, arguments, state, *rest = (*kind.__reduce_ex__(optimizer, protocol), None, None, None)[:5]
    if state is None:
        return _complete_optimizer, (create, arguments, recipe)
    return _blank_optimizer, (create, arguments, recipe), state, *rest


def _blank_optimizer(create: Callable[..., Any], arguments: Any, recipe: Recipe) -> Any:  # pickles hold this name
    """Return an optimiser that follows the recipe once it has been given its state."""
    optimizer = create(*arguments)
    vars(optimizer)["__setstate__"] = partial(_set_state, optimizer, recipe)
    return optimizer


def _complete_optimizer(create: Callable[..., Any], arguments: Any, recipe: Recipe) -> Any:  # pickles hold this name
    """Return the copy of an optimiser whose class rebuilds it without a state."""
    optimizer = create(*arguments)
    _follow(optimizer, recipe)
    return optimizer


def _set_state(optimizer: Any, recipe: Recipe, state: Any) -> None:
    del vars(optimizer)["__setstate__"]
    optimizer.__setstate__(state)
    _follow(optimizer, recipe)


def _follow(optimizer: Any, recipe: Recipe) -> None:
    pairs = zip(recipe.names, parameters_of(optimizer), strict=False)
    named_parameters = [(name, each) for name, each in pairs if name is not None]
    recipe.kind(optimizer, named_parameters, recipe.place, **recipe.options).attach()
