"""The user's optimiser: whether its tensors may be split, and how it is run on some tensors only."""

from __future__ import annotations

import inspect
import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import numpy as np
from torch import Tensor, optim
from torch.optim import Optimizer

import hpcdl
from hpcdl.torch.objects import broadcast_optimizer_state
from hpcdl.torch.optim.fast_import import light
from hpcdl.torch.private import UNSCALES_IN_STEP, hide_from_schedulers, hooks_of, is_scheduler_wrapper

if TYPE_CHECKING:
    from mpi4py import MPI

ELEMENTWISE = (
    *(optim.SGD, optim.Adam, optim.AdamW, optim.Adamax, optim.NAdam, optim.RAdam),
    *(optim.RMSprop, optim.Adagrad, optim.Adadelta, optim.Rprop, optim.ASGD),
)
SCALARS = ("step", "mu_product", "eta", "mu")
"""The state that these keep once per tensor. For a 0-dimensional parameter, only the name shows that."""
PER_ELEMENT = (
    *("momentum_buffer", "exp_avg", "exp_avg_sq", "max_exp_avg_sq", "exp_inf", "square_avg", "grad_avg", "sum"),
    *("acc_delta", "prev", "step_size", "ax"),
)
"""The state that they keep in the parameter's shape. Any other key was added by the program."""
FORWARDED = ("step", "state_dict", "load_state_dict", "add_param_group")
NOT_FORWARDED = ("_sharded_by", UNSCALES_IN_STEP)
"""Attributes that the wrapper lacks. With the second, torch's GradScaler would leave unscaling to the step."""


def check_shardable(optimizer: Any) -> None:
    """Raise TypeError or ValueError if the optimiser cannot be sharded."""
    if not isinstance(optimizer, Optimizer):
        raise TypeError(f"optimizer must be a torch.optim.Optimizer, such as AdamW(...), got {optimizer!r}")
    if isinstance(optimizer, optim.LBFGS):
        raise TypeError("LBFGS works on all parameters at once and cannot be sharded: use DistributedOptimizer")
    if any(hasattr(optimizer, name) for name in ("synchronize", "consolidate_state_dict", "_sharded_by")):
        raise TypeError(f"this {type(optimizer).__name__} is distributed or sharded already: pass a plain optimiser")
    if any(group.get("differentiable") for group in optimizer.param_groups):
        raise ValueError("an optimiser with differentiable=True cannot be sharded")
    for name in FORWARDED:
        method = vars(optimizer).get(name)
        if method and not is_scheduler_wrapper(method):
            raise TypeError(
                f"{name} of this {type(optimizer).__name__} was replaced, and the replacement would not be called: "
                "replace that of the ShardedOptimizer instead, or register a hook"
            )


def is_elementwise(optimizer: Optimizer) -> bool:
    """Return whether each element's update depends on that element alone. A subclass may have changed that."""
    return class_of(optimizer) in ELEMENTWISE


def class_of(optimizer: Optimizer) -> type:
    """Return the optimiser's class, or its base class if it is a subclass made by `light`."""
    kind = type(optimizer)
    return kind.__bases__[0] if kind.__module__ == light.__module__ else kind


def copy_state_of_rank_0(optimizer: Optimizer, comm: MPI.Comm | None) -> None:
    """Give all ranks rank 0's options and state, if any rank has state (a collective call)."""
    if hpcdl.allreduce(np.array([any(optimizer.state.values())]), comm, op="max")[0]:
        broadcast_optimizer_state(optimizer, comm)


def forward_calls(optimizer: Optimizer, wrapper: Optimizer) -> None:
    """Redirect the optimiser's methods to its wrapper, for code that still holds the unwrapped optimiser."""
    owner = weakref.ref(wrapper)

    def forwarded(name: str) -> Callable[..., Any]:
        def method(*args: Any, **kwargs: Any) -> Any:
            if (sharded := owner()) is None:
                raise RuntimeError("this optimiser's state was sharded: keep the ShardedOptimizer, and use that")
            return getattr(sharded, name)(*args, **kwargs)

        hide_from_schedulers(method)
        return method

    vars(optimizer).update({name: forwarded(name) for name in FORWARDED}, _sharded_by=owner)


@contextmanager
def restricted(optimizer: Optimizer, tensors: Sequence[list[Tensor]]) -> Iterator[None]:
    """Temporarily give the optimiser's groups these tensors, and remove its hooks and redirected methods."""
    attributes = vars(optimizer)
    parameters = [group["params"] for group in optimizer.param_groups]
    hooks = hooks_of(optimizer)
    methods = {name: attributes.pop(name) for name in FORWARDED if name in attributes}
    attributes.update({name: OrderedDict() for name in hooks})
    for group, group_tensors in zip(optimizer.param_groups, tensors, strict=True):
        group["params"] = group_tensors
    try:
        yield
    finally:
        attributes.update(hooks, **methods)
        for group, group_tensors in zip(optimizer.param_groups, parameters, strict=False):  # loading makes new groups
            group["params"] = group_tensors


@contextmanager
def restricted_to(optimizer: Optimizer, tensors: Mapping[Tensor, Tensor]) -> Iterator[None]:
    """Like `restricted`, for only the parameters that are keys of `tensors`, each replaced by its value."""
    groups = optimizer.param_groups
    named = [(group, group["param_names"]) for group in groups if "param_names" in group]
    for group, names in named:
        group["param_names"] = [
            name for name, parameter in zip(names, group["params"], strict=False) if parameter in tensors
        ]
    try:
        with restricted(
            optimizer,
            [[tensors[parameter] for parameter in group["params"] if parameter in tensors] for group in groups],
        ):
            yield
    finally:
        for group, names in named:
            group["param_names"] = names


def step(optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
    """Run the optimiser's step without torch's global hooks, which run once around the whole sharded step."""
    method: Any = type(optimizer).step
    return (method.__wrapped__ if getattr(method, "hooked", False) else method)(optimizer, *args, **kwargs)


def takes_closure(optimizer: Optimizer) -> bool:
    """Return whether the first argument of its step is a closure, as in torch."""
    first = [*inspect.signature(type(optimizer).step).parameters.values()][1:2]
    return any("closure" in argument.name or argument.kind is argument.VAR_POSITIONAL for argument in first)
