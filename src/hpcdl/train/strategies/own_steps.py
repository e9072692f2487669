"""Helpers for the strategies whose ranks compute gradients independently, without a reduction in every step."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hpcdl.torch.optim.scaler import GradScaler
from hpcdl.train.data import Batches, make_batches
from hpcdl.train.strategies.base import Strategy
from hpcdl.train.sums.rules import loss_scaler


def even_batches(strategy: Strategy, *, lockstep: bool, batch_size: Callable[[int], int] | None = None) -> Batches:
    """Return batches of which every data rank gets an equal share, however that is cut into micro-batches."""
    options: dict[str, Any] = {"batch_size": batch_size or strategy.run.growth.batch}
    options |= {"group": strategy.group, "lockstep": lockstep, "even_shares": True}
    return make_batches(strategy.task, strategy.config, strategy.data_rank, strategy.data_size, **options)


def new_length_problem(strategy: Strategy) -> str | None:
    """Return an error message if the training set has grown or shrunk, for a mode that counts its samples once."""
    samples = strategy.task.train
    if not samples.has_new_length or strategy.config.allows("data"):
        return None
    return (
        f"--mode {strategy.name} counts the training samples once, but the dataset's length has changed to "
        f"{samples.dataset_length}: keep it the same, or pass --allow data"
    )


def local_scaler(strategy: Strategy, **options: Any) -> GradScaler | None:
    """Return loss scaling for this rank alone, if the precision needs it."""
    from mpi4py import MPI

    return loss_scaler(strategy.config, MPI.COMM_SELF, **options)


def has_users_optimizer(strategy: Strategy) -> bool:
    """Return whether the optimiser is one that the user has written, which a mode must not adjust."""
    task = strategy.task
    return bool(task.optimizer and not (task.is_built_in or task.is_released or strategy.recipe.optimizer))
