"""Check that an evaluation has the model and the training set of the training.

With another training set, a task may test on samples that the model was trained on, or scale and number them otherwise.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING

from hpcdl.train.checkpoint.data_checksums import RELOADS, checksum_like
from hpcdl.train.checkpoint.description import changed_options, format_argument
from hpcdl.train.config.fields import flag
from hpcdl.train.data import make_batches
from hpcdl.train.task.options import parameters_of

if TYPE_CHECKING:
    from hpcdl.train.config import TrainConfig
    from hpcdl.train.export.training_record import TrainingRecord
    from hpcdl.train.ranks.group import Group
    from hpcdl.train.task.definition import Task

OTHER_DATA = "the test set may then hold samples that it was trained on, or be scaled and numbered otherwise"


def model_difference(record: TrainingRecord, task: Task) -> str | None:
    """Describe the options of the task's model() that differ from the training's, or return None."""
    names = [
        name
        for name in parameters_of("model", task.functions["model"])
        if not (isinstance(task.options.get(name), str) and os.path.exists(task.options[name]))  # a file may move
    ]
    flags = _training_flags(record, task, names)
    return f"was trained with {' '.join(flags)}, and is another model without that" if flags else None


def data_difference(record: TrainingRecord, task: Task, config: TrainConfig, group: Group) -> str | None:
    """Say why the task's training set is not, or may not be, the training's; else None (a collective call)."""
    flags = _training_flags(record, task, parameters_of("data", task.functions["data"]))
    if record.seed not in (None, config.seed):
        flags.append(f"--seed {record.seed}")
    is_same = group.gather(_has_same_samples(record, task, config, group))[0]
    if is_same or (is_same is None and not flags):
        return None
    if flags:
        return f"was trained with {' '.join(flags)}, and here the training samples may be others: {OTHER_DATA}"
    return f"was trained on other samples than the task has here, as with another --data: {OTHER_DATA}"


def _has_same_samples(record: TrainingRecord, task: Task, config: TrainConfig, group: Group) -> bool | None:
    """Return whether the training set is the recorded one, or None if the record cannot tell (a collective call)."""
    train = task.train
    verdict = None
    if record.first_samples and not train.is_stream:
        recorded_name = next(iter(record.first_samples))
        training = replace(config, seed=record.seed or 0)
        with closing(make_batches(task, training, group.rank, group.size, group=group)) as batches:
            ((name, checksum),) = checksum_like(recorded_name, task, batches).items()
            if name == recorded_name and checksum == record.first_samples[name]:
                verdict = True
            elif name == recorded_name and all(batches.is_repeatable() for _ in range(RELOADS)):
                verdict = False  # unlike with an augmentation that no seed reaches
    if record.samples not in (None, train.length):
        return False
    return record.checksum == train.fingerprint if record.checksum and train.fingerprint else verdict


def _training_flags(record: TrainingRecord, task: Task, names: Collection[str]) -> list[str]:
    """Return the training's flags for those of these options that have other values here."""
    return [
        f"{'--task.seed' if name == 'seed' else flag(name)} {format_argument(value)}"
        for name, value in changed_options(record.task_options, task.recorded_options).items()
        if name in names
    ]
