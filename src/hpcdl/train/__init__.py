"""Train a task on all ranks: `fit(read("task.py"), TrainConfig(mode=LocalConfig(every=8)))`.

Importing this imports no torch. The dataclasses of the modes and compression methods are in `hpcdl.train.config`.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from hpcdl.moved import old_name

if TYPE_CHECKING:
    from hpcdl.compat.train_classes.averaged import Elastic, Federated, Local, Pairs
    from hpcdl.compat.train_classes.pipelined import Pipelined
    from hpcdl.compat.train_classes.served import BackupWorkers, ParameterServer
    from hpcdl.compat.train_classes.synchronous import Synchronous
    from hpcdl.compat.train_classes.trainer import Trainer
    from hpcdl.train.callbacks import Callback
    from hpcdl.train.config import ConfigError, TrainConfig
    from hpcdl.train.config.recipe import Recipe
    from hpcdl.train.loop import Result, Run, fit
    from hpcdl.train.progress import StepResult
    from hpcdl.train.strategies.base import State, Strategy
    from hpcdl.train.task.definition import Task, read

__all__ = [
    "MODES",
    "BackupWorkers",
    "Callback",
    "ConfigError",
    "Elastic",
    "Federated",
    "Local",
    "Pairs",
    "ParameterServer",
    "Pipelined",
    "Recipe",
    "Result",
    "Run",
    "State",
    "StepResult",
    "Strategy",
    "Synchronous",
    "Task",
    "TrainConfig",
    "Trainer",
    "fit",
    "read",
]

MODES = {
    "sync": "synchronous.Synchronous",
    "parameter-server": "served.ParameterServer",
    "backup-workers": "served.BackupWorkers",
    "elastic": "averaged.Elastic",
    "gossip": "averaged.Pairs",
    "local": "averaged.Local",
    "federated": "averaged.Federated",
    "pipeline": "pipelined.Pipelined",
}
"""The `Trainer` subclass of each mode that has one, by the name of --mode. `fit` runs all modes, also diloco."""

_MODULES = {
    **dict.fromkeys(("ConfigError", "TrainConfig"), "config"),
    **dict.fromkeys(("Result", "Run", "fit"), "loop"),
    **dict.fromkeys(("Task", "read"), "task.definition"),
    **dict.fromkeys(("State", "Strategy"), "strategies.base"),
    "Callback": "callbacks",
    "Recipe": "config.recipe",
    "StepResult": "progress",
}
_CLASSES = {name: module for module, name in (path.split(".") for path in ("trainer.Trainer", *MODES.values()))}


def __getattr__(name: str) -> object:
    if name in _MODULES:
        return getattr(import_module(f"hpcdl.train.{_MODULES[name]}"), name)
    if name in _CLASSES:
        return getattr(import_module(f"hpcdl.compat.train_classes.{_CLASSES[name]}"), name)
    return old_name(__name__, name)
