"""The names that a task file reserves, and what a file that is no task has in their place."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from inspect import signature
from typing import Any

from torch.optim.optimizer import register_optimizer_step_pre_hook

from hpcdl.data import DataError
from hpcdl.train.task.options import POSITIONAL_COUNTS, SIGNATURES

FUNCTIONS = ("model", "data", "loss", "measure", "optimizer", "scheduler", "predict", "metrics", "save")
REQUIRED = ("model", "data")
LOOKALIKES = {
    **dict.fromkeys(("model_init", "get_model", "build_model", "create_model", "make_model"), "model"),
    **dict.fromkeys(("train_dataloader", "get_train_dataloader", "get_data", "load_data", "get_dataset"), "data"),
    **dict.fromkeys(("loss_fn", "compute_loss", "compute_loss_func", "criterion", "training_step"), "loss"),
    **dict.fromkeys(("configure_optimizers", "create_optimizer", "get_optimizer"), "optimizer"),
    **dict.fromkeys(("lr_scheduler", "create_scheduler"), "scheduler"),
    **dict.fromkeys(("validation_step", "test_step"), "measure"),
    **dict.fromkeys(("predict_step", "prediction_step", "preprocess_logits_for_metrics"), "predict"),
    "compute_metrics": "metrics",
}
"""What other frameworks call a task's functions."""
METHODS = ("training_step", "validation_step", "configure_optimizers", "train_dataloader", "compute_loss")
"""Those of them that are methods of a LightningModule, or of a subclass of Transformers' Trainer."""


def task_functions(path: str, namespace: Mapping[str, Any]) -> dict[str, Any]:
    """Return what a file has under the reserved names. Raise DataError if one is missing or cannot be called."""
    _require_task(path, namespace)
    functions = {name: namespace[name] for name in FUNCTIONS if namespace.get(name) is not None}
    for name, function in functions.items():
        # A wrong loss or optimizer fails before the first update, with its line. The others may be called much later.
        if not callable(function) or (
            name in ("scheduler", "predict", "save") and not _takes_arguments(name, function)
        ):
            raise DataError(
                f"{path}: rename or delete `{name}`, a {type(function).__name__} that cannot be called as the task's "
                f"function of that name: hpcdl calls {SIGNATURES[name]}"
            )
    return functions


def _takes_arguments(name: str, function: Any) -> bool:
    try:
        signature(function).bind_partial(*range(POSITIONAL_COUNTS[name]))
    except TypeError, ValueError:
        return False
    return True


def _require_task(path: str, namespace: Mapping[str, Any], hint: str = "") -> None:
    if missing := [name for name in REQUIRED if not callable(namespace.get(name))]:
        hints = [f"; {name}() belongs in {meant}()" for name, meant in lookalikes(namespace) if meant in missing]
        raise DataError(
            f"{path} has no function {' and no '.join(missing)}: a task has model and data, "
            f"and a script with its own training loop is started by hpcdl run{''.join(hints[:2])}{hint}"
        )


@contextmanager
def refusing_scripts(path: str, namespace: Mapping[str, Any]) -> Iterator[None]:
    """Around the execution of a file: raise DataError if an optimiser steps before the file has defined a task."""
    hint = ". A task that trains while it is read must define both before that"
    with register_optimizer_step_pre_hook(lambda *_: _require_task(path, namespace, hint)):
        yield


def lookalikes(namespace: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return (name, reserved name) for each function that has another framework's name for one that the file lacks."""
    found = [(name, meant) for name, meant in LOOKALIKES.items() if callable(namespace.get(name))]
    for value in namespace.values():
        if isinstance(value, type) and value.__module__ == namespace.get("__name__"):
            found += [(f"{value.__name__}.{name}", LOOKALIKES[name]) for name in METHODS if name in vars(value)]
    return [(name, meant) for name, meant in found if not callable(namespace.get(meant))]
