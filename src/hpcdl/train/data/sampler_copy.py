"""Copies a sampler, so that an epoch's order can be looked at without changing the epochs to come."""

from __future__ import annotations

from collections import deque
from copy import copy
from typing import Any

import numpy as np
import torch
from torch.utils.data import Sampler


class SamplerCopy:
    """A sampler with its own containers and vectors. `deepcopy` would also copy datasets, models and open files.

    `samplers` are the sampler and any that it wraps, which need not be of torch's class.
    """

    def __init__(self, samplers: list[Any], dataset: Any) -> None:
        self._samplers = samplers
        self._copies = {id(dataset): dataset}
        self.sampler = self._detached(samplers[0])

    def _detached(self, value: Any) -> Any:
        if id(value) in self._copies:
            return self._copies[id(value)]
        is_sampler = isinstance(value, Sampler) or any(value is sampler for sampler in self._samplers)
        if isinstance(value, torch.Tensor | np.ndarray) and value.ndim > 1:  # samples, rather than indices or weights
            return value
        if type(value) is torch.Tensor:
            result = value.detach().clone()
        elif is_sampler and hasattr(type(value), "__getattr__"):  # which `copy` would call on the empty object
            result = object.__new__(type(value))
            vars(result).update(vars(value))
        elif isinstance(value, list | dict | set | deque) or type(value) is np.ndarray or is_sampler:
            result = copy(value)
        else:
            return value
        self._copies[id(value)] = result
        members = result if isinstance(result, list | dict) else getattr(result, "__dict__", {})
        for key, member in [*members.items()] if isinstance(members, dict) else enumerate(members):
            if type(member) not in (int, float, str):
                members[key] = self._detached(member)
        return result
