"""Tells a task file's optional functions from other things of the same name, as in `from torch import save`."""

from __future__ import annotations

import dis
from collections.abc import Callable, Iterator, Mapping
from inspect import Parameter, signature, unwrap
from types import CodeType, FunctionType
from typing import Any

from torch import nn

from hpcdl.train.task.options import PASSED, SCHEDULER_ARGUMENTS

OPTIONAL = ("scheduler", "predict", "metrics", "save")
"""The names that a task file written for an earlier release may use for something else."""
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


def unused_lookalikes(found: Mapping[str, Any], functions: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return each function of a file that nothing calls and that is meant for a missing one, with the name of that."""
    names = [
        (name, meant) for name, meant in LOOKALIKES.items() if callable(found.get(name)) and meant not in functions
    ]
    used = _used_globals([*functions.values()]) if names else set()
    classes = [each for each in found.values() if isinstance(each, type) and each.__module__ == found.get("__name__")]
    methods = [(kind, name) for kind in classes for name in METHODS if name in vars(kind)]
    return [(name, meant) for name, meant in names if name not in used] + [
        (f"{kind.__name__}.{name}", LOOKALIKES[name])
        for kind, name in methods
        if LOOKALIKES[name] not in functions and not _is_called(name, kind)
    ]


def _is_called(method: str, kind: type) -> bool:
    """Whether a class uses its own method, as a model does whose forward returns its loss."""
    return any(isinstance(each, FunctionType) and method in each.__code__.co_names for each in vars(kind).values())


def is_helper(name: str, functions: Mapping[str, Callable[..., Any]]) -> bool:
    """Return whether the function of this name is not meant for hpcdl, by its arguments or its callers."""
    if isinstance(functions[name], nn.Module):
        return True
    try:
        parameters = [*signature(functions[name]).parameters.values()]
    except (TypeError, ValueError):  # a built-in without a signature
        return True
    positional = [each for each in parameters if each.kind <= Parameter.POSITIONAL_OR_KEYWORD]
    required = [each.name for each in positional if each.default is Parameter.empty]
    takes_any = any(each.kind is Parameter.VAR_POSITIONAL for each in parameters)
    first = positional[0].name if positional else ""
    if (len(positional) < PASSED[name] and not takes_any) or (name != "predict" and first in MODEL_NAMES):
        return True
    if name in ("predict", "save"):
        return len(required) > PASSED[name]
    if name == "scheduler" and (
        (first and not first.startswith(("o", "_")) and "opt" not in first) or {*required[1:]} - {*SCHEDULER_ARGUMENTS}
    ):
        return True
    if name == "metrics" and "predict" not in functions and len(required) > 2:
        return True
    return name in _used_globals([each for other, each in functions.items() if other not in OPTIONAL])


def _used_globals(functions: list[Any]) -> set[str]:
    """Return the global names that these functions use, directly or through the functions and classes of their file."""
    names, seen, waiting = set[str](), set[int](), list(functions)
    files = {id(getattr(unwrap(each), "__globals__", None)) for each in functions}
    while waiting:
        if id(each := waiting.pop()) in seen:
            continue
        seen.add(id(each))
        if isinstance(each, type):
            waiting += vars(each).values()
        elif isinstance(each, FunctionType) and id((function := unwrap(each)).__globals__) in files:
            used = set(_loaded(function.__code__))
            names |= used
            waiting += [function.__globals__.get(name) for name in used]
    return names


def _loaded(code: CodeType) -> Iterator[str]:
    yield from (each.argval for each in dis.get_instructions(code) if each.opname in ("LOAD_GLOBAL", "LOAD_NAME"))
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _loaded(inner)
