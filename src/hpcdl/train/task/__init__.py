"""A task: its file and options, its loss, and the checks of both."""

from hpcdl.train.task.definition import Task, read

__all__ = ["Task", "read"]
