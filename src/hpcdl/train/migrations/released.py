"""A run that release b8bc976 started keeps reading its task as that release did, until it ends.

That release took only the dataset and the collator of a DataLoader, never called `scheduler()`, and adjusted the
momentum of a task's optimiser in two modes. The position in an epoch and the length of a schedule depend on all that.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from hpcdl.train.checkpoint.lookahead import query_resumed_state
from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.config import TrainConfig
    from hpcdl.train.task.definition import Task


def is_released(saved: Any) -> bool:
    """Return whether the trainer's state in a checkpoint is of a run that release b8bc976 started."""
    if not isinstance(saved, dict):
        return False
    return bool(saved.get("released") if "format" in saved else "epochs" in saved and "accumulation" not in saved)


def resumes_released(config: TrainConfig, comm: MPI.Intracomm) -> bool:
    """Return whether the configuration resumes a run of that release (a collective call). No tensor is read."""
    return bool(query_resumed_state(config, comm, is_released))


def as_released(task: Task) -> Task:
    """Return the task as the release read it."""
    if task.is_released:
        return task
    return replace(task, train=task.train.without_batching(), scheduler=None, is_released=True)


def continue_as_released(task: Task, rank: int) -> Task:
    """Return the task as that release read it. Rank 0 warns of the parts that this leaves unused."""
    samples = task.train
    unused = {
        "the DataLoader's batch_size": samples.batch_size,
        "the DataLoader's sampler": samples.sampler,
        "the DataLoader's drop_last": samples.drop_last,
        "scheduler()": task.scheduler,
    }
    names = [name for name, value in unused.items() if value]
    if names and rank == 0:
        logger.warning(
            "an earlier release started this run without %s, and it continues so; a new run uses what the task says",
            " and ".join(names),
        )
    return as_released(task)
