"""Running a block again in the backward pass, and the trial of whether that gives the same result."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from hpcdl.arrays.torch import is_dtensor
from hpcdl.torch.random_states import keeping_random_states
from hpcdl.train.task.snapshot import Snapshot

TOLERANCE, COARSE_TOLERANCE = 1e-4, 2e-2
"""Relative to an output's largest element, in 32 and 16 bits: kernels may add in another order each time."""
_waiting: WeakKeyDictionary[nn.Module, WeakSet[Snapshot]] = WeakKeyDictionary()
"""Each block's passes whose backward is still to come."""


class RecomputationError(ValueError):
    """A block cannot be run again to the same result."""

    def __init__(self, name: str, problem: str, remedy: str) -> None:
        super().__init__(f"--activation-checkpointing: block {name} {problem}: {remedy}, or drop the option")


def recomputed(name: str, block: nn.Module, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
    """Return what the block's function does. In backward it runs again, from the state in which it started."""
    snapshot, first = Snapshot(block, (args, tuple(kwargs.items()))), [(args, kwargs)]

    def run(*_: Tensor) -> Any:
        if first:
            args, kwargs = first.pop()
            return function(*args, **kwargs)
        if snapshot.has_lost_input():
            raise RecomputationError(name, "has an input that is changed in place later", "pass it a clone")
        with snapshot.rewound() as (args, keywords):
            return function(*args, **dict(keywords))

    # From its arguments torch learns which devices' generators to restore.
    devices = {each.device for each in _tensors((args, kwargs, next(block.parameters(), None)))}
    result = checkpoint(run, *(torch.empty(0, device=each) for each in devices), use_reentrant=False)
    waiting = _waiting.setdefault(block, WeakSet())
    snapshot.trim([*waiting])
    waiting.add(snapshot)
    return result


def try_block(name: str, block: nn.Module, function: Callable[..., Any], args: Any, kwargs: Any) -> None:
    """Run the block's function twice from the present state. Raise RecomputationError if the results differ."""
    snapshot, results = Snapshot(block, (args, tuple(kwargs.items()))), []
    for _ in range(2):
        with keeping_random_states(), snapshot.rewound() as (inputs, keywords), torch.no_grad(), _uncached():
            results.append([each.clone() for each in _tensors(function(*inputs, **dict(keywords)))])
    if len(results[0]) != len(results[1]) or not all(map(_is_close, *results)):
        raise RecomputationError(
            f"{name} ({type(block).__name__})",
            "gives another result when it runs again, so it depends on something that cannot be restored, such as a "
            "global variable, a closure or an iterator",
            "keep that in a buffer or an attribute of the block",
        )


@contextmanager
def _uncached() -> Iterator[None]:
    """Inside, autocast keeps no weights: the real pass would get some that were cast without gradients."""
    was_enabled = torch.is_autocast_cache_enabled()
    torch.set_autocast_cache_enabled(False)
    try:
        yield
    finally:
        torch.set_autocast_cache_enabled(was_enabled)


def _tensors(value: Any) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, list | tuple | Mapping):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from _tensors(each)


def _is_close(one: Any, other: Any) -> bool:
    if is_dtensor(one):
        one, other = one.to_local(), other.to_local()
    if one.is_nested or one.layout != torch.strided or not one.is_floating_point():
        return True
    if one.shape != other.shape or not one.numel():
        return bool(one.shape == other.shape)
    is_coarse = one.element_size() < 4 or torch.is_autocast_enabled(one.device.type)
    one, other = (each.float().nan_to_num(0, 0, 0) for each in (one, other))
    return bool((one - other).abs().max() <= (COARSE_TOLERANCE if is_coarse else TOLERANCE) * one.abs().max())
