"""Guess which selected tests only the ranks would collect.

A job collects the files of its tests anew, and adds the cases that it finds. So the guess matters only if no job would
get the file, or under pytest-xdist, which needs all cases beforehand. A wrong "yes" costs one launch.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Sequence, Set
from functools import cached_property
from itertools import combinations
from typing import NamedTuple

import pytest

import hpcdl_pytest_private as private
from hpcdl.testing.cases import Function, function_of
from hpcdl.testing.requirements import counts
from hpcdl_pytest_marks import ranks_mark, ranks_of

SIZE = r"(get_)?(world_|comm_|mpi_)?size|n_?(procs|ranks)"
MAX_OPEN_WORDS = 8  # of an expression, since all their combinations are tried
FunctionNode = ast.FunctionDef | ast.AsyncFunctionDef


class Candidate(NamedTuple):
    """A test function of which the ranks may have cases that this process lacks."""

    function: Function
    size: int
    """Its number of ranks; 0 if only ranks can tell."""
    keywords: Set[str]
    marks: Set[str]
    has_unknown_ids: bool


class SourceFile:
    """The text of a test file."""

    def __init__(self, file: pytest.Module) -> None:
        self.file = file
        self.text = file.path.read_text(errors="replace")

    @cached_property
    def tree(self) -> ast.Module:
        """Its syntax tree."""
        return ast.parse(self.file.path.read_bytes())

    @cached_property
    def reads_size(self) -> bool:
        """Whether it seems to ask for the number of ranks while it is collected."""
        return _reads_size(self.tree)

    def sizes(self) -> list[int]:
        """Return the numbers of ranks that its marks spell out, or else the project's highest."""
        return _literal_sizes(self.text) or [max(counts(self.file.config, None))]

    def undefined_tests(self, items: Sequence[pytest.Item], *, has_tests_on_ranks: bool) -> Iterator[Candidate]:
        """Yield the tests that the file may define only on more ranks. `items` are those that this process has."""
        if has_tests_on_ranks and not re.search(r"(?m)^[ \t]+(async )?def test", self.text):
            return  # most files need not be parsed
        names = {function_of(item)[-1] for item in items}
        names_on_ranks = {function_of(item)[-1] for item in items if ranks_of(item)}
        candidates: list[Candidate] = []
        for definitions in _conditional_tests(self.tree):
            is_marked = "mark.ranks" in _decorators(definitions)
            if definitions[-1].name not in (names_on_ranks if is_marked else names):
                candidates += self._candidates(definitions)
        if not candidates and not has_tests_on_ranks:  # it may generate them, or set `pytestmark` under an `if`
            candidates = [Candidate((str(self.file.path), ""), 0, private.keywords_of(self.file), {"ranks"}, True)]
        if candidates and self.reads_size:
            yield from candidates

    def _candidates(self, definitions: Sequence[ast.ClassDef | FunctionNode]) -> Iterator[Candidate]:
        decorators = _decorators(definitions)
        names = [definition.name for definition in definitions]
        marks = {*re.findall(r"mark\.(\w+)", decorators), *(mark.name for mark in self.file.iter_markers())}
        sizes = _literal_sizes(decorators)
        if "mark.ranks" not in decorators and (file_mark := ranks_mark(self.file)):
            sizes = [*counts(self.file.config, file_mark)]
        elif "ranks" not in marks and not re.search(r"\bcomm\b|@", ast.unparse(definitions[-1])):
            return  # an ordinary test
        keywords = {*private.keywords_of(self.file), *names, *marks}
        for size in sizes or [0]:
            yield Candidate((str(self.file.path), *names), size, keywords, marks, "parametrize" in marks)


