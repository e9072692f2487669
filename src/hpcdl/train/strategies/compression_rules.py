"""What DGC and signSGD need of the optimiser."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from hpcdl.logs import logger
from hpcdl.train.migrations.released import of_resumed_run

if TYPE_CHECKING:
    from mpi4py import MPI
    from torch.optim import Optimizer

    from hpcdl.compress import Method
    from hpcdl.train.config import TrainConfig
    from hpcdl.train.config.recipe import Recipe

SIGN_RATE = 0.001
"""Of the default learning rate, as a sign is 1 or -1 everywhere. In 5 epochs of MNIST-5k it gave 88 %, 0.006 75 %."""


def _is_dgc(method: Method | None) -> bool:
    return method is not None and method.name == "dgc"


def recipe_for(method: Method | None, recipe: Recipe) -> Recipe:
    """Return the recipe to use: DGC steps by SGD, unless it names another optimiser."""
    return replace(recipe, optimizer=recipe.optimizer or "sgd") if _is_dgc(method) else recipe


def steps_without_momentum(method: Method | None, recipe: Recipe) -> bool:
    """Whether DGC has a constant momentum of its own, and SGD none. Otherwise DGC follows the optimiser."""
    return _is_dgc(method) and recipe.optimizer == "sgd" and recipe.low_momentum is None


def clip_norm(method: Method | None, wanted: float | None) -> float | None:
    """Return the norm to which the reduced gradient is clipped: DGC clips each rank's own instead."""
    return None if _is_dgc(method) else wanted


def adjusted(method: Any, recipe: Recipe, optimizer: Optimizer) -> Optimizer:
    """Adjust a new optimiser's groups, and return it."""
    for group in optimizer.param_groups if method else ():
        if steps_without_momentum(method, recipe):  # and so the decay would be that much weaker
            group |= {"momentum": 0.0, "weight_decay": group["weight_decay"] / (1 - method.momentum)}
    return optimizer


def sign_rate(method: Method | None, config: TrainConfig, comm: MPI.Intracomm) -> float | None:
    """Return signSGD's factor of the default learning rate, or None for another method (a collective call).

    Only a majority vote needs one. Earlier releases applied it with feedback too, and their runs continue so.
    """
    if method is None or method.name != "signsgd":
        return None
    if not getattr(method, "feedback", False):
        return SIGN_RATE
    return of_resumed_run(config, comm, lambda saved: saved.get("common", {}).get("sign_rate", SIGN_RATE)) or 1.0


def for_signs(factor: float | None, recipe: Recipe, optimizer: Optimizer) -> Optimizer:
    """Multiply the learning rates by the factor, unless --lr has set them or Adam normalises its steps anyway."""
    groups = [each for each in optimizer.param_groups if "betas" not in each and each.get("lr") is not None]
    if factor not in (None, 1) and recipe.lr is None and groups:
        for group in groups:
            group["lr"] = group["lr"] * factor  # not in place: groups may share a tensor
        logger.info(
            "signsgd multiplies the optimiser's learning rate by %g, to %g: --lr sets it as it is",
            factor,
            groups[0]["lr"],
        )
    return optimizer
