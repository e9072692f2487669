"""Adjusts the optimiser and its learning rate to what a compression method declares that it needs."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from hpcdl.train.checkpoint.lookahead import query_resumed_state
from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from mpi4py import MPI
    from torch.optim import Optimizer

    from hpcdl.compress import Method
    from hpcdl.train.config import TrainConfig
    from hpcdl.train.config.recipe import Recipe
RELEASED_RATE = 0.001


def recipe_for(method: Method, recipe: Recipe) -> Recipe:
    """Return the recipe to use: a method that keeps momentum steps by SGD, unless another optimiser is named."""
    return replace(recipe, optimizer=recipe.optimizer or "sgd") if method.keeps_momentum else recipe


def steps_without_momentum(method: Method, recipe: Recipe) -> bool:
    """Whether the method has a constant momentum of its own, and SGD none. Otherwise it follows the optimiser."""
    return method.keeps_momentum and recipe.optimizer == "sgd" and recipe.low_momentum is None


def adjust_optimizer(method: Any, recipe: Recipe, optimizer: Optimizer) -> None:
    """If the method keeps the momentum, remove it from a new optimiser and rescale its weight decay."""
    if steps_without_momentum(method, recipe):
        for group in optimizer.param_groups:  # without momentum, the same decay would be weaker
            group |= {"momentum": 0.0, "weight_decay": group["weight_decay"] / (1 - method.momentum)}


def rate_factor(method: Method, config: TrainConfig, comm: MPI.Intracomm) -> float | None:
    """Return the method's factor of the default learning rate, if it has one (a collective call).

    Earlier releases applied signSGD's with feedback too, and their runs keep it.
    """
    if method.rate_factor != 1:
        return method.rate_factor
    factor = query_resumed_state(config, comm, lambda saved: saved.get("common", {}).get("sign_rate", RELEASED_RATE))
    return factor or 1.0


def with_rate_factor(method: Method, factor: float | None, recipe: Recipe, optimizer: Optimizer) -> Optimizer:
    """Multiply the learning rates by the factor, unless --lr has set them or Adam normalises its steps anyway."""
    groups = [group for group in optimizer.param_groups if "betas" not in group and group.get("lr") is not None]
    if factor not in (None, 1) and recipe.lr is None and groups:
        for group in groups:
            group["lr"] = group["lr"] * factor  # not in place: groups may share a tensor
        logger.info(
            "%s multiplies the optimiser's learning rate by %g, to %g: --lr sets it as it is",
            method.name,
            factor,
            groups[0]["lr"],
        )
    return optimizer