class Selector:
    """Applies `-k`, `-m` and `--deselect` to candidates."""

    def __init__(self, config: pytest.Config, items: Sequence[pytest.Item]) -> None:
        """`items` are all that this process has collected."""
        self.keyword = config.option.keyword.strip()
        self.markexpr = config.option.markexpr
        self.deselected = tuple(config.option.deselect or ())
        self.items = items

    def other_cases(self, item: pytest.Item) -> Candidate | None:
        """Return the item's function as a candidate, if it has parameters and the options have rejected this case."""
        if len(private.parameter_ids(item)) < 2:
            return None
        keywords = private.keywords_of(item)
        marks = {mark.name for mark in item.iter_markers()}
        matches = _can_hold(self.keyword, _contained_words(self.keyword, keywords)) and _can_hold(self.markexpr, marks)
        if matches and not item.nodeid.startswith(self.deselected):
            return None  # a hook has rejected it
        case_marks = {mark.name for mark in item.callspec.marks}  # type: ignore[attr-defined]
        return Candidate(function_of(item), ranks_of(item), _names(item) - case_marks, marks - case_marks, True)

    def may_select(self, candidate: Candidate, source: SourceFile) -> bool:
        """Return whether the options may select a case of the candidate."""
        if "::".join([source.file.nodeid, *candidate.function[1:]]).startswith(self.deselected):
            return False
        true_words = _contained_words(self.keyword, {*candidate.keywords, f"np{candidate.size}"})
        open_words = {word for word in _words(self.keyword) if self._may_be_in_id(word, candidate, source)}
        open_marks = set()
        if candidate.has_unknown_ids:
            open_marks = {*_words(self.markexpr)} & {*re.findall(r"\w+", "".join(re.findall("marks=.*", source.text)))}
        return _can_hold(self.keyword, true_words, open_words) and _can_hold(self.markexpr, candidate.marks, open_marks)

    def _may_be_in_id(self, word: str, candidate: Candidate, source: SourceFile) -> bool:
        """An id that only the ranks have is made of numbers and of the file's text, and is no name of another test."""
        word = word.lower()
        if size := re.search(r"\bnp(\d+)\]?$", word):
            if candidate.size not in (0, int(size[1])):
                return False
            if size.start() == 0:
                return not candidate.size
        name, bracket, _ = word.partition("[")
        if bracket:
            return not candidate.function[-1] or candidate.function[-1].lower().endswith(name)
        if not candidate.has_unknown_ids:
            return False
        if re.search("[a-z]", word) and any(word in known_name for known_name in self._known_names):
            return False
        return bool(re.search(r"\d", word)) or word in source.text.lower()

    @cached_property
    def _known_names(self) -> set[str]:
        return {name.lower() for item in self.items for name in _names(item)}


def _names(item: pytest.Item) -> set[str]:
    """Return the names that `-k` searches, but without the id of a case on ranks."""
    names = private.keywords_of(item)
    return names - {item.name} | {function_of(item)[-1]} if ranks_of(item) else names


def _words(expression: str) -> list[str]:
    return [word for word in re.findall(r"[^\s()]+", expression) if word not in ("and", "or", "not")]


def _contained_words(expression: str, names: Set[str]) -> set[str]:
    return {word for word in _words(expression) if any(word.lower() in name.lower() for name in names)}


def _can_hold(expression: str, true_words: Set[str], open_words: Set[str] = frozenset()) -> bool:
    """Return whether an expression is true for some choice of the open words. An empty one selects everything."""
    if not expression or len(open_words) > MAX_OPEN_WORDS:
        return True
    choices = (choice for count in range(len(open_words) + 1) for choice in combinations(open_words, count))
    return any(private.evaluate_expression(expression, {*true_words, *choice}.__contains__) for choice in choices)


def _literal_sizes(text: str) -> list[int]:
    arguments = " ".join(re.findall(r"mark\.ranks\(([\d, ]+)\)", text))
    return sorted({*map(int, re.findall(r"\d+", arguments))} - {0})


def _decorators(definitions: Sequence[ast.ClassDef | FunctionNode]) -> str:
    return "\n".join(ast.unparse(decorator) for definition in definitions for decorator in definition.decorator_list)


def _conditional_tests(
    node: ast.AST, classes: Sequence[ast.ClassDef] = (), *, is_conditional: bool = False
) -> Iterator[list[ast.ClassDef | FunctionNode]]:
    """Yield the classes and the definition of each test function that stands under an `if` or another block."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, FunctionNode):
            if is_conditional and child.name.startswith("test"):
                yield [*classes, child]
        elif isinstance(child, ast.ClassDef):
            yield from _conditional_tests(child, [*classes, child], is_conditional=is_conditional)
        elif not isinstance(child, ast.expr):
            yield from _conditional_tests(child, classes, is_conditional=True)


def _reads_size(node: ast.AST) -> bool:
    if isinstance(node, FunctionNode) and node.name != "pytest_generate_tests":
        return any(map(_reads_size, node.decorator_list))
    if isinstance(node, ast.Attribute) and re.fullmatch(SIZE, node.attr, re.IGNORECASE):
        return True
    if isinstance(node, ast.alias) and re.fullmatch(SIZE, node.name, re.IGNORECASE):
        return True
    return any(map(_reads_size, ast.iter_child_nodes(node)))
