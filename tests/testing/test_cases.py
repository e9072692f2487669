"""How a rank finds the tests that another process has collected. Two collections in this process stand in for both."""

import datetime
import enum
import re
import threading
from collections import OrderedDict
from fractions import Fraction
from functools import partial, reduce
from pathlib import Path, PurePosixPath
from types import SimpleNamespace

import numpy as np
import pytest
from testing.projects import collect, write

from hpcdl.testing.cases import describe, reproduce

TESTS = """
import os, threading, pytest
RANK = os.environ["SIDE"] == "rank"
def turned(*values):
    return values[::-1] if RANK else values
def marked(value, **options):
    return pytest.param(value, marks=pytest.mark.skip, **options)

def test_twin(): pass
class TestA:
    def test_twin(self): pass
    class TestInner:
        def test_twin(self): pass
class TestB:
    class TestInner:
        def test_twin(self): pass

@pytest.mark.parametrize("x", turned([1], marked([2]), [3], [4]))
def test_order(x): pass
@pytest.mark.parametrize("x", turned((1, threading.Lock()), (2, threading.Lock())))
def test_locks(x): pass
@pytest.mark.parametrize("x", [10 * RANK + 1, marked(10 * RANK + 2), 10 * RANK + 3])
def test_drawn(x): pass
@pytest.mark.parametrize("x", turned(pytest.param(RANK + 10, id="a"), marked(RANK + 20, id="b")))
def test_named(x): pass
@pytest.mark.parametrize("x", [1] if RANK else [1, 2, 3])
def test_fewer(x): pass
@pytest.mark.parametrize(("x", "y", "f"), [(int(RANK), int(RANK), lambda: RANK)], ids=["id"])
def test_partly(x, y, f): pass

@pytest.mark.parametrize("x", [(RANK, threading.Lock())])
def test_unpicklable(x): pass
@pytest.mark.parametrize("y" if RANK else "x", [1])
def test_renamed(request, x, y): pass
@pytest.fixture
def x(): pass
@pytest.fixture
def y(): pass
if not RANK:
    def test_absent(): pass
    @pytest.mark.parametrize("x", [1])
    def test_absent_with_parameter(x): pass
"""


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    """By function, each collected test with what the rank has found for it."""
    folder = tmp_path_factory.mktemp("cases")
    write(folder, test_a=TESTS, test_b="def test_twin(): pass")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SIDE", "starter")
        collected = collect(folder).items
        patch.setenv("SIDE", "rank")
        reproduced = reproduce(describe(collected), collect(folder).items)
    pairs = {}
    for mine, theirs in zip(collected, reproduced, strict=True):
        pairs.setdefault(mine.originalname.removeprefix("test_"), []).append((mine, theirs))
    return pairs


def test_tests_of_one_name_in_different_classes_and_files_are_kept_apart(found):
    assert [theirs.nodeid for _, theirs in found["twin"]] == [mine.nodeid for mine, _ in found["twin"]]
    assert len(found["twin"]) == 5


@pytest.mark.parametrize("function", ["order", "drawn", "named", "fewer"])
def test_a_rank_runs_the_collected_values_under_their_names_and_with_their_marks(found, function):
    def seen(item):
        callspec, is_marked = item.callspec, bool(item.get_closest_marker("skip"))
        return item.nodeid, item.originalname, callspec.params, callspec.id, callspec.id in item.keywords, is_marked

    assert [seen(theirs) for _, theirs in found[function]] == [seen(mine) for mine, _ in found[function]]


def test_values_that_cannot_be_pickled_are_taken_from_the_rank_if_they_are_equal(found):
    assert [theirs.callspec.params["x"][0] for _, theirs in found["locks"]] == [1, 2]
    parameters = found["partly"][0][1].callspec.params
    assert (parameters["x"], parameters["y"], parameters["f"]()) == (0, 0, True)


def test_a_test_that_a_rank_cannot_reproduce_gets_the_reason(found):
    assert "the parameter 'x' has another value" in found["unpicklable"][0][1]
    for function in ("renamed", "absent", "absent_with_parameter"):
        assert "this test was not collected" in found[function][0][1]


class Box:
    def __init__(self, value):
        self.value = value

    def get(self):
        return self.value


class Crate(Box):
    pass


class Slots:
    __slots__ = ("value",)

    def __init__(self, value):
        self.value = value


class Global:
    def __init__(self, name):
        self.name = name

    def __reduce__(self):
        return self.name


