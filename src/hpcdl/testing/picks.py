"""What pytest's arguments select among the cases that only the ranks have.

Editors and sharded CI jobs pass back the ids of a listing, which lacks those cases. So the last listed id of a function
stands for its unlisted cases too, and all ids of a file stand for the file.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path

import pytest

from hpcdl.testing.cases import Function, Key, function_of, key_of
from hpcdl_pytest_marks import ranks_of


class Picks:
    """The arguments of a pytest, and how they relate to the tests that a single process collects."""

    def __init__(self, arguments: Sequence[tuple[Path, tuple[str, ...]]] = ()) -> None:
        """`arguments` are files or folders, each with the names that follow it."""
        self.by_file: dict[str, set[tuple[str, ...]]] = {}
        folders = [path for path, _ in arguments if path.is_dir()]  # these include all tests of their files
        for path, names in arguments:
            if not any(map(path.is_relative_to, folders)):
                self.by_file.setdefault(str(path), set()).add(names)
        self.completed: set[tuple[Function, int]] = set()
        """The functions whose last case is named, each with its number of ranks."""
        self.unnamed: dict[str, set[Function]] = {}
        """By path, the functions with a case that is not named, and the classes that pytest has not looked into."""

    def note(self, collector: pytest.Collector, nodes: Sequence[pytest.Item | pytest.Collector]) -> None:
        """Compare the arguments with the contents of a file or a class."""
        path = str(collector.path)
        if path not in self.by_file:
            return
        last_keys = {(function_of(node), ranks_of(node)): key_of(node) for node in nodes}
        self.completed |= {function for function, key in last_keys.items() if self.names(key)}
        if type(collector) is pytest.Module:
            self.unnamed[path] = set()
        if path in self.unnamed:
            self.unnamed[path].discard(function_of(collector))
            self.unnamed[path] |= {function_of(node) for node in nodes if not self.names(key_of(node))}

    def names(self, key: Key) -> bool:
        """Return whether an argument is this case's id."""
        (path, *classes, _), name, _ = key
        return (*classes, name) in self.by_file.get(path, ())

    def includes(self, key: Key, size: int) -> bool:
        """Return whether the arguments include this case on `size` ranks, if a single process lacks it."""
        path, *names = function = key[0]
        if path not in self.by_file or self.unnamed.get(path) == set():
            return True
        is_inside = any(scope in self.by_file[path] for scope in _prefixes(names))
        return is_inside or self.names(key) or (function, size) in self.completed

    def may_be_listed(self, function: Function) -> bool:
        """Return False if a single process certainly lacks this function, given that it has not collected it."""
        unnamed = self.unnamed.get(function[0])
        return unnamed is None or not unnamed.isdisjoint(_prefixes(function))


def _prefixes(names: Sequence[str]) -> Iterable[tuple[str, ...]]:
    return (tuple(names[:length]) for length in range(len(names) + 1))
