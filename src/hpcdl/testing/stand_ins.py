"""Items for cases that another process has collected and this one has not."""

from __future__ import annotations

import pickle
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from hpcdl.testing.cases import KEY, Case, Function, function_of
from hpcdl_plugins import pytest_private as private
from hpcdl_plugins.pytest_marks import RANKS_PARAMETER


class StandIn(pytest.Function):
    """A case whose function this process lacks. If it has to run here, it fails or skips with `problem`."""

    problem = ""
    is_skipped = False
    line = 0

    def setup(self) -> None:
        """Set up no fixtures."""

    def runtest(self) -> None:
        """Fail or skip with the reason."""
        raise pytest.skip.Exception(self.problem) if self.is_skipped else pytest.fail.Exception(self.problem, False)

    def reportinfo(self) -> tuple[Any, int, str]:
        """Return the file, a line and the heading of its reports."""
        path, *classes, _ = function_of(self)
        return path, self.line, ".".join([*classes, self.name])


class StandInClass(pytest.Class):
    """A class of tests that this process lacks."""

    def collect(self) -> list[pytest.Item]:
        """Return nothing: its tests are added to the report afterwards."""
        return []


class ItemFactory:
    """Makes such items, from the real functions, classes and files as far as this process has them."""

    def __init__(self) -> None:
        self._functions: dict[Function, pytest.Function] = {}
        self._collectors: dict[Function, Any] = {}

    def register(self, nodes: Iterable[pytest.Item | pytest.Collector]) -> None:
        """Note nodes that this process has collected, and the classes and files that hold them."""
        for node in nodes:
            if isinstance(node, pytest.Function):
                self._functions.setdefault(function_of(node), node)
            for collector in node.listchain():
                if isinstance(collector, pytest.Module | pytest.Class):
                    self._collectors.setdefault(scope_of(collector), collector)

    def item(self, session: pytest.Session, case: Case, position: int, namesake: pytest.Item | None) -> pytest.Item:
        """Return an item for the case: another case of the real function if that is here, or else a `StandIn`."""
        sibling = namesake if isinstance(namesake, pytest.Function) else self._functions.get(case.function)
        if not sibling or isinstance(sibling, private.TestCaseFunction) or not hasattr(sibling, "callspec"):
            return self.stand_in(session, case, position)
        sibling_marks = {id(mark) for mark in sibling.callspec.marks}
        inherited = {mark.name for mark in sibling.iter_markers() if id(mark) not in sibling_marks}
        marks = [mark for mark in _load_marks(case) if mark.name not in inherited]
        parameters = sibling.callspec.params | _load_parameters(case)
        item = private.copy_case(sibling, case.name, case.ids, params=parameters, marks=marks)
        item.stash[KEY] = case.function, position
        return item

    def stand_in(
        self, session: pytest.Session, case: Case, position: int, problem: str = "", *, is_skipped: bool = False
    ) -> StandIn:
        """Return a `StandIn` for the case. To hooks it is a test function with the case's name, marks and values."""

        def function() -> None: ...

        function.__name__ = case.function[-1]
        vars(function)["pytestmark"] = _load_marks(case)
        parameters = {name: None for name in case.labels if isinstance(name, str)} | _load_parameters(case)
        item: StandIn = StandIn.from_parent(
            self.collector(session, case.function[:-1]),
            name=case.name,
            originalname=function.__name__,
            callobj=function,
            callspec=private.new_callspec(parameters, case.ids) if case.size else None,
        )
        item.stash[KEY] = case.function, position
        item.fixturenames = [*case.fixtures]
        item.line = case.line
        item.problem = problem
        item.is_skipped = is_skipped
        return item

    def collector(self, session: pytest.Session, scope: Function) -> Any:
        """Return the file or the class with this path and these class names. Make an empty one if it is not here."""
        if scope not in self._collectors:
            collector: Any
            if len(scope) == 1:
                collector = pytest.Module.from_parent(session, path=Path(scope[0]))
                give_empty_module(collector)
            else:
                collector = StandInClass.from_parent(self.collector(session, scope[:-1]), name=scope[-1])
                collector.obj = type(scope[-1], (), {})
            self._collectors[scope] = collector
        return self._collectors[scope]


def scope_of(collector: pytest.Collector) -> Function:
    """Return how the `Function`s of a file or a class begin."""
    return (str(collector.path),) if isinstance(collector, pytest.File) else function_of(collector)


def give_empty_module(file: pytest.Module) -> None:
    """Keep pytest from importing a file that cannot be imported here, whenever somebody reads `item.module`."""
    file.obj = ModuleType(file.path.stem)
    file.obj.__file__ = str(file.path)


def _load_marks(case: Case) -> list[pytest.Mark]:
    """A mark whose arguments have no pickle, or are unknown here, has only its name."""
    marks = _load(case.marks)
    return [marks.get(index) or getattr(pytest.mark, name).mark for index, (name, _) in enumerate(case.marks)]


def _load_parameters(case: Case) -> dict[str, Any]:
    values = {case.parameters[index][0]: value for index, value in _load(case.parameters).items()}
    return values | {RANKS_PARAMETER: case.size}


def _load(pickles: Iterable[tuple[str, bytes | None]]) -> dict[int, Any]:
    """Return by their index the values that can be loaded in this process."""
    values = {}
    for index, (_, data) in enumerate(pickles):
        with suppress(Exception, pytest.skip.Exception):
            values[index] = pickle.loads(data or b"")
    return values
