"""unittest methods and doctests as tests on ranks. pytest cannot parametrize them, so their items are made here."""

from __future__ import annotations

from typing import Any

import pytest

from hpcdl_plugins import pytest_private as private
from hpcdl_plugins.pytest_marks import RANKS_PARAMETER


def on_ranks(item: private.TestCaseFunction | pytest.DoctestItem, count: int) -> pytest.Item:
    """Return an item that runs the same test on `count` ranks, named like a parametrized test: `test_x[np2]`."""
    callspec = private.new_callspec({RANKS_PARAMETER: count}, [f"np{count}"])
    name = f"{item.name}[{callspec.id}]"
    if isinstance(item, pytest.DoctestItem):
        parent: Any = item.parent
        doctest = type(item).from_parent(parent, name=name, runner=item.runner, dtest=item.dtest)
        vars(doctest).update(originalname=item.name, callspec=callspec, cls=None)
        return doctest
    return private.TestCaseOnRanks.from_parent(
        item.parent, name=name, originalname=item.name, callspec=callspec, keywords={callspec.id: True}
    )
