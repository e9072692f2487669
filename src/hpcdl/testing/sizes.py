"""Decide whether the arguments, `-m` and `-k` can select any test on a number of ranks."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from itertools import product
from pathlib import Path
from typing import NamedTuple

import pytest

from hpcdl.testing.cases import Function, function_of
from hpcdl_plugins import pytest_private as private
from hpcdl_plugins.pytest_marks import SIZE_IN_ID, ranks_of

MAX_OPEN_WORDS = 8  # of an expression, since all their combinations are tried


class Argument(NamedTuple):
    """One of pytest's arguments: a file or a folder, and the names that follow it."""

    path: Path
    names: tuple[str, ...]

    @property
    def has_id(self) -> bool:
        """Whether it names a single case."""
        return "[" in "".join(self.names)

    @property
    def size(self) -> int:
        """The number of ranks in its id, or 0."""
        sizes = re.findall(SIZE_IN_ID, "".join(self.names))
        return int(sizes[-1]) if sizes else 0

    def concerns(self, function: Function, size: int) -> bool:
        """Return whether it can include a case of a function of its files on this number of ranks."""
        names = tuple(name.partition("[")[0] for name in self.names)
        return names == function[1 : 1 + len(names)] and (self.size == size or not self.has_id)

    def includes(self, function: Function, name: str) -> bool:
        """Return whether it includes the case of this name."""
        return self.names == (*function[1:-1], name) if self.has_id else self.concerns(function, 0)


def arguments_for(path: Path, arguments: Iterable[Argument]) -> list[Argument]:
    """Return the arguments that name a file, or a folder above it."""
    folders = {path, *path.parents}
    return [argument for argument in arguments if argument.path in folders]


def may_be_selected(item: pytest.Item, arguments: Iterable[Argument]) -> bool:
    """Return whether any case of this test's function and number of ranks can be selected, whatever its parameters.

    `arguments` are those for its file.
    """
    function = function_of(item)
    size = ranks_of(item)
    if not any(argument.concerns(function, size) for argument in arguments):
        return False
    common_id = f"{item.nodeid.removesuffix(item.name)}{function[-1]}["
    if common_id.startswith(tuple(item.config.option.deselect or ())):
        return False
    case_marks = {id(mark) for mark in item.callspec.marks}  # type: ignore[attr-defined]
    marks = {mark.name for mark in item.iter_markers() if id(mark) not in case_marks}
    return options_allow(item.config, size, marks, [*function[1:], Path(function[0]).name])


def options_allow(config: pytest.Config, size: int, marks: Collection[str], names: Collection[str] = ()) -> bool:
    """Return whether `-m` and `-k` can select a case with these marks and names, and with any further ones."""
    keyword, markexpr = config.option.keyword, config.option.markexpr
    keywords = {}
    for word in _words(keyword):
        if re.fullmatch(r"np\d+", word):
            keywords[word] = word in f"np{size}"
        if any(word.lower() in name.lower() for name in (*names, *marks)):
            keywords[word] = True
    return _can_hold(keyword, keywords) and ("=" in markexpr or _can_hold(markexpr, dict.fromkeys(marks, True)))


def _words(expression: str) -> set[str]:
    return {*re.findall(r"[^\s()]+", expression)} - {"and", "or", "not"}


def _can_hold(expression: str, fixed_words: Mapping[str, bool]) -> bool:
    """Return whether an expression is true for some values of its other words. An empty one selects everything."""
    open_words = _words(expression) - fixed_words.keys()
    if not expression.strip() or len(open_words) > MAX_OPEN_WORDS:
        return True
    for values in product([False, True], repeat=len(open_words)):
        words = {**fixed_words, **dict(zip(open_words, values, strict=True))}
        if private.evaluate_expression(expression, words.__getitem__):
            return True
    return False
