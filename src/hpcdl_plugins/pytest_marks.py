"""What the pytest plugin and `hpcdl.testing` both need: how a test requests ranks, and a few constants."""

from __future__ import annotations

import re
import sys
from typing import Any

import pytest

RANKS_PARAMETER = "hpcdl_ranks"
"""The name of the parameter that holds a test's number of ranks."""
SIZE_IN_ID = r"[\[-]np(\d+)(?=[\]-])"
"""How a test's id shows that number."""
FOLDER = "HPCDL_TEST_FOLDER"
"""The variable that names the folder through which a starter passes tests to its ranks, and receives the results."""
HAS_RANKS = "hpcdl_has_ranks"
"""The key by which a worker of pytest-xdist tells the controller that the project has tests on ranks."""
START_LIMIT_S = 120
"""For a rank to import MPI, torch and its tests."""
MARK = "ranks(n, ...): run the test on n MPI ranks, once for each number"
IMPORT_PATH = [*sys.path]
"""Stands in for `INITIAL_PATH` if a conftest.py loads the plugin."""
_new_key: Any = getattr(pytest, "StashKey", object)  # this file must import under any pytest
INITIAL_PATH: pytest.StashKey[list[str]] = _new_key()
"""`sys.path` as it was before pytest added the folders of the tests."""
ROLE: pytest.StashKey[Any] = _new_key()
UNCOLLECTED: pytest.StashKey[dict[str, pytest.CollectReport]] = _new_key()
"""In a rank, by path, the reports of the files and folders that have failed or skipped."""


def has_other_ranks_mark(config: pytest.Config) -> bool:
    """Return whether the project or another plugin has registered a mark `ranks`."""
    return any(re.match(r"ranks\s*([(:]|$)", line) and line != MARK for line in config.getini("markers"))


def ranks_mark(item: pytest.Item | pytest.Collector) -> pytest.Mark | None:
    """Return the test's mark `ranks`, unless the project has registered a mark of that name for another purpose."""
    mark = item.get_closest_marker("ranks")
    if mark and has_other_ranks_mark(item.config):
        names = getattr(item, "fixturenames", ())
        has_counts = bool(mark.args) and all(isinstance(each, int) for each in mark.args)
        if not has_counts or ("comm" in names and RANKS_PARAMETER not in names):
            return None
    return mark


def is_ranks_decorator(value: Any) -> bool:
    """Return whether a value is `pytest.mark.ranks`, with or without numbers."""
    return type(value) is pytest.MarkDecorator and value.name == "ranks"


def ranks_of(item: pytest.Item | pytest.Collector) -> int:
    """On how many ranks an item runs; 0 for what no other rank takes part in."""
    size: int = parameters_of(item).get(RANKS_PARAMETER, 0)
    return size


def parameters_of(item: pytest.Item | pytest.Collector) -> dict[str, Any]:
    """Return a case's parameter values by their names."""
    callspec = getattr(item, "callspec", None)
    return callspec.params if callspec else {}
