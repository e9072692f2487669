"""Gradient tensors that stay the program's: they are copied into their bucket, and the result is copied back.

That applies to a `.grad` that the program has supplied, and with `gradient_as_bucket_view=False` to all.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.utils.weak import TensorWeakRef

from hpcdl.torch.ddp.buckets import Slot, is_in_bucket


class UserGradients:
    """The `.grad` tensors of a reducer's parameters that must not be replaced by views of its buckets."""

    def __init__(self, slots: Sequence[Slot], *, keeps_all: bool) -> None:
        self.keeps_all = keeps_all
        self.tensors: dict[int, Tensor] = {}
        """By the parameter's index, until `hand_back`."""
        self.addresses = [slot.view.data_ptr() for slot in slots]
        self._all_addresses = set(self.addresses)
        self._slots = slots
        self._owners: dict[int, int] = {}
        """The index of each of `tensors`, by its address."""
        self._last: dict[int, Any] = {}
        """Weak references to the tensors that `remember` has seen."""
        for index, slot in enumerate(slots):
            if can_take_result(slot.parameter.grad, slot.parameter):
                self.remember(index)

    def find(self) -> None:
        """Keep the gradients that are outside the buckets now: before a backward pass, they are the program's."""
        self.tensors = {}
        self._owners = {}
        gradients = [slot.parameter.grad for slot in self._slots]
        dense_gradients = [each for each in gradients if each is not None and not each.is_sparse]
        if dense_gradients and not self._all_addresses.issuperset(map(Tensor.data_ptr, dense_gradients)):
            for index in range(len(self._slots)):
                self.keep(index)

    def keep(self, index: int) -> bool:
        """Keep this parameter's current `.grad` if it can take the result, and return whether it can."""
        parameter = self._slots[index].parameter
        gradient = parameter.grad
        if gradient is None or not can_take_result(gradient, parameter):
            return False
        other = self.tensors.get(self._owners.get(gradient.data_ptr(), index))
        if other is not None and other is not self.tensors.get(index) and other.data_ptr() == gradient.data_ptr():
            gradient = parameter.grad = gradient.clone()  # autograd may give two parameters the same memory
        self._owners[gradient.data_ptr()] = index
        self.tensors[index] = gradient
        return True

    def drop_if_new(self, index: int) -> None:
        """Undo `find` for a gradient that autograd had already accumulated, unless it seems to be the program's."""
        if not self.keeps_all and self.tensors.keys() == {index} and not self.is_remembered(index):
            self.tensors = {}

    def remember(self, index: int) -> None:
        """Note which tensor is this parameter's `.grad`, without keeping it alive."""
        self._last[index] = TensorWeakRef(self._slots[index].parameter.grad)  # type: ignore[arg-type]

    def is_remembered(self, index: int) -> bool:
        """Return whether this parameter's `.grad` is still the tensor that `remember` has seen."""
        gradient = self._slots[index].parameter.grad
        return gradient is not None and index in self._last and self._last[index]() is gradient

    def rebind(self, indices: Sequence[int]) -> None:
        """Make the kept tensors `.grad` again after they were copied, so that the program cannot write to the slots."""
        for index in indices:
            if index in self.tensors and self._slots[index].holds_gradient():
                self._slots[index].parameter.grad = self.tensors[index]

    @torch.no_grad()
    def hand_back(self, *, is_reduced: bool) -> None:
        """Copy the slots to the kept tensors. Unless `is_reduced`, only the slots that have become `.grad`."""
        targets = []
        views = []
        for index, slot in enumerate(self._slots):
            target = self.tensors.get(index)
            if target is None:
                if not (self.keeps_all and slot.holds_gradient()):
                    continue
                target = torch.empty_like(slot.view)
            elif slot.parameter.grad is None or not (is_reduced or slot.holds_gradient()):
                continue
            targets.append(target)
            views.append(slot.view)
            slot.parameter.grad = target
            self.remember(index)
        self.tensors = {}
        if targets:
            torch._foreach_copy_(targets, views)

    @contextmanager
    def set_aside(self) -> Iterator[None]:
        """Inside, the gradients may be set to None. Afterwards the program's tensors are `.grad` again, unchanged."""
        self.find()
        gradients = [(self._slots[index].parameter, each) for index, each in self.tensors.items()]
        self.tensors = {}
        try:
            yield
        finally:
            for parameter, gradient in gradients:
                parameter.grad = gradient


def can_take_result(gradient: Tensor | None, parameter: Tensor) -> bool:
    """Return whether this `.grad` is an ordinary tensor outside all buckets, to which a result can be copied."""
    if gradient is None or gradient.is_sparse or gradient.requires_grad or gradient.is_inference():
        return False
    is_expanded = not gradient.is_contiguous() and 0 in gradient.stride()
    return gradient.numel() > 0 and gradient.dtype is parameter.dtype and not is_expanded and not is_in_bucket(gradient)
