"""Copies of the user's optimiser that can be stepped without changing it, and the comparison of their results."""

from __future__ import annotations

import copy
import pickle
import random
import sys
import threading
import warnings
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, redirect_stdout
from typing import Any, NamedTuple, TextIO

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from hpcdl.torch.optimizer_state import parameters_of
from hpcdl.torch.private import as_plain_tensors, hooks_of
from hpcdl.torch.random_states import generator_states, keeping_random_states
from hpcdl.torch.sharded import wrapped

MIN_LR = 0.01
"""A warm-up starts at 0, where every optimiser gives the same result."""


class Outcome(NamedTuple):
    """What a copy of the optimiser has after its steps."""

    values: dict[Tensor, Tensor]
    states: dict[Tensor, Any]
    shared: dict[str, Any]
    """The result of `shared_state`, which must be the same on every rank."""
    random_states: object
    """The states of the process's random generators if the steps have changed any, else None."""


def copy_optimizer(optimizer: Optimizer, state: Mapping[Any, Any]) -> Optimizer:
    """Return a deep copy with this state, the same parameters, no hooks, and a learning rate of at least `MIN_LR`."""
    clone = object.__new__(type(optimizer))
    hooks = hooks_of(optimizer)
    attributes = {key: value for key, value in vars(optimizer).items() if key not in (*hooks, *wrapped.FORWARDED)}
    modules = [value for value in attributes.values() if isinstance(value, nn.Module)]
    memo: dict[int, Any] = {id(value): value for value in (*parameters_of(optimizer), *state, *modules)}
    memo[id(optimizer)] = clone
    vars(clone).update(copy.deepcopy(attributes | {"state": state}, memo), **{name: OrderedDict() for name in hooks})
    for group in clone.param_groups:
        if isinstance(group.get("lr"), float | int | Tensor) and group["lr"] < MIN_LR:
            group["lr"] = group["lr"] * 0 + MIN_LR
    return clone


def master_stand_in(parameter: Tensor, optimizer: Optimizer, data: Tensor) -> Tensor:
    """Return a new tensor of `data` that takes over the parameter's attributes and state, as master weights do."""
    tensor = data.detach().requires_grad_(parameter.requires_grad)
    vars(tensor).update(vars(parameter))
    if parameter in optimizer.state:
        optimizer.state[tensor] = optimizer.state.pop(parameter)
    return tensor


def cropped(tensor: Tensor, length: int) -> Tensor:
    """Return a copy with at most `length` elements in each dimension."""
    return tensor.detach()[(slice(length),) * tensor.ndim].clone()


@contextmanager
def isolated(values: Mapping[Tensor, Tensor]) -> Iterator[Callable[[], object]]:
    """Temporarily give the parameters these values and no gradients. Prints, warnings and random draws are undone.

    Yield a function that returns `Outcome.random_states`.
    """

    def assign(parameter: Tensor, data: Tensor, gradient: Tensor | None) -> None:
        with as_plain_tensors():
            parameter.grad = None
            parameter.data = data
            parameter.grad = gradient

    with (
        ExitStack() as undo,
        keeping_random_states(),
        warnings.catch_warnings(),
        redirect_stdout(_MutedStream(sys.stdout)),
    ):
        warnings.simplefilter("ignore")
        for parameter, data in values.items():
            undo.callback(assign, parameter, parameter.data, parameter.grad)
            assign(parameter, data, None)
        before = generator_states()

        def changed_generators() -> object:
            now = generator_states()
            return None if now == before else now

        yield changed_generators


class _MutedStream:
    """A stream that drops what the thread that made it writes."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._thread = threading.get_ident()

    def write(self, text: str) -> int:
        return len(text) if threading.get_ident() == self._thread else self._stream.write(text)

    def flush(self) -> None:
        self._stream.flush()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def shared_state(optimizer: Optimizer) -> dict[str, Any]:
    """Return the optimiser's attributes, options and state that belong to no parameter, keyed by a description."""
    shared = {
        f"attribute {key}": value for key, value in vars(optimizer).items() if key not in ("state", "param_groups")
    }
    shared |= {f"state[{key!r}]": value for key, value in optimizer.state.items() if not isinstance(key, Tensor)}
    for number, group in enumerate(optimizer.param_groups):
        shared |= {f"{key} of group {number}": value for key, value in group.items() if key != "params"}
    return shared


def describe_randomness(outcome: Outcome, repeat: Callable[[], Outcome]) -> str | None:
    """Return a message if the steps draw random numbers, which would differ between the ranks; else None.

    The results need not show that, as when a power iteration converges from any start. Draws that do not recur in
    `repeat` were another thread's.
    """
    if outcome.random_states and outcome.random_states == repeat().random_states:
        return "its step draws random numbers"
    return None


def describe_difference(first: Outcome, second: Outcome, parameters: Sequence[Tensor]) -> str | None:
    """Return a message if two outcomes differ in these parameters or in the shared state; else None."""
    for parameter in parameters:
        has_states = parameter in first.states and parameter in second.states
        if not _is_close(first.values[parameter], second.values[parameter]) or (
            has_states and not _is_close(first.states[parameter], second.states[parameter])
        ):
            return "the update of one tensor depends on the others, on its position, on the loss or on random numbers"
    for name in first.shared | second.shared:
        if not _is_close(first.shared.get(name), second.shared.get(name)):
            return f"its {name} depends on all tensors"
    return None


def _is_close(first: Any, second: Any, ancestors: tuple[int, ...] = ()) -> bool:
    """Compare tensors up to rounding, and containers and other objects by their contents."""
    if first is second or id(first) in ancestors:
        return True
    ancestors += (id(first),)
    if type(first) is not type(second):
        return False
    if isinstance(first, Tensor):
        has_same_type = (first.shape, first.dtype) == (second.shape, second.dtype)
        return has_same_type and torch.allclose(
            first.to_dense(), second.to_dense(), rtol=1e-6, atol=1e-12, equal_nan=True
        )
    if isinstance(first, torch.Generator):
        return first.get_state().equal(second.get_state())
    if type(first) in (random.Random, np.random.Generator, np.random.RandomState):
        return pickle.dumps(first) == pickle.dumps(second)
    if isinstance(first, dict):
        return len(first) == len(second) and all(
            key in second and _is_close(first[key], second[key], ancestors) for key in first
        )
    if isinstance(first, list | tuple):
        return len(first) == len(second) and all(_is_close(a, b, ancestors) for a, b in zip(first, second, strict=True))
    if isinstance(first, int | float | str | set):
        return first == second or repr(first) == repr(second)  # a NaN too
    return _is_close(getattr(first, "__dict__", None), getattr(second, "__dict__", None), ancestors)
