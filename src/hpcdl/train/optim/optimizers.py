"""Builds the optimiser that a recipe or a task asks for."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from inspect import signature
from typing import Any

import torch
from torch import nn
from torch.optim.optimizer import Optimizer

from hpcdl.torch.ddp.parallel import DistributedDataParallel
from hpcdl.torch.optim.decay import decay_groups, one_dimensional
from hpcdl.torch.optim.fast_import import light
from hpcdl.torch.optim.joint import JointOptimizer
from hpcdl.torch.optim.lars import LARS
from hpcdl.train.config.fields import ConfigError
from hpcdl.train.config.recipe import Recipe

OPTIMIZER_DEFAULTS: dict[str, tuple[Any, float, dict[str, Any]]] = {
    "sgd": (torch.optim.SGD, 0.05, {"momentum": 0.9}),
    "adam": (torch.optim.AdamW, 0.001, {}),
    "rmsprop": (torch.optim.RMSprop, 0.001, {}),
    "adagrad": (torch.optim.Adagrad, 0.01, {}),
    "lars": (LARS, 4.0, {}),
}
"""The optimisers by name, each with its default learning rate and other arguments."""
PER_PARAMETER_KEYS = ("params", "param_names")
"""The entries of a group that have an item for each parameter."""


def make_optimizer(
    recipe: Recipe, module: nn.Module, batch: int, task_optimizer: Callable[..., Optimizer] | None = None
) -> Optimizer:
    """Return the task's optimiser with the recipe's settings, or the one that the recipe names."""
    scale = recipe.scale(batch)
    if task_optimizer and recipe.optimizer is None:
        optimizer = _call_task_optimizer(task_optimizer, module)
        if recipe.weight_decay is not None:
            _set_weight_decay(optimizer, recipe.weight_decay)
        _set_lr(optimizer, recipe.lr, scale)
    else:
        optimizer_class, lr, options = OPTIMIZER_DEFAULTS[recipe.optimizer or "adam"]
        options = options | ({"exclude_lr": recipe.exclude_lr} if optimizer_class is LARS else {})
        optimizer = light(optimizer_class)(
            decay_groups(module, recipe.weight_decay or 0.0), lr=(recipe.lr or lr) * scale, **options
        )
    if recipe.momentum is not None:
        _set_momentum(optimizer, recipe.momentum)
    return optimizer


def hyperparameters(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return a copy of each parameter group without its parameters."""
    groups = optimizer.param_groups
    return [
        {name: _copy_value(value) for name, value in group.items() if name not in PER_PARAMETER_KEYS}
        for group in groups
    ]


def changed_hyperparameters(
    groups: list[dict[str, Any]], previous_groups: list[dict[str, Any]] | None
) -> list[dict[str, Any]]:
    """Return the hyperparameters of each group that differ from its previous ones; all if those are unknown."""
    if previous_groups is None or len(previous_groups) != len(groups):
        return groups
    changes = []
    for group, old in zip(groups, previous_groups, strict=True):
        changes.append(
            {name: value for name, value in group.items() if name not in old or not _are_equal(value, old[name])}
        )
    return changes


def _copy_value(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return value.detach().clone()
    return copy(value) if isinstance(value, list | dict) else value


def _are_equal(first: Any, second: Any) -> bool:
    if isinstance(first, list | tuple) and isinstance(second, list | tuple):
        return len(first) == len(second) and all(map(_are_equal, first, second))
    if hasattr(first, "tolist") or hasattr(second, "tolist"):
        return _are_equal(*(value.tolist() if hasattr(value, "tolist") else value for value in (first, second)))
    return bool(first == second)


def argument_of(task_optimizer: Callable[..., Optimizer]) -> str:
    """Return the name of the first argument of a task's optimizer()."""
    return next(iter(signature(task_optimizer).parameters), "")


def _call_task_optimizer(task_optimizer: Callable[..., Optimizer], module: nn.Module) -> Optimizer:
    """Call a task's optimizer() with what its argument is named for: the model, named parameters or parameters."""
    model = module.module if isinstance(module, DistributedDataParallel) else module
    arguments = {"model": model, "named_parameters": [*model.named_parameters()]}
    returned: object = task_optimizer(arguments.get(argument_of(task_optimizer), model.parameters()))
    members: list[Any] = [*returned] if isinstance(returned, list | tuple) and returned else [returned]
    for member in members:
        if not isinstance(member, Optimizer):
            got = type(returned).__name__ + ("" if member is returned else f" with a {type(member).__name__}")
            raise ConfigError(f"the task's optimizer() must return a torch optimiser or a list of them, got a {got}")
    try:
        return JointOptimizer(members) if members[1:] else members[0]
    except ValueError as error:
        raise ConfigError(f"the task's optimizer(): {error}") from error


def _set_weight_decay(optimizer: Optimizer, weight_decay: float) -> None:
    """Split each parameter group into the weights, which decay, and the one-dimensional parameters, which do not."""
    groups = []
    for group in optimizer.param_groups:
        if "weight_decay" not in group:
            raise ConfigError(f"--weight-decay cannot be combined with {type(optimizer).__name__}, which has none")
        for is_vector, decay in ((False, weight_decay), (True, 0.0)):
            indices = [
                index
                for index, parameter in enumerate(group["params"])
                if parameter.requires_grad and one_dimensional(parameter) == is_vector
            ]
            lists = {key: [group[key][index] for index in indices] for key in PER_PARAMETER_KEYS if key in group}
            groups.append(group | lists | {"weight_decay": decay})
        for parameter in group["params"]:
            if not parameter.requires_grad:
                optimizer.state.pop(parameter, None)  # Adagrad makes its state at once
    optimizer.param_groups[:] = groups


def _set_lr(optimizer: Optimizer, lr: float | None, scale: float) -> None:
    """Set the first group's learning rate to `lr` times `scale`, and keep the ratios between the groups."""
    if lr is None and scale == 1:
        return
    if not (first_lr := optimizer.param_groups[0].get("lr")):
        raise ConfigError(
            f"{'--lr' if lr else '--base-batch'} scales the learning rates of the task's optimiser, so that of its "
            f"first parameter group must be above 0, got {first_lr}"
        )
    scale *= lr / first_lr if lr else 1.0
    for group in optimizer.param_groups:
        group["lr"] = group["lr"] * scale  # not in place: groups may share a tensor


def _set_momentum(optimizer: Optimizer, momentum: float) -> None:
    for group in optimizer.param_groups:
        if "betas" in group:
            group["betas"] = (momentum, *group["betas"][1:])
        elif "momentum" in group:
            group["momentum"] = momentum
        elif momentum:
            raise ConfigError(f"--momentum cannot be combined with {type(optimizer).__name__}, which has none")
