"""A run that release 0.11.0 or an earlier one started keeps the weights that those releases' checks gave its loss.

They compared four samples with their parts, in evaluation mode only, and trained on a loss that they could not run.
They also joined all calls of a batch norm, and gave `optimizer(model)` the parameters. They seeded and saved the
generators that a function of the data names or has in its closure, which are told apart by their order.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from copy import copy
from dataclasses import replace
from types import FunctionType
from typing import TYPE_CHECKING, Any

from hpcdl.train.data.randomness import find_generators
from hpcdl.train.optim.optimizers import argument_of

if TYPE_CHECKING:
    from hpcdl.train.data import Samples
    from hpcdl.train.task.definition import Task


def has_first_checks(saved: Mapping[str, Any]) -> bool:
    """Return whether the trainer's state in a checkpoint is of such a run."""
    return bool(saved.get("first_checks", True))


def with_first_checks(task: Task) -> Task:
    """Return the task as such a run reads it."""
    train = _with_first_generators(task.train)
    train.has_first_checks = True
    test = None if task.test is None else _with_first_generators(task.test)
    task = replace(task, train=train, test=test)
    optimizer = task.optimizer
    if optimizer and argument_of(optimizer) == "model":
        return replace(task, optimizer=lambda parameters: optimizer(parameters))
    return task


def needs_first_generators(samples: Samples) -> bool:
    """Return whether such a run has seeded or saved other generators of these samples than a new run does."""
    owners = samples.dataset, samples.collate, getattr(samples.loader, "batch_sampler", None)
    return any(_first_generators(owner) != samples.find_generators(owner) for owner in owners)


def _with_first_generators(samples: Samples) -> Samples:
    samples = copy(samples)
    samples.find_generators = _first_generators
    samples.forget_generators()
    if samples.sampler:
        samples.sampler = copy(samples.sampler)
        samples.sampler.adopt_generators(_first_generators)
    return samples


def _first_generators(*owners: Any) -> list[Any]:
    return find_generators(*owners, of_function=_named_and_enclosed)


def _named_and_enclosed(function: FunctionType) -> list[Any]:
    values = [function.__globals__.get(name) for name in function.__code__.co_names]
    values += function.__defaults__ or ()
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # not assigned yet
            values.append(cell.cell_contents)
    return values
