"""A task: its file and options, its loss, and the checks of both. Importing this imports no torch."""

from typing import TYPE_CHECKING

from hpcdl.moved import old_names

if TYPE_CHECKING:
    from hpcdl.train.task.definition import Task as Task
    from hpcdl.train.task.definition import read as read

__getattr__ = old_names(__name__)  # all names of definition.py
