"""Decide which tests the ranks run. Where all collect the same cases of a function, those are the truth."""

from __future__ import annotations

import pickle
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

import pytest

from hpcdl.testing.cases import Case, Function, describe, fingerprint, function_of, pickled, reproduce
from hpcdl.testing.testcase import callspec_of
from hpcdl_pytest_marks import ranks_of

if TYPE_CHECKING:
    from hpcdl.testing.link import Link

Key = tuple[Function, str]
"""A case's function and name."""


class Request(NamedTuple):
    """What a starter asks of its ranks. Under the user's mpiexec it is empty."""

    cases: Sequence[Case] = ()
    """Those that it has selected, in order."""
    known: dict[Function, set[str]] = {}  # noqa: RUF012
    """The names of all cases that it has collected for this number of ranks."""
    picks: dict[str, list[tuple[str, ...]]] = {}  # noqa: RUF012
    """For each file in its arguments, what follows the file's name there."""
    only_collects: bool = False

    def admits(self, function: Function, name: str) -> bool:
        """Return whether this is a case that only the ranks have, and that the starter's arguments include."""
        picks = self.picks.get(function[0], [()])
        is_picked = any(pick in (function[1 : 1 + len(pick)], (*function[1:-1], name)) for pick in picks)
        return is_picked and name not in self.known.get(function, ())


class StandIn(pytest.Item):
    """A test that this process has not collected. Where it has to run here, it fails or skips with `problem`."""

    def __init__(self, *, case: Case, problem: str = "", is_skipped: bool = False, **options: Any) -> None:
        super().__init__(name=case.name, **options)
        self.case, self.problem, self.is_skipped = case, problem, is_skipped
        self.originalname, self.fixturenames, self.cls = case.function[-1], list[str](), None
        self.callspec = callspec_of(case.size, case.ids)
        for each in case.marks:
            with suppress(Exception):  # its arguments may have no pickle, or be unknown here
                self.own_markers.append(mark := pickle.loads(each or b""))
                self.keywords[mark.name] = mark

    def runtest(self) -> None:
        """Fail or skip with the reason."""
        raise pytest.skip.Exception(self.problem) if self.is_skipped else pytest.fail.Exception(self.problem, False)

    def reportinfo(self) -> tuple[Any, int, str]:
        """Return the file, a line and the heading of its reports."""
        return self.case.function[0], 0, ".".join([*self.case.function[1:-1], self.name])


class StandInClass(pytest.Collector):
    """A class of tests that only the ranks have collected."""

    def collect(self) -> list[pytest.Item]:
        """Return nothing: `graft` adds the tests."""
        return []


def key_of(item: pytest.Item) -> Key:
    """Return what identifies a case in all processes."""
    return function_of(item), item.name


def exported(items: Sequence[pytest.Item]) -> list[Case]:
    """Describe tests for a starter that lacks them, with the marks by which it selects."""
    marks = [tuple(pickled(mark) for mark in item.iter_markers() if mark.name != "parametrize") for item in items]
    return [case._replace(marks=each) for case, each in zip(describe(items), marks, strict=True)]


