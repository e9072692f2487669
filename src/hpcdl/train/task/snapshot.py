"""The state from which a forward pass starts, kept so that the pass can be repeated without lasting effects."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from hpcdl.arrays.device import HOST
from hpcdl.arrays.torch import is_dtensor
from hpcdl.torch.private import version
from hpcdl.train.data.randomness import DEPTH, GENERATORS, WIDTH, get_state, set_state
from hpcdl.train.task.variables import LIBRARIES, SMALL_BYTES, Variable, is_large

INTERNAL_ATTRIBUTES = {*vars(nn.Module()), "forward"} - {"training", "_buffers"}
"""A module's attributes that are left alone: sharding changes hooks and parameters between the passes."""
_NUMPY = np.random.get_state.__self__  # type: ignore[attr-defined]
"""The generator that NumPy's global functions use."""


class Snapshot:
    """A module's attributes, buffers and parameters, its arguments, outside variables, and the global generators."""

    def __init__(
        self, module: nn.Module, arguments: Any = (), variables: Sequence[Variable] = (), *, on_host: bool = False
    ) -> None:
        """`on_host` keeps the copies out of a GPU's memory. Such a snapshot is only for `restore`."""
        self._saves_large, self._on_host = True, on_host
        self._tensors: dict[int, _SavedTensor] = {}
        self._contents: dict[int, tuple[Any, Any]] = {}
        self._generators: list[tuple[Any, Any]] = [
            (generator, _generator_state(generator)) for generator in (random, np.random)
        ]
        self._modules = [(submodule, _attributes(submodule)) for submodule in module.modules()]
        self._arguments = self._save(arguments, 0)
        self._inputs = [*self._tensors.values()]
        self._modules = [
            (submodule, {key: self._save(value, 0) for key, value in attributes.items()})
            for submodule, attributes in self._modules
        ]
        for parameter in module.parameters():
            self._save(parameter, 0)
        self._saves_large = False  # a variable may hold a whole data set
        self._variables = [(variable, self._save(variable.get(), 0)) for variable in variables]

    def trim(self, earlier: list[Snapshot], *, compares: bool, keeps_inputs: bool) -> None:
        """After the pass, free the large copies that it has not changed, and give `earlier` passes the others.

        A change is known by the tensor's version. With `compares` also by its values, for which a GPU must finish.
        """
        inputs = {*self._inputs}
        for key, saved in self._tensors.items():
            tensor = saved.tensor
            assert tensor is not None
            if saved in inputs:
                saved.final_version = version(saved.data)
            if saved in inputs or isinstance(tensor, nn.Parameter) or is_large(saved.data):
                if saved.has_versioned_change() or (compares and saved.has_other_values()):
                    for other in (snapshot._tensors.get(key) for snapshot in earlier):
                        if other and other.values is None and other.data.is_set_to(saved.data):
                            other.values = saved.values
                elif not (keeps_inputs and saved in inputs):
                    saved.values = None
            if tensor.grad_fn is not None:
                saved.tensor = None  # else each step's graph would keep that of the step before
        # A loader's thread may draw from a global generator, which must not be rewound without need.
        self._generators[:2] = [
            (generator, state) for generator, state in self._generators[:2] if _generator_state(generator) != state
        ]

    def has_unversioned_change(self) -> bool:
        """Before `trim`: return whether a parameter or a large tensor was changed without a new version."""
        for saved in self._tensors.values():
            is_checked = isinstance(saved.tensor, nn.Parameter) or is_large(saved.data)
            if is_checked and not saved.has_versioned_change() and saved.has_other_values():
                return True
        return False

    def has_changed_input(self) -> bool:
        """Return whether an input was changed in place after the pass."""
        return any(saved.is_overwritten for saved in self._inputs)

    def has_lost_input(self) -> bool:
        """Return whether an input of which no copy is kept was changed in place."""
        return any(saved.values is None and version(saved.data) != saved.version for saved in self._inputs)

    @contextmanager
    def rewound(self) -> Iterator[Any]:
        """Restore the snapshot inside, and the present state on exit. Yield the arguments."""
        with ExitStack() as undo:
            yield self._rewind({saved: saved.rewind(undo) for saved in self._tensors.values()}, undo)

    def restore(self) -> None:
        """Restore the snapshot permanently. It must not have been trimmed."""
        for saved in self._tensors.values():
            saved.restore()
        self._rewind({saved: saved.tensor for saved in self._tensors.values()}, ExitStack())

    def _rewind(self, tensors: dict[_SavedTensor, Any], undo: ExitStack) -> Any:
        """Restore all state but the tensors' values, and return the arguments. `undo` gets the callbacks to revert."""
        for owner, state in self._generators:
            undo.callback(_set_generator_state, owner, _generator_state(owner))
            _set_generator_state(owner, state)
        for container, items in self._contents.values():
            undo.callback(_restore_items, container, _copy_items(container))
            _restore_items(container, _with_tensors(items, tensors))
        for module, attributes in self._modules:
            undo.callback(_set_attributes, module, _attributes(module))
            _set_attributes(module, {key: _with_tensors(value, tensors) for key, value in attributes.items()})
        for variable, value in self._variables:
            undo.callback(variable.set, variable.get())
            variable.set(_with_tensors(value, tensors))
        return _with_tensors(self._arguments, tensors)

    def _save(self, value: Any, depth: int) -> Any:
        """Record what is mutable in a value, and return the value with a `_SavedTensor` for each tensor."""
        if value is None or isinstance(value, int | float | str | nn.Module) or depth > DEPTH:
            return value
        if isinstance(value, Tensor):
            if id(value) not in self._tensors and _can_copy(value) and (self._saves_large or not is_large(value)):
                self._tensors[id(value)] = _SavedTensor(value, self._on_host)
            return self._tensors.get(id(value), value)
        if isinstance(value, tuple):
            return _rebuild_tuple(value, [self._save(item, depth + 1) for item in value])
        if isinstance(value, GENERATORS):
            if not isinstance(value, random.SystemRandom):
                self._generators.append((value, _generator_state(value)))
        elif isinstance(value, np.ndarray):
            if value.flags.writeable and value.nbytes <= SMALL_BYTES:
                self._contents[id(value)] = value, _copy_items(value)
        elif isinstance(value, list | dict | set | deque):
            if id(value) not in self._contents:
                self._contents[id(value)] = value, (items := _copy_items(value))
                if len(items) <= WIDTH:
                    self._contents[id(value)] = value, self._save(items, depth - isinstance(value, dict))
        elif isinstance(value, SimpleNamespace) or str(type(value).__module__).partition(".")[0] not in LIBRARIES:
            self._save(getattr(value, "__dict__", None), depth + 1)
        return value


