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
_VARIABLES = pytest.StashKey[list[Set[Any]]]()


def columns_of_sets(items: Sequence[pytest.Item]) -> frozenset[Column]:
    """Return the parameters of a function's cases that run through a set in its order, and their parts of the ids."""
    if len(items) < 2:
        return frozenset()
    rows = [*map(parameters_of, items)]
    orders = {name: _order(row.get(name) for row in rows) for name in rows[0]}
    has_only_failures = getattr(items[0].config.option, "lf", False)
    sets = [each for each in _sets_in_reach(items[0]) if has_only_failures or len(each) <= len(items)]
    set_orders = {_order(values) for each in sets for values in _columns_of(each)}
    if has_only_failures:
        remaining = {value for order in orders.values() for value in order}
        set_orders = {tuple(value for value in order if value in remaining) for order in set_orders}
    names = [name for name, order in orders.items() if order in set_orders]
    members = [tuple(id(row.get(name)) for name in names) for row in rows]
    columns: set[Column] = {*names}
    for index, parts in enumerate(zip(*map(private.parameter_ids, items), strict=False)):
        if len({*zip(members, parts, strict=True)}) == len({*members}):  # the member determines the part
            columns.add(index)
    return frozenset(columns)


def _sets_in_reach(item: pytest.Item) -> list[Set[Any]]:
    """Return the sets that a test's marks hold, and those in variables."""
    collector = item.parent or item.session
    if _VARIABLES not in collector.stash:
        collector.stash[_VARIABLES] = _sets_among(_variables(collector))
    arguments = [value for mark in item.iter_markers("parametrize") for value in (*mark.args, *mark.kwargs.values())]
    return [*_sets_among(arguments), *collector.stash[_VARIABLES]]


def _variables(collector: Any) -> list[object]:
    """Return the variables of a collector's classes, its file, each conftest.py, and the modules that these import."""
    plugins = collector.config.pluginmanager.get_plugins()
    modules = [each for each in plugins if type(each) is ModuleType and each.__name__.endswith("conftest")]
    modules += [node.obj for node in collector.listchain() if isinstance(node, pytest.Module) and node.obj]
    modules += [each for module in modules for each in vars(module).values() if type(each) is ModuleType]
    classes = [base for node in collector.listchain() if isinstance(node, pytest.Class) for base in node.obj.__mro__]
    return [value for owner in (*modules, *classes) for value in vars(owner).values()]


def _sets_among(values: Iterable[Any]) -> list[Set[Any]]:
    # isinstance would make a lazy proxy load its object.
    return [value for value in values if issubclass(type(value), set | frozenset)]


def _columns_of(members: Set[Any]) -> Iterator[Iterable[object]]:
    """Yield the members, and if they are tuples or from `pytest.param`, also each position's values."""
    yield members
    rows = [member.values if type(member) is type(pytest.param()) else member for member in members]
    if all(isinstance(row, tuple) for row in rows):
        yield from zip(*rows, strict=False)


def _order(values: Iterable[object]) -> tuple[int, ...]:
    return tuple(dict.fromkeys(map(id, values)))