def agree(
    link: Link, session: pytest.Session, items: Sequence[pytest.Item], request: Request, notes: dict[str, Any]
) -> dict[Key, pytest.Item]:
    """Return this rank's items for the same cases on all ranks (collective).

    Where the ranks differ in a function's cases, all take those of the starter, or of the first rank that has more.
    `notes` has the report of each file or folder that this rank could not collect.
    """
    selected = {(case.function, case.name) for case in request.cases}
    mine = defaultdict(list)
    for item in items:
        mine[function_of(item)].append(item)
    wanted = {function for function, _ in selected}
    wanted |= {function for function in mine if any(request.admits(function, item.name) for item in mine[function])}
    listing = {function: (len(group), fingerprint(group)) for function, group in mine.items() if function in wanted}
    disputed = link.meet(listing, _disputed)
    if link.size == 1:  # it agrees with itself also on random values
        disputed = {each: (0, 0) for each in listing if len(request.known.get(each, ())) == len(mine[each])}

    owners = {each: rank for each, (count, rank) in disputed.items() if count > len(request.known.get(each, ()))}
    offered = link.meet({each: describe(mine[each]) for each in owners if owners[each] == link.rank}, _united)
    cases = [case for case in request.cases if case.function in disputed or case.function not in listing]
    cases = [case for case in cases if case.function not in owners] + [
        case for each in offered.values() for case in each
    ]
    found = reproduce(cases, items)
    causes = [[note for path, note in notes.items() if case.function[0].startswith(path)] for case in cases]
    reasons = {
        index: "\n\n".join([f"Rank {link.rank}: {each}", *(note["text"] for note in causes[index])])
        for index, each in enumerate(found)
        if isinstance(each, str)
    }
    missing = link.meet(reasons, _united)

    pool = {key_of(item): item for function in listing if function not in disputed for item in mine[function]}
    for index, (case, each) in enumerate(zip(cases, found, strict=True)):
        if isinstance(each, str) or index in missing:
            skips = [note["longrepr"][2] for note in causes[index] if note["outcome"] == "skipped"]
            is_skipped = bool(skips) and case.function not in disputed
            problem = skips[0].removeprefix("Skipped: ") if is_skipped else missing[index]
            each = StandIn.from_parent(session, nodeid=case.nodeid, case=case, problem=problem, is_skipped=is_skipped)
        pool[case.function, case.name] = each
    places = {function: place for place, function in enumerate(mine)}
    keys = sorted((key for key in pool if key in selected or request.admits(*key)), key=lambda k: places.get(k[0], 0))
    return {key: pool[key] for key in keys}


def ordered(request: Request, pool: dict[Key, pytest.Item], kept: Sequence[pytest.Item]) -> list[Key]:
    """Return the cases to run: the starter's in its order, and those of `kept` that it lacks after their siblings."""
    keys = {item: key for key, item in pool.items()}
    further = [keys[item] for item in kept if item in keys and request.admits(*keys[item])]
    places = {(case.function, case.name): place for place, case in enumerate(request.cases)}
    last = {function: place for (function, _), place in places.items()}
    every = [key for case in request.cases if (key := (case.function, case.name)) in pool] + further
    return sorted(every, key=lambda key: places.get(key, last.get(key[0], len(request.cases))))


def graft(collector: Any, nodes: list[Any], cases: Sequence[Case], original: Any) -> list[Any]:
    """Return a file's or a class's nodes, with the ranks' `cases` in place of this process's.

    `original` is the report of the file. If it has not passed, the file's ordinary tests get its outcome.
    """
    prefix = (*function_of(collector)[:-1], *([collector.name] if collector.path == collector.parent.path else []))
    own, result = {node.name: node for node in nodes}, {}
    for case in (case for case in cases if case.function[: len(prefix)] == prefix):
        is_nested = len(case.function) > len(prefix) + 1
        name = case.function[len(prefix)] if is_nested else case.name
        if name in own:
            result[name] = own[name]
        elif is_nested and name not in result:
            result[name] = StandInClass.from_parent(collector, name=name)
        elif not is_nested and (case.size or not original.passed):
            problem = original.longrepr[2].removeprefix("Skipped: ") if original.skipped else original.longreprtext
            options = {"nodeid": f"{collector.nodeid}::{name}", "problem": problem, "is_skipped": original.skipped}
            result[name] = StandIn.from_parent(collector, case=case, **options)
    replaced = {(case.function, case.size) for case in cases if case.size}
    rest = [node for node in nodes if node.name not in result and (function_of(node), ranks_of(node)) not in replaced]
    return [*result.values(), *rest]


def _disputed(listings: list[dict[Function, tuple[int, str]]]) -> dict[Function, tuple[int, int]]:
    """Return for each function in which the ranks differ its highest number of cases, and the first rank with that."""
    disputed = {}
    for function in _united(listings):
        if len({listing.get(function) for listing in listings}) > 1:
            counts = [listing.get(function, (0, ""))[0] for listing in listings]
            disputed[function] = max(counts), counts.index(max(counts))
    return disputed


def _united(dictionaries: list[dict[Any, Any]]) -> dict[Any, Any]:
    return {key: value for each in dictionaries for key, value in each.items()}
