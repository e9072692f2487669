"""What strategies share whose ranks compute gradients on their own, without a reduction in every step."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from hpcdl.torch.exact.replay import seed_all
from hpcdl.torch.optim.scaler import GradScaler
from hpcdl.train.data import Batches, MicroBatch, make_batches
from hpcdl.train.ranks.placement import total_of
from hpcdl.train.strategies.rules import loss_scaler

if TYPE_CHECKING:
    from hpcdl.train.strategies.base import Strategy


def even_batches(strategy: Strategy, *, lockstep: bool, batch_size: Callable[[int], int] | None = None) -> Batches:
    """Return batches of which every data rank gets an equal share, however that is cut into micro-batches."""
    options: dict[str, Any] = {"batch_size": batch_size or strategy.run.growth.batch}
    options |= {"group": strategy.group, "lockstep": lockstep, "even_shares": True}
    return make_batches(strategy.task, strategy.config, strategy.data_rank, strategy.data_size, **options)


def own_scaler(strategy: Strategy, **options: Any) -> GradScaler | None:
    """Return loss scaling for this rank alone, if the precision needs it."""
    from mpi4py import MPI

    return loss_scaler(strategy.config, MPI.COMM_SELF, **options)


def accumulate(
    strategy: Strategy, micro_batches: Iterable[MicroBatch], samples: float, *, seeded: bool = False
) -> tuple[float, float]:
    """Add the micro-batches' gradients, weighted as parts of a batch of `samples`, to those of the model.

    Return the sum of the losses of their valid targets, and the number of those. With `seeded`, random numbers follow
    from each micro-batch's seed.
    """
    loss, values, count = strategy.loss, [], 0.0
    for micro in micro_batches:
        if seeded:
            seed_all(micro.seed)
        value, targets = strategy.backward(micro, samples)  # type: ignore[arg-type]
        values.append(value)
        count += targets
    return total_of(values) * samples * loss.targets_per_sample, count


def correct(strategy: Strategy, samples: float, count: float) -> None:
    """Make the accumulated gradient that of the mean over valid targets, given that `samples` had `count` of them."""
    factor = strategy.loss.correction(samples, count)  # type: ignore[arg-type]
    if factor != 1:
        strategy.learner.scale_gradients(factor)


def has_users_optimizer(strategy: Strategy) -> bool:
    """Return whether the optimiser is one that the user has written, which a mode must not adjust."""
    task = strategy.task
    return bool(task.optimizer and not (task.is_built_in or task.is_released or strategy.recipe.optimizer))
