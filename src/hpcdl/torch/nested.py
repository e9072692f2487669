"""Tensors inside lists, tuples and dicts, and their way between devices."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import dataclass
from operator import is_
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils.rnn import PackedSequence

from hpcdl.arrays.device import device_of

MOVABLE: Any = Tensor, PackedSequence


@dataclass
class Downloaded:
    """The host's copy of a tensor on a GPU. Unpickling the tensor itself would open the sender's GPU."""

    tensor: Tensor


def moved(value: Any, device: torch.device) -> Any:
    """Return the value with all its tensors on the device."""
    return mapped(value, lambda each: each.to(device) if isinstance(each, MOVABLE) else each)


def downloaded(value: Any) -> Any:
    """Return the value with a `Downloaded` in place of each tensor on a GPU."""
    return mapped(
        value, lambda each: Downloaded(each.cpu()) if isinstance(each, Tensor) and not device_of(each).is_host else each
    )


def uploaded(value: Any, device: torch.device) -> Any:
    """Undo `downloaded`, onto this device."""
    return mapped(value, lambda each: each.tensor.to(device) if isinstance(each, Downloaded) else each)


def mapped(value: Any, function: Callable[[Any], Any], leaf: type = PackedSequence) -> Any:
    """Apply the function to the leaves, and to tuples of the class `leaf`.

    A container in which nothing changes stays the same object.
    """
    if not isinstance(value, list | tuple | dict) or isinstance(value, leaf):
        return function(value)
    old = value.values() if isinstance(value, dict) else value
    new = [mapped(each, function, leaf) for each in old]
    if all(map(is_, old, new)):
        return value
    if isinstance(value, tuple):
        return type(value)(*new) if hasattr(value, "_fields") else type(value)(new)
    changed = copy.copy(value)
    for key, each in zip(value if isinstance(value, dict) else range(len(new)), new, strict=True):
        changed[key] = each
    return changed
