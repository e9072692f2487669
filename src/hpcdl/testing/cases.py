"""Describe a collected test to another process."""

from __future__ import annotations

import pickle
import re
from collections.abc import Hashable, Iterable, Sequence, Set
from contextlib import suppress
from dataclasses import fields, is_dataclass
from itertools import islice
from numbers import Number
from typing import NamedTuple

import pytest

from hpcdl_plugins import pytest_private as private
from hpcdl_plugins.pytest_marks import parameters_of, ranks_of

MAX_ELEMENTS = 32  # of a list or a dict in a label, since it may hold a test's data
Function = tuple[str, ...]
"""A test's file, classes and name without parameters. Node ids of files outside the rootdir depend on the arguments."""
Key = tuple[Function, int]
"""A case's function, and its position among the function's cases for one number of ranks. Ids may be random."""
KEY = pytest.StashKey[Key]()
"""On the starter's tests, and on stand-ins."""
Column = str | int
"""The name of a parameter, or the index of a part of the ids."""


class Case(NamedTuple):
    """A collected test."""

    function: Function
    name: str
    ids: tuple[str, ...]
    size: int
    """Its number of ranks."""
    labels: dict[Column, str]
    """Its values and the parts of its id, as far as processes can compare them."""
    rank: int | None
    """The rank that has collected it; None for the starter."""
    line: int = 0
    fixtures: tuple[str, ...] = ()
    marks: tuple[tuple[str, bytes | None], ...] = ()
    """Each with its name and its pickle."""
    parameters: tuple[tuple[str, bytes | None], ...] = ()
    """Likewise, if the starter lacks the case. Only its hooks read them, to select tests."""

    @property
    def identity(self) -> tuple[str, ...]:
        """What is equal for the same case in two processes."""
        return *self.function, self.name, *self.labels.values()


def describe(items: Sequence[pytest.Item], rank: int | None) -> list[Case]:
    """Return what another process needs to pair its own cases with these, which are those of one function."""
    cases = []
    for item in items:
        ids = private.parameter_ids(item)
        labels: dict[Column, str] = {name: _label(value) for name, value in parameters_of(item).items()}
        labels |= dict(enumerate(ids))
        cases.append(Case(function_of(item), item.name, ids, ranks_of(item), labels, rank))
    return cases


def with_details(case: Case, item: pytest.Item, known_cases: Set[tuple[str, ...]]) -> Case:
    """Add what a starter needs to make an item for the case. `known_cases` are the identities of its own."""
    parameters = {} if case.identity in known_cases else parameters_of(item)
    marks = [mark for mark in item.iter_markers() if mark.name != "parametrize"]
    return case._replace(
        line=item.location[1] or 0,
        fixtures=tuple(getattr(item, "fixturenames", ())),
        marks=tuple((mark.name, pickled(mark)) for mark in marks),
        parameters=tuple((name, pickled(value)) for name, value in parameters.items()),
    )


def by_function(items: Iterable[pytest.Item]) -> dict[Function, list[pytest.Item]]:
    """Group tests by their functions, in their order."""
    groups: dict[Function, list[pytest.Item]] = {}
    for item in items:
        groups.setdefault(function_of(item), []).append(item)
    return groups


def function_of(node: pytest.Item | pytest.Collector) -> Function:
    """Return what the cases of one test function have in common in all processes."""
    if KEY in node.stash:
        return node.stash[KEY][0]
    _, *classes = [each.name for each in node.listchain()[:-1] if each.path == node.path] or [""]
    return str(node.path), *classes, getattr(node, "originalname", node.name)


def pickled(value: object) -> bytes | None:
    """Return the value's pickle, or None if it has none."""
    with suppress(Exception):  # __reduce__ may raise anything
        return pickle.dumps(value)
    return None


def _label(value: object) -> str:
    """A value without a hash, such as an array, gets an empty label."""
    with suppress(Exception):  # a mock or a proxy may raise anything
        frozen = _frozen(value)
        hash(frozen)
        return _text(frozen)
    return ""


def _frozen(value: object) -> object:
    """Return tuples in place of lists, dicts and mutable dataclasses, which may each wrap a member of a set."""
    if is_dataclass(value) and not isinstance(value, Hashable):
        value = [getattr(value, field.name) for field in fields(value)]
    if isinstance(value, dict):
        return tuple((key, _frozen(each)) for key, each in islice(value.items(), MAX_ELEMENTS))
    if isinstance(value, list):
        value = tuple(value[:MAX_ELEMENTS])
    return tuple(map(_frozen, value)) if type(value) is tuple else value


def _text(value: object) -> str:
    """Return a text without addresses and without the order of a set."""
    if isinstance(value, tuple):
        return str([*map(_text, value)])
    if isinstance(value, frozenset):
        return str(sorted(map(_text, value)))
    if hasattr(value, "tolist") and not isinstance(value, Number | type):  # printing a tensor may communicate
        return ""
    return re.sub(r" at 0x\w+", "", repr(value))
