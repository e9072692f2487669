"""The wrapper's state dict has the keys of the wrapped module, without "module.", wherever the wrapper is nested."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Mapping
from typing import Any

from torch import nn

INNER = "module."
KEY = -1
"""Of these hooks in a module's dicts. torch's own keys count up from 0 in each process, so a pickle's may recur."""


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
