"""Notice that an array of a persistent plan has got other memory, as by `x.data = ...`, `set_` or `resize_`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from numpy import ndarray

from hpcdl import kernel
from hpcdl.errors import in_step


class Binding:
    """The arrays, or lists of arrays, that a plan was made for, and where each lay then.

    While `fingerprint()` equals `expected`, none has moved. Otherwise `check` decides.
    """

    def __init__(self, **arrays: Any) -> None:
        self._arrays = arrays
        self._places = {name: _place_of(array) for name, array in arrays.items()}
        values = tuple(arrays.values())
        is_known = kernel.fingerprint(values) is not None
        self.fingerprint: Callable[[], object] = partial(kernel.fingerprint if is_known else _place_of, values)
        self.expected = self.fingerprint()

    def check(self) -> None:
        """Raise RuntimeError if an array's elements no longer lie where the plan reads or writes them."""
        if self.fingerprint() == self.expected:
            return
        for name, array in self._arrays.items():
            if _place_of(array) != self._places[name]:
                message = (
                    f"the memory, size or type of {name} has changed since this plan was made, as by x.data = ..., "
                    "set_, resize_ or module.to(): make another plan, or change the values in place, as by copy_"
                )
                raise in_step(RuntimeError(message))
        self.expected = self.fingerprint()  # it was only reshaped


def _place_of(x: Any) -> object:
    """Return what says where the elements of x lie, in C order. Other libraries' arrays cannot move."""
    if isinstance(x, list | tuple):
        return [_place_of(each) for each in x]
    if isinstance(x, ndarray):
        order = x.size if x.flags.c_contiguous else (x.shape, x.strides)
        return x.ctypes.data, x.dtype, order
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(x, torch.Tensor) and x.layout is torch.strided:
        order = x.numel() if x.is_contiguous() else (x.shape, x.stride())
        return x.data_ptr(), x.dtype, order
    return id(x)


UNBOUND = Binding()
"""That of a plan on the library's own buffers."""
