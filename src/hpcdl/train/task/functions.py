"""Distinguishes a task file's optional functions from other things of the same name, as in `from torch import save`."""

from __future__ import annotations

import dis
from collections.abc import Callable, Iterator, Mapping
from inspect import Parameter, signature, unwrap
from types import CodeType, FunctionType
from typing import Any

from torch import nn

from hpcdl.train.task.options import POSITIONAL_COUNTS, SCHEDULER_ARGUMENTS

OPTIONAL = ("scheduler", "predict", "metrics", "save")
"""The names that a task file may also use for something else."""
MODEL_NAMES = ("model", "net", "network", "module", "state", "state_dict", "checkpoint")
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


def unused_lookalikes(namespace: Mapping[str, Any], functions: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return (name, expected name) for each uncalled function that has another framework's name for a missing one."""
    lookalikes = [
        (name, expected)
        for name, expected in LOOKALIKES.items()
        if callable(namespace.get(name)) and expected not in functions
    ]
    used_names = _used_globals([*functions.values()]) if lookalikes else set()
    classes = [
        value
        for value in namespace.values()
        if isinstance(value, type) and value.__module__ == namespace.get("__name__")
    ]
    methods = [(cls, name) for cls in classes for name in METHODS if name in vars(cls)]
    unused_functions = [(name, expected) for name, expected in lookalikes if name not in used_names]
    unused_methods = [
        (f"{cls.__name__}.{name}", LOOKALIKES[name])
        for cls, name in methods
        if LOOKALIKES[name] not in functions and not _is_called(name, cls)
    ]
    return unused_functions + unused_methods


def _is_called(method: str, cls: type) -> bool:
    """Whether a class uses its own method, as a model does whose forward returns its loss."""
    return any(isinstance(member, FunctionType) and method in member.__code__.co_names for member in vars(cls).values())


def is_helper(name: str, functions: Mapping[str, Callable[..., Any]]) -> bool:
    """Return whether the function of this name is not meant for hpcdl, by its arguments or its callers."""
    if isinstance(functions[name], nn.Module):
        return True
    try:
        parameters = [*signature(functions[name]).parameters.values()]
    except TypeError, ValueError:  # a built-in without a signature
        return True
    positional = [parameter for parameter in parameters if parameter.kind <= Parameter.POSITIONAL_OR_KEYWORD]
    required = [parameter.name for parameter in positional if parameter.default is Parameter.empty]
    takes_any = any(parameter.kind is Parameter.VAR_POSITIONAL for parameter in parameters)
    first = positional[0].name if positional else ""
    if (len(positional) < POSITIONAL_COUNTS[name] and not takes_any) or (name != "predict" and first in MODEL_NAMES):
        return True
    if name in ("predict", "save"):
        return len(required) > POSITIONAL_COUNTS[name]
    lacks_optimizer = first and not first.startswith(("o", "_")) and "opt" not in first
    if name == "scheduler" and (lacks_optimizer or {*required[1:]} - {*SCHEDULER_ARGUMENTS}):
        return True
    if name == "metrics" and "predict" not in functions and len(required) > 2:
        return True
    return name in _used_globals([function for other, function in functions.items() if other not in OPTIONAL])


def _used_globals(functions: list[Any]) -> set[str]:
    """Return the global names that these functions use, directly or through the functions and classes of their file."""
    names = set[str]()
    seen = set[int]()
    pending = list(functions)
    namespaces = {id(getattr(unwrap(function), "__globals__", None)) for function in functions}
    while pending:
        if id(value := pending.pop()) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, type):
            pending += vars(value).values()
        elif isinstance(value, FunctionType) and id((function := unwrap(value)).__globals__) in namespaces:
            used = set(_loaded_globals(function.__code__))
            names |= used
            pending += [function.__globals__.get(name) for name in used]
    return names


def _loaded_globals(code: CodeType) -> Iterator[str]:
    yield from (
        instruction.argval
        for instruction in dis.get_instructions(code)
        if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME")
    )
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _loaded_globals(inner)