class Tensor:
    """As one of torch, it has no `tobytes`, and its pickle holds an address."""

    def __init__(self, values, dtype="float32"):
        self.values, self.dtype = values, dtype

    def tolist(self):
        return self.values

    def __reduce__(self):
        return Tensor, (id(self),)


class Hostile:
    def __getattr__(self, name):
        raise RuntimeError(name)


def cycle():
    values = []
    values += [values] * 5
    return values


def nested(wrap, depth, value):
    return reduce(lambda inner, _: wrap(inner), range(depth), value)


def closure(n):
    return lambda: n


def is_same(first, second):
    def case(value):
        callspec = SimpleNamespace(params={"x": value}, _idlist=["x"])
        return SimpleNamespace(name="", path="", listchain=list, callspec=callspec, stash=pytest.Stash())

    one, other = describe([case(first), case(second)])
    return one.parameters["x"].digest == other.parameters["x"].digest


Color = enum.Enum("Color", {"RED": object(), "GREEN": object()})
EQUAL = {
    "set": lambda side: {0, 8} if side else {8, 0},
    "frozenset": lambda side: frozenset([0, 8] if side else [8, 0]),
    "dict": lambda side: {"a": 1, "b": 2} if side else {"b": 2, "a": 1},
    "object": lambda _: Box([Box(object())]),
    "enum": lambda side: enum.Enum("Drawn", {"A": side}).A,
    "function": lambda _: closure(Box(1)),
    "array of objects": lambda _: np.array([Box(1)]),
    "tensor": lambda _: Tensor([1.0]),
    "lock": lambda _: threading.Lock(),
    "hostile": lambda _: Hostile(),
    "cycle": lambda _: cycle(),
    "deep list": lambda _: nested(lambda inner: [inner], 2000, 1),
    "deep object": lambda side: nested(Box, 6, side),
    "deep closure": lambda side: nested(closure, 6, side),
}
DIFFERENT = {
    "int": (1, 2),
    "long int": (10**5000, 10**5000 + 1),
    "bool": (1, True),
    "float": (0.1, 0.1 + 1e-16),
    "fraction": (Fraction(1, 2), Fraction(1, 3)),
    "text": ("1", 1.0),
    "string": ("a", "\udc80"),
    "bytes": (b"a", b"b"),
    "path": (PurePosixPath("a"), Path("b")),
    "range": (range(2), range(3)),
    "enum": (Color.RED, Color.GREEN),
    "order": ([1, 2], [2, 1]),
    "sequence type": ([1], (1,)),
    "set": ({1}, {2}),
    "set type": ({1}, frozenset({1})),
    "key": ({"a": 1}, {"b": 1}),
    "value": ({"a": 1}, {"a": 2}),
    "mapping type": ({}, OrderedDict()),
    "deep list": tuple(nested(lambda inner: [inner], 20, n) for n in (1, 2)),
    "deep dict": tuple(nested(lambda inner: {"a": inner}, 6, Box(n)) for n in (1, 2)),
    "deep object": (nested(Box, 4, 1), nested(Box, 4, 2)),
    "object type": (Box(1), Crate(1)),
    "slots": (Slots(1), Slots(2)),
    "date": (datetime.date(2000, 1, 1), datetime.date(2000, 1, 2)),
    "global": (Global("a"), Global("b")),
    "lock": (threading.Lock(), threading.RLock()),
    "class": (int, float),
    "module": (re, enum),
    "built-in": (min, max),
    "code": (lambda x: x + 1, lambda x: x - 1),
    "constant": (lambda: 0.5, lambda: 1.5),
    "name": (lambda self: self.value, Box.get),
    "default": (lambda x=1: x, lambda x=2: x),
    "closure": (closure(1), closure(2)),
    "method": (Box(1).get, Box(2).get),
    "partial": (partial(max, 1), partial(max, 2)),
    "array": (np.arange(2000), np.where(np.arange(2000) == 1000, 0, np.arange(2000))),
    "dtype": (np.zeros(2, "i4"), np.zeros(2, "f4")),
    "shape": (np.zeros((2, 3)), np.zeros((3, 2))),
    "array of objects": (np.array([Box(1)]), np.array([Box(2)])),
    "tensor": (Tensor([1.0]), Tensor([2.0])),
    "tensor type": (Tensor([1.0]), Tensor([1.0], "float64")),
}


def test_equal_values_match_whatever_their_address_and_order():
    """So do values that differ only at a great depth, where objects hold caches and the state of their process."""
    assert [name for name, make in EQUAL.items() if not is_same(make(0), make(1))] == []


def test_different_values_do_not_match():
    assert [name for name, pair in DIFFERENT.items() if is_same(*pair)] == []
