"""A run that release 0.10.0 or an earlier one started keeps treating its data as those releases did, until it ends.

They read a dataset's length once, kept their workers, and called no `set_epoch` inside a `Subset` or another wrapper.
They also trained on ranks whose data differ, and without a DataLoader's own `__iter__`.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from dataclasses import replace
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from hpcdl.train.task.definition import Task


def has_fixed_data(saved: Mapping[str, Any]) -> bool:
    """Return whether the trainer's state in a checkpoint is of such a run."""
    return not saved.get("follows_data")


def with_fixed_data(task: Task) -> Task:
    """Return the task as such a run reads it."""
    train = copy(task.train)
    train.follows_changes = False
    return replace(task, train=train)
