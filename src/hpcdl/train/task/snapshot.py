"""The state from which a block's forward pass starts, kept so that the pass can be repeated without lasting effects."""

from __future__ import annotations

import random
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from copy import copy
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from hpcdl.torch.private import version
from hpcdl.train.data.randomness import get_state, set_state

SMALL_BYTES = 2**20
"""The copy of a larger buffer is kept only if the pass has changed the buffer's version."""
INTERNAL_ATTRIBUTES = {*vars(nn.Module()), "forward"} - {"training", "_buffers"}
"""A module's attributes that are left alone: sharding changes hooks and parameters between the passes."""
GLOBAL_GENERATORS = random.getstate.__self__, np.random.get_state.__self__  # type: ignore[attr-defined]
"""Those behind the functions of `random` and NumPy. torch's checkpoint restores torch's own."""


class Snapshot:
    """A block's arguments, buffers, attributes, small frozen parameters and generators.

    A repeated pass gets copies, so what it writes is dropped.
    """

    def __init__(self, block: nn.Module, arguments: Any, generators: list[Any]) -> None:
        self._tensors: dict[int, _SavedTensor] = {}
        self._arguments = _copied(arguments, self._save)
        self._inputs = [*self._tensors.values()]
        self._modules = [(module, _copied(_state(module), self._save)) for module in block.modules()]
        self._own_generators = [(generator, get_state(generator)) for generator in generators]
        self._global_generators = [(generator, get_state(generator)) for generator in GLOBAL_GENERATORS]

    def _save(self, value: Any) -> Any:
        if not _is_plain_tensor(value) or _is_trainable(value):
            return value
        if id(value) not in self._tensors:
            self._tensors[id(value)] = _SavedTensor(value)
        return self._tensors[id(value)]

    def trim(self) -> None:
        """After the pass, free the copies of inputs and large tensors that it has not changed."""
        for saved in self._tensors.values():
            if not saved.has_changed() and (saved in self._inputs or saved.alias.nbytes > SMALL_BYTES):
                saved.copy = None
        # A loader's thread may draw from a global generator, which must not be rewound without need.
        self._global_generators = [pair for pair in self._global_generators if get_state(pair[0]) != pair[1]]

    def has_lost_input(self) -> bool:
        """Return whether an input of which no copy is kept was changed in place after the pass."""
        return any(saved.copy is None and saved.has_changed() for saved in self._inputs)

    @contextmanager
    def rewound(self, on_gradient: Callable[[Tensor], None]) -> Iterator[Any]:
        """Inside, the block is in the saved state, and afterwards in the present one. Yield the arguments.

        `on_gradient` is called if a later backward pass reaches one of these arguments, attributes or parameters.
        """
        tensors = {saved: saved.tensor(is_input=saved in self._inputs) for saved in self._tensors.values()}

        stand_ins: dict[Tensor, Tensor] = {}

        def restored(value: Any) -> Any:
            if _is_trainable(value):
                return stand_ins[value] if value in stand_ins else stand_ins.setdefault(value, _stand_in(value))
            return tensors[value] if isinstance(value, _SavedTensor) else value

        with ExitStack() as undo:
            for generator, state in self._own_generators + self._global_generators:
                undo.callback(set_state, generator, get_state(generator))
                set_state(generator, state)
            for module, state in self._modules:
                undo.callback(_set_state, module, *_state(module))
                _set_state(module, *_copied(state, restored))
                trainable = {name: value for name, value in module._parameters.items() if _is_trainable(value)}
                undo.callback(module._parameters.update, trainable)
                module._parameters.update(_copied(trainable, restored))
            yield _copied(self._arguments, restored)
        for tensor in (*tensors.values(), *stand_ins.values()):
            if tensor.requires_grad:
                tensor.register_hook(on_gradient)  # type: ignore[no-untyped-call]


class _SavedTensor:
    """A tensor without its graph, which would keep that of the step before, and a copy of its values."""

    def __init__(self, tensor: Tensor) -> None:
        self.alias = tensor.detach()
        self.copy: Tensor | None = self.alias.clone()
        self._version = version(tensor)
        self._requires_grad = tensor.requires_grad
        self._is_parameter = isinstance(tensor, nn.Parameter)

    def has_changed(self) -> bool:
        return version(self.alias) != self._version

    def tensor(self, *, is_input: bool) -> Tensor:
        """Return a tensor with the saved values: a new one, but for an input that the pass only reads."""
        leaf = (self.alias if self.copy is None else self.copy).detach().requires_grad_(self._requires_grad)
        if is_input and self.copy is None:
            return leaf
        return nn.Parameter(leaf.clone(), requires_grad=False) if self._is_parameter else leaf.clone()


def _is_plain_tensor(value: Any) -> bool:
    """Return whether it is a dense tensor that a pass could write to."""
    if type(value) not in (Tensor, nn.Parameter) or value.layout != torch.strided:
        return False
    if value.is_meta or value.is_nested or value.is_quantized or value.is_inference():
        return False
    return 0 not in value.stride() and value.untyped_storage().nbytes() > 0  # sharding frees storages


def _is_trainable(value: Any) -> bool:
    return isinstance(value, nn.Parameter) and value.requires_grad and _is_plain_tensor(value)


def _stand_in(parameter: Tensor) -> Tensor:
    """Return another leaf with a parameter's memory and attributes."""
    stand_in = nn.Parameter(parameter.data)
    vars(stand_in).update(vars(parameter))
    return stand_in


def _copied(value: Any, convert: Callable[[Any], Any]) -> Any:
    """Return a copy of nested standard containers, with `convert` applied to what they hold."""
    kind = type(value)
    if kind in (dict, OrderedDict, defaultdict, Counter):
        result = copy(value)
        for key, item in value.items():
            result[key] = _copied(item, convert)
        return result
    if kind in (list, tuple):
        return kind(_copied(item, convert) for item in value)
    return copy(value) if kind in (set, deque) else convert(value)


def _state(module: nn.Module) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return a module's attributes, with its buffers, and the parameters that may serve as buffers do."""
    attributes = {name: value for name, value in vars(module).items() if name not in INTERNAL_ATTRIBUTES}
    parameters = {name: value for name, value in module._parameters.items() if _is_small_and_frozen(value)}
    return attributes, parameters


def _is_small_and_frozen(parameter: Any) -> bool:
    return _is_plain_tensor(parameter) and not parameter.requires_grad and parameter.nbytes <= SMALL_BYTES


def _set_state(module: nn.Module, attributes: dict[str, Any], parameters: dict[str, Any]) -> None:
    for name in vars(module).keys() - INTERNAL_ATTRIBUTES - attributes.keys():
        del vars(module)[name]
    vars(module).update(attributes)
    module._parameters.update(parameters)
