"""Find the parameters that are in the order of a set. Their values alone look like a list that is ordered by rank."""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from types import ModuleType
from typing import Any

import pytest

from hpcdl.testing.cases import function_of

Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef
IGNORE_ORDER = ("sorted", "len", "min", "max", "sum")


def parameters_from_sets(cases: Sequence[pytest.Item]) -> set[str]:
    """Return the parameters of a function's cases that are a set, or are made from one in its file or a conftest."""
    item = cases[0]
    names = set()
    for mark in item.iter_markers("parametrize"):
        arguments = dict(zip(("argnames", "argvalues"), mark.args, strict=False), **mark.kwargs)
        if isinstance(arguments["argvalues"], set | frozenset):
            names |= _words(str(arguments["argnames"]))
    plugins = [each for each in item.config.pluginmanager.get_plugins() if isinstance(each, ModuleType)]
    conftests = [each for each in plugins if each.__name__.endswith("conftest")]
    for module in getattr(item, "module", None), *conftests:
        names |= {name for owner, name in _in_source(module) if owner in ("", *function_of(item)[1:])}
    return names


@cache
def _in_source(module: ModuleType) -> list[tuple[str, str]]:
    """Return such parameters, each after the name of the test or class that it is limited to, or an empty one."""
    try:
        tree = ast.parse(inspect.getsource(module))
    except OSError, TypeError:
        return []
    definitions = dict(_definitions(tree))
    owners = {
        each: node.name for node in ast.walk(tree) if isinstance(node, Definition) for each in node.decorator_list
    }
    found = []
    for call in ast.walk(tree):
        if not isinstance(call, ast.Call):
            continue
        owner = owners.get(call, "")
        arguments: dict[str | None, ast.expr] = dict(zip(("argnames", "argvalues"), call.args, strict=False))
        arguments |= {each.arg: each.value for each in call.keywords}
        if owner and "params" in arguments and _has_set(arguments["params"], definitions, vars(module)):
            found.append(("", owner))
        is_parametrize = getattr(call.func, "attr", "") == "parametrize" and {"argnames", "argvalues"} <= {*arguments}
        if is_parametrize and _has_set(arguments["argvalues"], definitions, vars(module)):
            found += [(owner, name) for name in _words(ast.unparse(arguments["argnames"]))]
    return found


def _definitions(tree: ast.Module) -> Iterator[tuple[str, ast.AST]]:
    for node in tree.body:
        if isinstance(node, ast.FunctionDef):
            yield node.name, node
        elif isinstance(node, ast.Assign):
            yield ast.unparse(node.targets[0]), node.value
        elif isinstance(node, ast.AnnAssign) and node.value:
            yield ast.unparse(node.target), node.value


def _has_set(node: ast.AST, definitions: Mapping[str, ast.AST], variables: Mapping[str, Any]) -> bool:
    """Return whether the order of a set can reach the value of an expression."""
    callee = ast.unparse(node.func) if isinstance(node, ast.Call) else ""
    if isinstance(node, ast.Compare) or callee in IGNORE_ORDER:
        return False
    if isinstance(node, ast.Set | ast.SetComp) or callee in ("set", "frozenset"):
        return True
    if isinstance(node, ast.Name):
        others = {name: each for name, each in definitions.items() if name != node.id}
        is_set = isinstance(variables.get(node.id), set | frozenset)
        return is_set or (node.id in definitions and _has_set(definitions[node.id], others, variables))
    return any(_has_set(child, definitions, variables) for child in ast.iter_child_nodes(node))


def _words(text: str) -> set[str]:
    return {*re.findall(r"\w+", text)}