class _SavedTensor:
    """A tensor, its memory and a copy of its values. A recomputation gets a new leaf for one that autograd made."""

    def __init__(self, tensor: Tensor, on_host: bool) -> None:
        self.tensor: Tensor | None = tensor
        self.data, self.version, self.requires_grad = tensor.detach(), version(tensor), tensor.requires_grad
        self.values: Tensor | None = None
        if 0 not in tensor.stride():  # an expanded one cannot be written to
            self.values = self.data.to(HOST.name, copy=True) if on_host else self.data.clone()
        self.final_version: int | None = None
        """An input's version at the end of the pass."""

    @property
    def is_overwritten(self) -> bool:
        return self.final_version not in (None, version(self.data))

    def has_versioned_change(self) -> bool:
        assert self.tensor is not None
        return version(self.data) != self.version or not self.tensor.is_set_to(self.data)

    def has_other_values(self) -> bool:
        return self.values is not None and not torch.equal(self.data, self.values)

    def rewind(self, undo: ExitStack) -> Tensor:
        """Return a tensor with the saved values. If that overwrites the original, `undo` can revert it."""
        tensor, values = self.tensor, self.values
        if tensor is None or tensor.grad_fn is not None or self.is_overwritten:
            with torch.enable_grad():
                leaf = (self.data if values is None else values).detach().requires_grad_(self.requires_grad)
                return leaf if values is None else leaf.clone()
        if values is not None:
            # In the same memory, so that backward sees later writes through .data, as it does without recomputation.
            undo.callback(setattr, tensor, "data", tensor.data)
            undo.callback(self.data.data.copy_, self.data.clone())
            self.restore()
        return tensor

    def restore(self) -> None:
        if self.tensor is not None and self.values is not None:
            self.data.data.copy_(self.values)
            if self.tensor.grad_fn is None:
                self.tensor.data = self.data


def _can_copy(tensor: Tensor) -> bool:
    if nn.parameter.is_lazy(tensor) or is_dtensor(tensor) or tensor.layout != torch.strided:
        return False
    is_special = tensor.is_meta or tensor.is_nested or tensor.is_quantized or tensor.is_inference()
    is_wrapper = type(tensor).__torch_dispatch__ is not Tensor.__torch_dispatch__
    return not (is_special or is_wrapper) and tensor.untyped_storage().nbytes() > 0  # sharding frees storages


def _with_tensors(value: Any, tensors: dict[_SavedTensor, Tensor]) -> Any:
    """Return a value with each `_SavedTensor` replaced by its entry in `tensors`."""
    if isinstance(value, tuple):
        return _rebuild_tuple(value, [_with_tensors(item, tensors) for item in value])
    return tensors[value] if isinstance(value, _SavedTensor) else value


def _rebuild_tuple(original: tuple[Any, ...], items: list[Any]) -> Any:
    """Return a tuple of the original's type with these items; the original itself if they are the same objects."""
    if all(new is old for new, old in zip(items, original, strict=True)):
        return original
    return getattr(original, "_make", type(original))(items)


def _copy_items(container: Any) -> Any:
    if isinstance(container, np.ndarray):
        return container.copy()
    return tuple(container.items() if isinstance(container, dict) else container)


def _restore_items(container: Any, items: Any) -> None:
    """Give a container these items in place, unless it has the same objects already."""
    if isinstance(container, np.ndarray):
        container[...] = items
    elif isinstance(container, dict):
        if [(key, id(value)) for key, value in container.items()] != [(key, id(value)) for key, value in items]:
            container.clear()
            for key, value in items:  # a Counter's update would count the pairs
                container[key] = value
    elif [*map(id, container)] != [*map(id, items)]:
        container.clear()
        (container.update if isinstance(container, set) else container.extend)(items)


def _attributes(module: nn.Module) -> dict[str, Any]:
    return {key: value for key, value in vars(module).items() if key not in INTERNAL_ATTRIBUTES}


def _set_attributes(module: nn.Module, attributes: dict[str, Any]) -> None:
    for key in vars(module).keys() - INTERNAL_ATTRIBUTES - attributes.keys():
        del vars(module)[key]
    vars(module).update(attributes)


def _generator_state(generator: Any) -> Any:
    if generator is np.random:
        return get_state(_NUMPY)
    return random.getstate() if generator is random else get_state(generator)


def _set_generator_state(generator: Any, state: Any) -> None:
    if generator is random:
        random.setstate(state)
    else:
        set_state(generator, state)
