"""Find on a rank the very tests that another process has collected, with the same parameters.

Test ids do not identify a test across processes: a set has another order in each, and random values differ.
"""

from __future__ import annotations

import enum
import hashlib
import pickle
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence, Set
from contextlib import suppress
from functools import partial
from numbers import Number
from pathlib import PurePath
from typing import Any, NamedTuple

import pytest

import hpcdl_pytest_private as private
from hpcdl_pytest_marks import PLACE, ranks_of

MAX_DEPTH = 4
"""Of objects inside objects, when parameters are compared. Containers do not count."""
MAX_NESTING = 32
Function = tuple[str, ...]
"""A test's file, classes and name without parameters. Node ids of files outside the rootdir depend on the arguments."""
Key = tuple[Function, str, int]
"""A case's function and name, and how many earlier cases have that name: pytest allows equal ids."""


class Value(NamedTuple):
    """A parameter's value as another process sees it."""

    digest: str
    pickled: bytes | None


class Case(NamedTuple):
    """A collected test."""

    function: Function
    name: str
    ids: tuple[str, ...]
    parameters: dict[str, Value]
    size: int
    """Its number of ranks."""
    position: int
    """Its index among the cases of its function for that number."""
    occurrence: int
    marks: tuple[bytes | None, ...] = ()

    @property
    def key(self) -> Key:
        """What identifies it in all processes."""
        return self.function, self.name, self.occurrence


CASE = pytest.StashKey[Case]()
"""On an item that was made for a case of another process."""


def describe(items: Sequence[pytest.Item]) -> list[Case]:
    """Describe tests so that `reproduce` finds them in another process."""
    digests = _Digests()
    values: dict[int, Value] = {}
    cases = []
    for item in items:
        if CASE in item.stash:
            cases.append(item.stash[CASE])
            continue
        parameters = _parameters(item)
        for value in parameters.values():
            if id(value) not in values:
                values[id(value)] = Value(digests.digest(value), pickled(value))
        ids = private.parameter_ids(item)
        described = {name: values[id(value)] for name, value in parameters.items()}
        cases.append(Case(function_of(item), item.name, ids, described, ranks_of(item), *_place(item)))
    return cases


def fingerprint(items: Sequence[pytest.Item], *, with_values: bool) -> str:
    """Return a hash of the tests' names, or of their names, their order and their parameters."""
    digests = _Digests()
    if with_values:
        text = ascii([(item.name, [*map(digests.digest, _parameters(item).values())]) for item in items])
    else:
        text = ascii(sorted(item.name for item in items))
    return hashlib.sha256(text.encode()).hexdigest()


def with_local_values(cases: Sequence[Case], items: Sequence[pytest.Item]) -> dict[Key, pytest.Item]:
    """Return for each case this process's item at the same position, if there is one, under the case's name."""
    by_position = {(function_of(item), _place(item)[0]): item for item in items}
    counterparts = {}
    for case in cases:
        item = by_position.get((case.function, case.position))
        if item and key_of(item) == case.key:
            counterparts[case.key] = item
        elif item and _parameters(item):
            counterparts[case.key] = _copy(case, item, _parameters(item))
    return counterparts


def replaced_parameters(cases: Sequence[Case], items: Sequence[pytest.Item]) -> dict[Key, list[str]]:
    """Return for each case the parameters of which `reproduce` would not use this process's value."""
    digests = _Digests()
    by_key = {key_of(item): item for item in items}
    by_position = {(function_of(item), _place(item)[0]): item for item in items}
    by_function = {function_of(item): item for item in items}
    replaced = {}
    for case in (case for case in cases if case.function in by_function):
        item = by_key.get(case.key) or by_position.get((case.function, case.position), by_function[case.function])
        replaced[case.key] = _differing(case, item, digests)
    return replaced


def reproduce(cases: Sequence[Case], items: Sequence[pytest.Item]) -> list[pytest.Item | str]:
    """Return for each case an item of this process, or the reason why there is none."""
    digests = _Digests()
    by_function = defaultdict(list)
    for item in items:
        by_function[function_of(item)].append(item)
    by_key = {key_of(item): item for item in items}
    case_counts = Counter[Function]()
    differing = partial(_differing, digests=digests)
    matches: list[pytest.Item | str] = []
    for case in cases:
        same_key_item = by_key.get(case.key)
        siblings = by_function[case.function]
        if same_key_item and not differing(case, same_key_item):
            matches.append(same_key_item)
        elif not siblings or not case.parameters or _parameters(siblings[0]).keys() != case.parameters.keys():
            matches.append("this test was not collected; it must exist in every process that imports its file")
        else:
            # The most similar one has the right marks, and the values that cannot be pickled.
            turn = case_counts[case.function] % len(siblings)
            candidates = [*([same_key_item] if same_key_item else []), *siblings[turn:], *siblings[:turn]]
            nearest = min(candidates, key=lambda item: len(differing(case, item)))
            matches.append(_rebuilt(case, nearest, differing(case, nearest)))
        case_counts[case.function] += 1
    return matches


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
                "pickled: make it the same in every process, build it in a fixture, or set ranks_keep_parameters = true"
            )
    return _copy(case, item, parameters)


def _copy(case: Case, item: pytest.Item, parameters: dict[str, Any]) -> pytest.Item:
    copy = private.copy_case(item, case.name, case.ids, params=parameters)
    copy.stash[CASE] = case
    return copy


def _differing(case: Case, item: pytest.Item, digests: _Digests) -> list[str]:
    values = _parameters(item)
    return [name for name, value in case.parameters.items() if digests.digest(values.get(name)) != value.digest]


def _place(node: pytest.Item | pytest.Collector) -> tuple[int, int]:
    return node.stash.get(PLACE, (0, 0))


def key_of(node: pytest.Item | pytest.Collector) -> Key:
    """Return what identifies a case in all processes."""
    return node.stash[CASE].key if CASE in node.stash else (function_of(node), node.name, _place(node)[1])


def function_of(node: pytest.Item | pytest.Collector) -> Function:
    """Return what the cases of one test function have in common in all processes."""
    if CASE in node.stash:
        return node.stash[CASE].function
    _, *classes = [each.name for each in node.listchain()[:-1] if each.path == node.path] or [""]
    return str(node.path), *classes, getattr(node, "originalname", node.name)


def _parameters(item: pytest.Item) -> dict[str, Any]:
    return item.callspec.params if hasattr(item, "callspec") else {}


class _Digests:
    """Hashes of values that stay alive, each computed once."""

    def __init__(self) -> None:
        self._digest_by_id: dict[int, str] = {}

    def digest(self, value: object) -> str:
        if id(value) not in self._digest_by_id:
            self._digest_by_id[id(value)] = hashlib.sha256(ascii(_canonical(value, MAX_DEPTH, ())).encode()).hexdigest()
        return self._digest_by_id[id(value)]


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
