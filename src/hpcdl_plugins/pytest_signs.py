"""Decide whether a file may have tests on ranks, where this process has collected none from it."""

from __future__ import annotations

import os
import re
import sys
import traceback
from fnmatch import fnmatch
from importlib.util import find_spec
from pathlib import Path

import pytest

from hpcdl_plugins import pytest_private as private
from hpcdl_plugins.pytest_marks import has_other_ranks_mark, is_ranks_decorator

FIXTURES_PLUGIN = "hpcdl-fixtures"
"""The name of the plugin that holds our `comm`."""


def others_provide_comm(plugins: pytest.PytestPluginManager) -> bool:
    """Return whether another plugin or a conftest.py defines a fixture `comm`."""
    for plugin in plugins.get_plugins() - {None, plugins.get_plugin(FIXTURES_PLUGIN)}:
        for name, value in [*vars(type(plugin)).items(), *getattr(plugin, "__dict__", {}).items()]:
            if private.fixture_name(value, name) == "comm":
                return True
    return False


def may_use_ranks(collector: pytest.Collector) -> bool:
    """Return whether a file that failed to collect, or a conftest.py above it, seems to have tests on MPI ranks.

    Its text is searched for the mark `ranks`, and for an argument `comm` unless that is another plugin's fixture.
    """
    is_ours = not others_provide_comm(collector.config.pluginmanager)
    pattern = rb"mark\.ranks\b" + (rb"|def \w+\([^)]*\bcomm\b" if is_ours else b"")
    path = collector.path
    files = [*(path.rglob("*.py") if path.is_dir() else [path]), *(each / "conftest.py" for each in path.parents)]
    return any(re.search(pattern, _read(file)) for file in files)


def names_mark(path: Path, config: pytest.Config) -> bool:
    """Return whether a file's text names the mark `ranks`. If another mark has that name, ours has a number."""
    pattern = rb"mark\.ranks\(\s*\d" if has_other_ranks_mark(config) else rb"mark\.ranks\b"
    return bool(re.search(pattern, _read(path)) and find_spec("mpi4py"))


def module_marks(file: pytest.Module, report: pytest.CollectReport) -> list[pytest.Mark]:
    """Return the marks `ranks` in a file's `pytestmark`, also if it has skipped itself or failed after setting that."""
    variables = vars(file.obj) if private.is_imported(file) else {}
    for frame, _ in traceback.walk_tb(private.collection_traceback(report)):
        if frame.f_globals.get("__file__") == str(file.path):
            variables = frame.f_globals
    marks = variables.get("pytestmark")
    return [each.mark for each in (marks if isinstance(marks, list) else [marks]) if is_ranks_decorator(each)]


def hides_tests_of_comm(path: Path, config: pytest.Config, variables: dict[str, object]) -> bool:
    """Return whether a file's text has tests that take our `comm`, of which none is among its `variables` here."""
    if not has_loaded_mpi():
        return False
    text = _read(path)
    names = {name.decode() for name in re.findall(rb"(?m)^[ \t]*(?:async )?def (test\w*)\([^)]*\bcomm\b", text)}
    if not names or "comm" in variables or b"def comm(" in text or others_provide_comm(config.pluginmanager):
        return False
    classes = [value for value in variables.values() if issubclass(type(value), type)]
    return all(names.isdisjoint(each) for each in (variables, *map(vars, classes)))


def has_loaded_mpi() -> bool:
    """Return whether the project has asked MPI anything, and so may hide tests from a single process."""
    return "mpi4py.MPI" in sys.modules


def is_excluded_by_options(path: Path, config: pytest.Config) -> bool:
    """Return whether pytest itself ignores a path, in any process. If not, a conftest.py has decided to."""
    patterns = [*(config.option.ignore or ()), *(config.option.ignore_glob or ())]
    if any(fnmatch(str(path), os.path.abspath(pattern)) for pattern in patterns):
        return True
    folders = [*config.getini("norecursedirs"), "__pycache__"]
    is_environment = any(os.path.exists(path / name) for name in ("pyvenv.cfg", "conda-meta"))
    return is_environment or any(path.match(pattern) for pattern in folders)


def _read(path: Path) -> bytes:
    """Return a file's contents, or nothing if it cannot be read."""
    return path.read_bytes() if os.path.isfile(path) and os.access(path, os.R_OK) else b""
