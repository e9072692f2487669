"""Find the parameters whose values come in the order of a set."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence, Set
from types import ModuleType
from typing import Any

import pytest

from hpcdl_plugins import pytest_private as private
from hpcdl_plugins.pytest_marks import parameters_of

Column = str | int
"""The name of a parameter, or the index of a part of the ids."""


def columns_of_sets(items: Sequence[pytest.Item]) -> frozenset[Column]:
    """Return the parameters of a function's cases that run through a set in its order, and their parts of the ids."""
    if len(items) < 2:
        return frozenset()
    sets = [each for each in _sets_in_reach(items[0]) if len(each) <= len(items)]
    orders = {_order(values) for each in sets for values in _columns_of(each)}
    rows = [*map(parameters_of, items)]
    names = [name for name in rows[0] if _order(row.get(name) for row in rows) in orders]
    members = [tuple(id(row.get(name)) for name in names) for row in rows]
    columns: set[Column] = {*names}
    for index, parts in enumerate(zip(*map(private.parameter_ids, items), strict=False)):
        if len({*zip(members, parts, strict=True)}) == len({*members}):  # the member determines the part
            columns.add(index)
    return frozenset(columns)


def _sets_in_reach(item: pytest.Item) -> Iterator[Set[Any]]:
    """Yield the sets that a test's marks hold, or a variable of its class, its file or a conftest.py."""
    values = [value for mark in item.iter_markers("parametrize") for value in (*mark.args, *mark.kwargs.values())]
    modules = [plugin for plugin in item.config.pluginmanager.get_plugins() if type(plugin) is ModuleType]
    owners = [module for module in modules if module.__name__.endswith("conftest")]
    owners += [node.obj for node in item.listchain() if isinstance(node, pytest.Module | pytest.Class)]
    values += [value for owner in owners for value in getattr(owner, "__dict__", {}).values()]
    # isinstance would make a lazy proxy load its object.
    return (value for value in values if issubclass(type(value), set | frozenset))


def _columns_of(members: Set[Any]) -> Iterator[Iterable[object]]:
    """Yield the members, and if they are tuples or from `pytest.param`, also each position's values."""
    yield members
    rows = [member.values if type(member) is type(pytest.param()) else member for member in members]
    if all(isinstance(row, tuple) for row in rows):
        yield from zip(*rows, strict=False)


def _order(values: Iterable[object]) -> tuple[int, ...]:
    return tuple(dict.fromkeys(map(id, values)))
