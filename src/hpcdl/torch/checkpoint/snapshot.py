"""The copy of a state that a thread writes while training goes on."""

from __future__ import annotations

import copy
import weakref
from collections import defaultdict
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn

from hpcdl.arrays.device import HOST

Buffers = defaultdict[tuple[Any, ...], list[Tensor]]
"""Host tensors by shape, strides and dtype."""

_released: weakref.WeakKeyDictionary[nn.Module, Buffers] = weakref.WeakKeyDictionary()


class Snapshot:
    """Copies states to host memory. It reuses the model's last snapshot's, as page faults cost more than copying."""

    def __init__(self, model: nn.Module) -> None:
        owner = next(model.children(), model)  # a sharded or staged model gets a new wrapper each time
        self._owner = weakref.ref(owner)
        self._free: Buffers = _released.pop(owner, defaultdict(list))
        self._in_use: Buffers = defaultdict(list)

    def copy(self, state: Any) -> Any:
        """Return a copy of a state, which training does not change. Tied tensors stay tied."""
        return self._copied(state, {})

    def release(self) -> None:
        """Leave the memory to the model's next snapshot. The copies must not be read afterwards."""
        if (owner := self._owner()) is not None:
            _released[owner] = self._in_use
        self._free, self._in_use = defaultdict(list), defaultdict(list)

    def _copied(self, value: Any, copies: dict[object, Tensor]) -> Any:
        """Return a recursive copy. `copies` has the tensors copied so far, so that aliases share one copy."""
        if isinstance(value, Tensor) and not value.is_meta:
            key: object = id(value)
            with suppress(RuntimeError):  # a sparse tensor has no address
                key = value.device, value.data_ptr(), value.shape, value.stride(), value.dtype, value.is_conj()
            if key not in copies:
                copies[key] = self._on_host(value.detach())
            return copies[key]
        if isinstance(value, dict):
            copied = copy.copy(value)  # a module's state has attributes too
            for name, item in value.items():
                copied[name] = self._copied(item, copies)
            return copied
        if type(value) in (list, tuple, set):
            return type(value)(self._copied(item, copies) for item in value)
        return value

    def _on_host(self, tensor: Tensor) -> Tensor:
        """Return a copy on the host, in a free buffer of the last snapshot if one matches."""
        if type(tensor) is not Tensor or tensor.layout != torch.strided or tensor.is_quantized or tensor.is_nested:
            return tensor.to(HOST.name, copy=True)
        kind = tensor.shape, tensor.stride(), tensor.dtype
        with torch.inference_mode(False):  # or a later save could not write into the buffer
            free = self._free[kind]
            self._in_use[kind].append(free.pop().copy_(tensor) if free else tensor.to(HOST.name, copy=True))
        return self._in_use[kind][-1]
