"""Direct calls of torch's fused Adam and AdamW kernels, one for each tile (a cache-sized part of a shard).

Each tile evicts the interpreter from the cache, so calling the optimiser's `step` for each would add a third to the
time.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, optim
from torch.optim import Optimizer

from hpcdl.torch.private import fused_adam_kernel
from hpcdl.torch.sharded.wrapped import class_of


class Operand(NamedTuple):
    """A vector to update, with the number of its parameter group. The gradient need not hold its values yet."""

    group: int
    values: Tensor
    gradient: Tensor


def is_plain_fused_adam(optimizer: Optimizer) -> bool:
    """Return whether the optimiser's step does nothing but count and call its kernel, once it has its state."""
    if class_of(optimizer) not in (optim.Adam, optim.AdamW) or {"grad_scale", "found_inf"} & vars(optimizer).keys():
        return False
    return all(group["fused"] and not any(map(torch.is_tensor, group["betas"])) for group in optimizer.param_groups)


def begin_step(optimizer: Optimizer, tiles: Sequence[Sequence[Operand]]) -> list[list[Callable[[], None]]] | None:
    """Increment the step counts, and return each tile's kernel calls. Return None if any state is still missing."""
    kernels = [_adam_kernel(group) for group in optimizer.param_groups]
    calls: list[list[Callable[[], None]]] = []
    steps = []
    for operands in tiles:
        arguments: dict[int, tuple[list[Tensor], ...]] = {}
        for group, values, gradient in operands:
            if not (state := optimizer.state.get(values)):
                return None
            if group not in arguments:
                arguments[group] = [], [], [], [], [], []
            parameters, gradients, exp_avgs, exp_avg_sqs, max_exp_avg_sqs, state_steps = arguments[group]
            parameters.append(values)
            gradients.append(gradient)
            exp_avgs.append(state["exp_avg"])
            exp_avg_sqs.append(state["exp_avg_sq"])
            if optimizer.param_groups[group]["amsgrad"]:
                max_exp_avg_sqs.append(state["max_exp_avg_sq"])
            state_steps.append(state["step"])
            steps.append(state["step"])
        calls.append([partial(kernels[group], *lists) for group, lists in arguments.items()])
    if steps:
        torch._foreach_add_(steps, 1)  # in a single call, as torch's optimisers do
    return calls


def _adam_kernel(group: dict[str, Any]) -> Callable[..., None]:
    """Return torch's fused kernel with a parameter group's options bound."""
    beta1, beta2 = group["betas"]
    options = {name: group[name] for name in ("lr", "weight_decay", "eps", "amsgrad", "maximize")}
    return partial(fused_adam_kernel(decoupled=group["decoupled_weight_decay"]), beta1=beta1, beta2=beta2, **options)
