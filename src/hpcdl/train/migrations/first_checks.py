"""A run that release 0.11.0 or an earlier one started keeps the weights that those releases' checks gave its loss.

They compared four samples with their parts, in evaluation mode only, and trained on a loss that they could not run.
They also joined all calls of a batch norm, and gave `optimizer(model)` the parameters.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from hpcdl.train.optim.optimizers import argument_of

if TYPE_CHECKING:
    from hpcdl.train.task.definition import Task


def has_first_checks(saved: Mapping[str, Any]) -> bool:
    """Return whether the trainer's state in a checkpoint is of such a run."""
    return bool(saved.get("first_checks", True))


def with_first_checks(task: Task) -> Task:
    """Return the task as such a run reads it."""
    train = copy(task.train)
    train.has_first_checks = True
    optimizer = task.optimizer
    if optimizer and argument_of(optimizer) == "model":
        return replace(task, train=train, optimizer=lambda parameters: optimizer(parameters))
    return replace(task, train=train)
