"""Decide which numbers of ranks are asked for a file's tests: all that it names, unless the selection excludes them."""

from __future__ import annotations

import ast
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from hpcdl.testing.cases import Function, function_of
from hpcdl.testing.requirements import counts
from hpcdl_plugins import pytest_private as private
from hpcdl_plugins.pytest_marks import SIZE_IN_ID, has_other_ranks_mark, is_ranks_decorator, ranks_mark, ranks_of
from hpcdl_plugins.pytest_signs import comm_users, fixtures_of_marks

MAX_OPEN_WORDS = 8  # of an expression, since all their combinations are tried
Test = ast.FunctionDef | ast.AsyncFunctionDef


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


def sizes_in_source(file: pytest.Module, items: Sequence[pytest.Item]) -> set[int]:
    """Return the numbers of ranks of the tests that a file's source has beyond these, as under `if size > 1:`."""
    try:
        tree = ast.parse(file.path.read_bytes())
    except SyntaxError, ValueError:
        return set()
    if any(item.get_closest_marker("ranks") and not ranks_mark(item) for item in items):
        return set()  # the mark is another plugin's
    variables = _variables(file, tree)
    marks = _ranks_marks([tree], variables)
    collected_sizes = {*map(ranks_of, items)} - {0}
    marked_sizes = _numbers(marks) | collected_sizes
    if marks and not has_other_ranks_mark(file.config):
        marked_sizes = marked_sizes or {*counts(file.config, None)}
    sizes = marked_sizes - collected_sizes
    fixtures = comm_users(file)
    has_comm_by_mark = bool(fixtures & fixtures_of_marks(file))
    for node in _uncollected_tests(file, tree, items):
        own_marks = _ranks_marks(node.decorator_list, variables)
        own_sizes = _numbers(own_marks)
        takes_comm = any(parameter.arg in fixtures for parameter in (*node.args.args, *node.args.kwonlyargs))
        needs_ranks = takes_comm or has_comm_by_mark or (own_marks and not has_other_ranks_mark(file.config))
        sizes |= own_sizes or marked_sizes
        # A marked file that cannot be imported here may refuse the default numbers too.
        if needs_ranks and not own_sizes and (items or not marks):
            sizes.update(counts(file.config, None))
    mark_names = ["ranks"] if marks or any(map(ranks_mark, items)) else []
    return {size for size in sizes if options_allow(file.config, size, mark_names)}


def _uncollected_tests(file: pytest.Module, tree: ast.Module, items: Sequence[pytest.Item]) -> Iterator[Test]:
    """Yield the definitions of tests that have no item. Those of one name are told apart by their lines."""
    tests = [node for node in ast.walk(tree) if isinstance(node, Test)]
    definitions = Counter(node.name for node in tests)
    namesakes = defaultdict(list)
    for item in items:
        namesakes[function_of(item)[-1]].append(item)
    for node in tests:
        own_items = namesakes[node.name]
        if definitions[node.name] > 1:
            first_line = min(each.lineno for each in (node, *node.decorator_list))
            own_items = [item for item in own_items if item.location[1] == first_line - 1]
        if not own_items and (node.name.startswith("test") or file.funcnamefilter(node.name)):
            yield node


def _variables(file: pytest.Module, tree: ast.Module) -> dict[str, Any]:
    """Return a file's globals. One that this process has not imported has only the literals that it assigns."""
    literals = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Assign):
            with suppress(ValueError, TypeError):
                literals[ast.unparse(node.targets[0])] = ast.literal_eval(node.value)
    return {**literals, **vars(file.obj)} if private.is_imported(file) else literals


def _ranks_marks(nodes: Iterable[ast.AST], variables: dict[str, Any]) -> list[Sequence[object]]:
    """Return the arguments of each mark `ranks`, also of one that a variable holds."""
    marks: list[Sequence[object]] = []
    for node in (each for root in nodes for each in ast.walk(root)):
        if isinstance(node, ast.Name) and is_ranks_decorator(variables.get(node.id)):
            marks.append(variables[node.id].args)
        elif isinstance(node, ast.Call):
            callee = ast.unparse(node.func)
            if callee.endswith("mark.ranks") or is_ranks_decorator(variables.get(callee)):
                marks.append([value for argument in node.args for value in _values(argument, variables)])
    return marks


def _values(argument: ast.expr, variables: dict[str, Any]) -> Iterable[object]:
    """Return the values of a mark's argument, as Python computes them from the file's globals."""
    with suppress(Exception):  # it may need what only the ranks define
        return [*eval(f"[{ast.unparse(argument)}]", variables)]
    return []


def _numbers(marks: Iterable[Sequence[object]]) -> set[int]:
    return {value for mark in marks for value in mark if isinstance(value, int) and value > 0}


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
