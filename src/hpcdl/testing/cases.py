"""Find on a rank the very tests that another process has collected, with the same parameters.

Test ids do not identify a test across processes: a set has another order in each, and random values differ.
"""

from __future__ import annotations

import dataclasses
import enum
import hashlib
import pickle
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence, Set
from contextlib import suppress
from numbers import Number
from pathlib import PurePath
from typing import Any, NamedTuple

import pytest

from hpcdl_pytest_marks import ranks_of

MAX_DEPTH = 4
"""Of objects inside objects, when parameters are compared. Containers do not count."""
MAX_NESTING = 32
Function = tuple[str, ...]
"""A test's file, classes and name without parameters. Node ids of files outside the rootdir depend on the arguments."""


class Value(NamedTuple):
    """A parameter's value as another process sees it."""

    digest: str
    pickled: bytes | None


class Case(NamedTuple):
    """A collected test."""

    nodeid: str
    function: Function
    name: str
    ids: tuple[str, ...]
    parameters: dict[str, Value]
    size: int
    """Its number of ranks."""
    marks: tuple[bytes | None, ...] = ()


def describe(items: Sequence[pytest.Item]) -> list[Case]:
    """Describe tests so that `reproduce` finds them in another process."""
    digests = _Digests()
    values: dict[int, Value] = {}
    cases = []
    for item in items:
        if isinstance(case := getattr(item, "case", None), Case):  # it stands in for a test of another process
            cases.append(case)
            continue
        parameters = _parameters(item)
        for value in parameters.values():
            if id(value) not in values:
                values[id(value)] = Value(digests.of(value), pickled(value))
        ids = tuple(item.callspec._idlist) if hasattr(item, "callspec") else ()
        described = {name: values[id(value)] for name, value in parameters.items()}
        cases.append(Case(item.nodeid, function_of(item), item.name, ids, described, ranks_of(item)))
    return cases


def fingerprint(items: Sequence[pytest.Item]) -> str:
    """Return a hash of the tests' names and parameters."""
    digests = _Digests()
    cases = [(item.name, [*map(digests.of, _parameters(item).values())]) for item in items]
    return hashlib.sha256(ascii(cases).encode()).hexdigest()


def reproduce(cases: Sequence[Case], items: Sequence[pytest.Item]) -> list[pytest.Item | str]:
    """Return for each case an item of this process, or the reason why there is none."""
    digests = _Digests()
    by_function = defaultdict(list)
    for item in items:
        by_function[function_of(item)].append(item)
    by_name = {(function_of(item), item.name): item for item in items}
    seen = Counter[Function]()

    def differing(case: Case, item: pytest.Item) -> list[str]:
        mine = _parameters(item)
        return [name for name, value in case.parameters.items() if digests.of(mine.get(name)) != value.digest]

    found: list[pytest.Item | str] = []
    for case in cases:
        named, siblings = by_name.get((case.function, case.name)), by_function[case.function]
        if named and not differing(case, named):
            found.append(named)
        elif not siblings or not case.parameters or _parameters(siblings[0]).keys() != case.parameters.keys():
            found.append("this test was not collected; it must exist in every process that imports its file")
        else:
            # The most similar one has the right marks, and the values that cannot be pickled.
            turn = seen[case.function] % len(siblings)
            candidates = [*([named] if named else []), *siblings[turn:], *siblings[:turn]]
            nearest = min(candidates, key=lambda item: len(differing(case, item)))
            found.append(_rebuilt(case, nearest, differing(case, nearest)))
        seen[case.function] += 1
    return found


def pickled(value: object) -> bytes | None:
    """Return the value's pickle, or None if it has none."""
    with suppress(Exception):  # __reduce__ may raise anything
        return pickle.dumps(value)
    return None


def _rebuilt(case: Case, item: Any, names: Sequence[str]) -> pytest.Item | str:
    """A copy of the item with the case's name and its values of these parameters."""
    parameters = dict(item.callspec.params)
    for name in names:
        try:
            parameters[name] = pickle.loads(case.parameters[name].pickled or b"")
        except Exception:
            return (
                f"the parameter {name!r} has another value here than where it was collected, and cannot be "
                "pickled: make it the same in every process, or build it in a fixture"
            )
    callspec = dataclasses.replace(item.callspec, params=parameters, _idlist=list(case.ids))
    options = {"fixtureinfo": item._fixtureinfo, "originalname": item.originalname, "keywords": {callspec.id: True}}
    rebuilt: pytest.Item = type(item).from_parent(item.parent, name=case.name, callspec=callspec, **options)
    return rebuilt


def function_of(node: Any) -> Function:
    """Return what the cases of one test function have in common in all processes."""
    if isinstance(case := getattr(node, "case", None), Case):
        return case.function
    _, *classes = [each.name for each in node.listchain()[:-1] if each.path == node.path] or [""]
    return str(node.path), *classes, getattr(node, "originalname", node.name)


def _parameters(item: pytest.Item) -> dict[str, Any]:
    return item.callspec.params if hasattr(item, "callspec") else {}


class _Digests:
    """Hashes of values that stay alive, each computed once."""

    def __init__(self) -> None:
        self._known: dict[int, str] = {}

    def of(self, value: object) -> str:
        if id(value) not in self._known:
            self._known[id(value)] = hashlib.sha256(ascii(_canonical(value, MAX_DEPTH, ())).encode()).hexdigest()
        return self._known[id(value)]


def _canonical(value: Any, depth: int, outer: tuple[int, ...]) -> object:
    """What equal values have in common in all processes: no address, and no order of a set."""
    kind = type(value).__qualname__
    if id(value) in outer or len(outer) > MAX_NESTING:
        return kind
    outer = (*outer, id(value))
    if isinstance(value, enum.Enum):
        return kind, value.name
    if isinstance(value, int):
        return kind, hex(value)  # repr refuses very long integers
    if value is None or isinstance(value, str | bytes | bytearray | Number | PurePath | range):
        return repr(value)
    if isinstance(value, Mapping):
        return kind, sorted(ascii(_canonical(pair, depth, outer)) for pair in value.items())
    if isinstance(value, Set):
        return kind, sorted(ascii(_canonical(each, depth, outer)) for each in value)
    if isinstance(value, list | tuple):
        return kind, [_canonical(each, depth, outer) for each in value]
    with suppress(Exception):  # a mock, a proxy or a tensor without data may raise anything
        return kind, _contents(value, depth, outer)
    return kind


def _contents(value: Any, depth: int, outer: tuple[int, ...]) -> object:
    if code := getattr(value, "__code__", None):
        cells = [cell.cell_contents for cell in value.__closure__ or ()]
        bound = [cells, value.__defaults__, getattr(value, "__self__", None)]
        return value.__qualname__, code.co_code, depth and _canonical([code.co_consts, *bound], depth - 1, outer)
    if isinstance(name := getattr(value, "__name__", None), str):  # a class, a module, a built-in function
        return name
    if hasattr(type(value), "tobytes") and getattr(value, "dtype", None) != "O":
        return str(getattr(value, "dtype", "")), getattr(value, "shape", ()), hashlib.sha256(value.tobytes()).digest()
    if hasattr(type(value), "tolist"):
        return str(value.dtype), _canonical(value.tolist(), depth, outer)
    if not depth:
        return None
    # What pickle would store: attributes, slots, and the state of types written in C, such as dates.
    reduced = value.__reduce_ex__(2)
    return reduced if isinstance(reduced, str) else _canonical(reduced[1:3], depth - 1, outer)
