"""Recognises a training script that was given as a task file, before it has trained."""

from __future__ import annotations

import ast
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from symtable import symtable
from typing import Any

from torch.optim.optimizer import register_optimizer_step_pre_hook

from hpcdl.data import DataError
from hpcdl.train.task.functions import LOOKALIKES

REQUIRED = ("model", "data")
DYNAMIC_NAMES = {"*", "exec", "globals", "locals", "vars", "modules"}
"""With one of these a file may define names that its text does not show."""


def no_task(path: str, missing: list[str], hints: str = "") -> DataError:
    """Return the error for a file that lacks required functions."""
    return DataError(
        f"{path} has no function {' and no '.join(missing)}: a task has model and data, "
        f"and a script with its own training loop is started by hpcdl run{hints}"
    )


@contextmanager
def refusing_scripts(path: str, source: bytes, namespace: Mapping[str, Any]) -> Iterator[None]:
    """Around the execution of a file: raise DataError as soon as it is clear that it is no task.

    That is at once if it never binds a required name. If it assigns the name, only the value shows whether that is a
    function, so the first step of an optimiser decides.
    """
    defined, used = _names(ast.parse(source))
    symbols = symtable(source, path, "exec").get_symbols()  # type: ignore[arg-type]
    assigned = {symbol.get_name() for symbol in symbols if symbol.is_assigned() or symbol.is_declared_global()}
    uncertain = [] if used & DYNAMIC_NAMES else [name for name in REQUIRED if name not in defined]
    missing = [name for name in uncertain if name not in assigned]
    # A file with another framework's names for them is run, for a message that says which function belongs where.
    if missing and not any(LOOKALIKES.get(name) in missing for name in defined):
        raise no_task(path, missing)

    def before_step(*_: object) -> None:
        non_callables = [name for name in uncertain if name in namespace and not callable(namespace[name])]
        if missing_names := missing or non_callables:
            raise no_task(path, missing_names)

    with register_optimizer_step_pre_hook(before_step):
        yield


def _names(tree: ast.Module) -> tuple[set[str], set[str]]:
    """Return the names that a file defines or imports, and those that it uses, in any scope."""
    defined = set[str]()
    used = set[str]()
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            defined.add(node.name)
        elif isinstance(node, ast.alias):
            (used if node.name == "*" else defined).add(node.asname or node.name)
        elif isinstance(node, ast.Name):
            used.add(node.id)
        elif isinstance(node, ast.Attribute) and node.attr == "modules" and ast.unparse(node.value) == "sys":
            used.add(node.attr)
    return defined, used
