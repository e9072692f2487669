"""Decide whether a project needs MPI at all, where this process has collected no test on ranks.

A project without the mark `ranks` and the fixture `comm` must start none, so its text is searched for these two. Which
tests there are is then up to the ranks.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from fnmatch import fnmatch
from importlib.util import find_spec
from itertools import product
from pathlib import Path

import pytest

from hpcdl_plugins import pytest_private as private
from hpcdl_plugins.pytest_marks import CONFTEST_TEXTS, is_ranks_decorator

DEFINES_NAMES = rb"((fixture\(.*|\n\s*)name *= *|parametrize\(\s*(argnames *= *)?([\[(][^\])]*)?)"
OTHER_COMM = rb"def comm\(|" + DEFINES_NAMES + rb"[\"'](\w+, *)*comm[\"',]"
"""A file's own `comm`: a fixture that it defines, or a name that it parametrizes."""
POSSIBLE_COMM = rb"import .*\bcomm\b|(?<!usefixtures\()[\"'](\w+, *)*comm[\"',]"
"""What may be an imported fixture, a mock or a parameter, and may as well be a module or any other string."""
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


def mentions_ranks(file: pytest.Module) -> bool:
    """Return whether a file has the mark `ranks`, or a test that takes our `comm`, also through a fixture.

    Ranks may collect tests from such a file even if this process finds none in it.
    """
    imports_mark = private.is_imported(file) and any(map(is_ranks_decorator, vars(file.obj).values()))
    has_sign = imports_mark or re.search(rb"mark\.ranks\b", _read(file.path)) or comm_users(file)
    return bool(has_sign and find_spec("mpi4py"))


def comm_users(file: pytest.Module) -> set[str]:
    """If a file's text has a test that takes our `comm`, return that name and the functions that pass it on."""
    text = _read(file.path)
    conftests = _conftest_text(file.config, file.path.parent)
    if not re.search(rb"comm\b", text + conftests) or re.search(OTHER_COMM, text) or b"def comm(" in conftests:
        return set()
    if _has_foreign_comm(file):
        return set()
    signatures = re.findall(rb"def (\w+)\(([^)]*)", text + conftests)
    functions = [(name.decode(), {*re.findall(r"\w+", each.decode(errors="replace"))}) for name, each in signatures]
    names = {"comm"}
    while users := {name for name, parameters in functions if parameters & names} - names:
        names |= users
    has_test = any(name.startswith("test") or file.funcnamefilter(name) for name in names)
    is_used = has_test or names & fixtures_of_marks(file)
    return names if is_used and not others_provide_comm(file.config.pluginmanager) else set()


def fixtures_of_marks(file: pytest.Module) -> set[str]:
    """Return the names that a file's text gives to the mark `usefixtures`."""
    arguments = re.findall(rb"usefixtures\(([^)]*)", _read(file.path))
    return {name.decode() for name in re.findall(rb"\w+", b" ".join(arguments))}


def has_loaded_mpi() -> bool:
    """Return whether the project has asked MPI anything, and so may hide tests from a single process."""
    return "mpi4py.MPI" in sys.modules


def imported_tests(file: pytest.Module) -> Iterator[Path]:
    """Yield the modules from which a file may get tests that no single process sees.

    It imports them under an `if`, or by `*` while they have an `if` themselves.
    """
    indented = re.findall(rb"(?m)^[ \t]+(?:from|import) [^(\n]*(?:\(\s*\w*)?", _conditional(file.path))
    yield from _imported_files(file.path, indented)
    for path in _imported_files(file.path, re.findall(rb"(?m)^from .* import \*", _read(file.path))):
        if re.search(rb"\b(def|import|ranks)\b", _conditional(path)):
            yield path


def is_excluded_by_options(path: Path, config: pytest.Config) -> bool:
    """Return whether pytest itself ignores a path, in any process. If not, a conftest.py has decided to."""
    patterns = [*(config.option.ignore or ()), *(config.option.ignore_glob or ())]
    if any(fnmatch(str(path), os.path.abspath(pattern)) for pattern in patterns):
        return True
    folders = [*config.getini("norecursedirs"), "__pycache__"]
    is_environment = any(os.path.exists(path / name) for name in ("pyvenv.cfg", "conda-meta"))
    return is_environment or any(path.match(pattern) for pattern in folders)


def _has_foreign_comm(file: pytest.Module) -> bool:
    """Return whether a file gets its `comm` from elsewhere. If it may have skipped itself by MPI, the ranks decide."""
    if private.is_imported(file):
        return private.fixture_name(vars(file.obj).get("comm"), "comm") == "comm"
    return not has_loaded_mpi() and bool(re.search(POSSIBLE_COMM, _read(file.path)))


def _conditional(path: Path) -> bytes:
    """Return a file's text from its first `if` on, without the bodies of its functions."""
    text = re.sub(rb"(?m)^([ \t]*)(?:async )?def .*(?:\n(?:\1[ \t)].*|[ \t\r]*)$)*", rb"\1def", _read(path))
    first_if = re.search(rb"(?m)^[ \t]*if\b", text)
    return text[first_if.start() :] if first_if else b""


def _imported_files(importer: Path, statements: list[bytes]) -> Iterator[Path]:
    """Yield the files that these import statements may name, without importing their packages."""
    pattern = rb"(?:from +(\.*)([\w.]*) +)?import +\(?\s*([\w.]*)"
    for dots, package, name in {*re.findall(pattern, b"\n".join(statements))}:
        folders = importer.parents[len(dots) - 1 : len(dots)] if dots else [importer.parent, *sys.path]
        for module in package, b".".join([package, name]):
            for folder, ending in product(folders, [".py", "/__init__.py"]):
                if os.path.isfile(path := os.path.join(folder, *module.decode().split(".")) + ending):
                    yield Path(path)


def _conftest_text(config: pytest.Config, folder: Path) -> bytes:
    """Return the text of the conftest files in and above a folder."""
    texts = config.stash.setdefault(CONFTEST_TEXTS, {})
    if folder not in texts:
        texts[folder] = b"\n".join(_read(each / "conftest.py") for each in (folder, *folder.parents))
    return texts[folder]


def _read(path: Path) -> bytes:
    """Return a file's contents, or nothing if it cannot be read."""
    return path.read_bytes() if os.access(path, os.R_OK) else b""
