"""unittest methods and doctests as tests on ranks. pytest cannot parametrize them, so their items are made here."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import _pytest.python
import pytest
from _pytest.scope import Scope
from _pytest.unittest import TestCaseFunction

from hpcdl_pytest_marks import RANKS_PARAMETER


def callspec_of(count: int, ids: Sequence[str]) -> Any:
    """Return pytest's record of a case whose only parameter is its number of ranks."""
    names = vars(_pytest.python)
    return (names.get("CallSpec") or names["CallSpec2"])(  # renamed in pytest 9
        params={RANKS_PARAMETER: count},
        indices={RANKS_PARAMETER: 0},
        _arg2scope={RANKS_PARAMETER: Scope.Function},
        _idlist=[*ids],
    )


def on_ranks(item: TestCaseFunction | pytest.DoctestItem, count: int) -> pytest.Item:
    """Return an item that runs the same test on `count` ranks, named like a parametrized test: `test_x[np2]`."""
    callspec = callspec_of(count, [f"np{count}"])
    name = f"{item.name}[{callspec.id}]"
    if isinstance(item, pytest.DoctestItem):
        parent: Any = item.parent
        doctest = type(item).from_parent(parent, name=name, runner=item.runner, dtest=item.dtest)
        vars(doctest).update(originalname=item.name, callspec=callspec, cls=None)
        return doctest
    return TestCaseOnRanks.from_parent(
        item.parent, name=name, originalname=item.name, callspec=callspec, keywords={callspec.id: True}
    )


class TestCaseOnRanks(TestCaseFunction):
    """pytest finds the method by the item's name, so that loses its suffix wherever pytest does."""

    def _getinstance(self) -> Any:
        with self._method_name():
            return super()._getinstance()  # type: ignore[no-untyped-call]

    def setup(self) -> None:
        with self._method_name():
            super().setup()

    def runtest(self) -> None:
        with self._method_name():
            super().runtest()

    @contextmanager
    def _method_name(self) -> Iterator[None]:
        name = self.name
        self.name = self.originalname
        try:
            yield
        finally:
            self.name = name
