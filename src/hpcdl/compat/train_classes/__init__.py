"""`Trainer` and its subclasses: the class interface of the trainer, a facade over `Run`. New code calls `fit`.

This file has the functions that release b8bc976 had beside `Trainer`.
"""

from __future__ import annotations

from typing import Any

from hpcdl.train.evaluation import evaluate as evaluation
from hpcdl.train.ranks.consistency import max_difference as apart
from hpcdl.train.ranks.consistency import spread
from hpcdl.train.ranks.group import CommGroup
from hpcdl.train.strategies.base import diverged

__all__ = ["apart", "diverged", "evaluate", "spread"]


def evaluate(model: Any, task: Any, comm: Any, **options: Any) -> dict[str, float]:
    """Return the task's metrics on its test set (a collective call)."""
    return evaluation.evaluate(model, task, CommGroup(comm), **options)
