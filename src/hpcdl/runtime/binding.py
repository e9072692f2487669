"""Notice that an array of a persistent plan has got other memory, as by `x.data = ...`, `set_` or `resize_`."""

from __future__ import annotations

import sys
from typing import Any

from numpy import ndarray

from hpcdl import kernel
from hpcdl.errors import in_step


class Binding:
    """The arrays, or lists of arrays, that a plan was made for, and where each lay then."""

    def __init__(self, **arrays: Any) -> None:
        self._arrays = {name: x for name, x in arrays.items() if isinstance(x, ndarray | list | tuple) or _is_tensor(x)}
        self._places = {name: _place_of(x) for name, x in self._arrays.items()}
        values = tuple(self._arrays.values())
        self.guard: list[Any] = [values, kernel.fingerprint(values)]
        """The arrays and their fingerprint, or None if the kernel has none. While that is unchanged, none has moved."""

    def check(self) -> None:
        """Raise RuntimeError if an array's elements no longer lie where the plan reads or writes them."""
        values, expected = self.guard
        fingerprint = kernel.fingerprint(values)
        if fingerprint is not None and fingerprint == expected:
            return
        for name, array in self._arrays.items():
            if _place_of(array) != self._places[name]:
                message = (
                    f"the memory, size or type of {name} has changed since this plan was made, as by x.data = ..., "
                    "set_, resize_ or module.to(): make another plan, or change the values in place, as by copy_"
                )
                raise in_step(RuntimeError(message))
        self.guard[:] = values, fingerprint  # it has changed if an array was only reshaped


def _is_tensor(x: Any) -> bool:
    """Return whether x is a dense tensor."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(x, torch.Tensor) and x.layout is torch.strided


def _place_of(x: Any) -> object:
    """Return what says where the elements of x lie, in C order. Other libraries' arrays cannot move."""
    if isinstance(x, list | tuple):
        return [_place_of(each) for each in x]
    if isinstance(x, ndarray):
        order = x.size if x.flags.c_contiguous else (x.shape, x.strides)
        return x.__array_interface__["data"][0], x.dtype, order
    if _is_tensor(x):
        order = x.numel() if x.is_contiguous() else (x.shape, x.stride())
        return x.data_ptr(), x.dtype, order
    return id(x)


UNBOUND = Binding()
"""That of a plan on the library's own buffers."""
