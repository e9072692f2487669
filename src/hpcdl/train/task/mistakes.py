"""Says which function of a task file an error comes from, at which line, and how hpcdl calls that function."""

from __future__ import annotations

import ast
import linecache
from inspect import unwrap
from pathlib import Path
from traceback import extract_tb, walk_tb
from typing import TYPE_CHECKING

from torch import Tensor, nn

from hpcdl.errors import HpcdlError
from hpcdl.train.task import loss
from hpcdl.train.task.options import SIGNATURES

if TYPE_CHECKING:
    from hpcdl.train.task.definition import Task

MAX_LINES = 3
"""At most this many of the innermost lines of the task's file are shown."""
DEFAULT_FUNCTIONS = {
    loss.cross_entropy.__code__: "loss",
    loss.Loss.mean.__code__: "loss",
    loss.predictions.__code__: "predict",
}
"""The default functions, and the check of what a task's own loss has returned."""


def explain(error: BaseException, task: Task) -> str | None:
    """Return a few lines about an error of the task's own code; None if the error is not the task's."""
    if task.path is None or not isinstance(error, Exception) or isinstance(error, HpcdlError | MemoryError):
        return None
    name = failed_function(error, task)
    task_lines = _task_lines(error, task)
    if not (name or task_lines):
        return None
    is_default = name is not None and name not in task.functions
    if is_default and (text := explain_model_error(error, task)):
        return text
    in_function = f" in {'the default ' * is_default}{name}()" if name else ""
    where = location(error, task) or f"{task.path.name}: "
    lines = [f"{where}{type(error).__name__}{in_function}: {' '.join(str(error).split())}{failed_layer(error)}"]
    linecache.checkcache(str(task.path))
    lines += [
        f"{number:>6} | {linecache.getline(str(task.path), number).strip()}" for _, number in task_lines[-MAX_LINES:]
    ]
    if name:
        lines += [f"to replace it, define {SIGNATURES[name]}" if is_default else f"hpcdl calls {SIGNATURES[name]}"]
    return "\n".join(lines)


def explain_model_error(error: BaseException, task: Task) -> str | None:
    """Return a line about an error that the model raised when a default function called it; else None."""
    if not (layer := failed_layer(error)) or failed_function(error, task) in task.functions:
        return None
    where = location(error, task)
    if task.path and not where:
        where = "".join(f"{task.path.name}:{number}: " for number in _definition_line(task.path, "model"))
    remedy = "model() must fit the batches of data()"
    return f"{where}{type(error).__name__} in the model: {' '.join(str(error).split())}{layer}: {remedy}"


def failed_layer(error: BaseException) -> str:
    """Return the name of the model's layer in which an error arose, and its inputs' shapes; "" if it is in none."""
    frames = [frame.f_locals for frame, _ in walk_tb(error.__traceback__) if frame.f_code.co_name == "_call_impl"]
    calls = [
        (local_variables["self"], local_variables.get("args", ()))
        for local_variables in frames
        if isinstance(local_variables.get("self"), nn.Module)
    ]
    if not calls or next(calls[0][0].parameters(), None) is None:  # a loss module is no model
        return ""
    layer, inputs = calls[-1]
    name = next((name for name, module in calls[0][0].named_modules() if module is layer), "")
    shapes = " and ".join(str([*value.shape]) for value in inputs if isinstance(value, Tensor) and not value.is_nested)
    layer_text = f"{f'layer {name}, ' if name else ''}{type(layer).__name__}({layer.extra_repr()})"
    return f"; {layer_text} got {shapes}" if shapes else f"; in {layer_text}"


def location(error: BaseException, task: Task) -> str:
    """Return "task.py:7: " for the task's last line in an error; "" if it has none."""
    return "".join(f"{file}:{number}: " for file, number in _task_lines(error, task)[-1:])


def failed_function(error: BaseException, task: Task) -> str | None:
    """Return the name of the task function that has raised an error, or could not take its arguments."""
    functions = {name: unwrap(function) for name, function in task.functions.items()}
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    for frame in frames:
        for name, function in functions.items():
            is_method = type(frame.f_locals.get("self")) is type(function)  # the checks call a copy of an object
            if frame.f_code is getattr(function, "__code__", None) or is_method:
                return name
    for name, function in functions.items():
        if isinstance(error, TypeError) and str(error).startswith(f"{getattr(function, '__qualname__', name)}() "):
            return name
    return next((DEFAULT_FUNCTIONS[frame.f_code] for frame in frames if frame.f_code in DEFAULT_FUNCTIONS), None)


def _task_lines(error: BaseException, task: Task) -> list[tuple[str, int]]:
    """Return the task's lines in an error's traceback, or else the line that defines the function that has failed."""
    if task.path is None:
        return []
    frames = [frame for frame in extract_tb(error.__traceback__) if Path(frame.filename).resolve() == task.path]
    if frames:
        return [(frame.filename, frame.lineno or 0) for frame in frames]
    return [(task.path.name, number) for number in _definition_line(task.path, failed_function(error, task))]


def _definition_line(path: Path, name: str | None) -> list[int]:
    """Return the last line at which a file defines or assigns a name, if it does."""
    try:
        statements = ast.parse(path.read_bytes()).body
    except OSError, SyntaxError:  # it has changed since it was run
        return []
    targets = [(node, target) for node in statements for target in getattr(node, "targets", [node])]
    return [node.lineno for node, target in targets if name in (getattr(target, "name", 0), getattr(target, "id", 0))][
        -1:
    ]
