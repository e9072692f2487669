"""In a rank: list the tests for a starter, or find those that all ranks are to run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import pytest

from hpcdl.testing.cases import Case, Function, Key, by_function, describe, with_details
from hpcdl.testing.pairing import order_problem, pair
from hpcdl.testing.sizes import Argument, arguments_for, may_be_selected
from hpcdl.testing.stand_ins import ItemFactory
from hpcdl_plugins.pytest_marks import ranks_of

if TYPE_CHECKING:
    from hpcdl.testing.link import Link

Cases = dict[Function, list[Case]]


class Files:
    """Some files, and the folders that lead to them."""

    def __init__(self, paths: Iterable[str | Path]) -> None:
        self._paths = {*map(Path, paths)}
        self._folders = {folder for path in self._paths for folder in path.parents}

    def __contains__(self, path: Path) -> bool:
        """Return whether a path is one of the files, or a folder above one. pytest 7 names a package by its file."""
        return path in self._paths or (path.parent if path.name == "__init__.py" else path) in self._folders


class ListRequest(NamedTuple):
    """A starter's request to collect tests, and to run none."""

    allowed: Files
    """What the job may import: the files that have tests on ranks."""
    required: Files
    """What it must be able to import. The other files may be for other numbers of ranks."""
    paths: Sequence[str]
    """The files of which it also wants the ordinary cases."""
    arguments: Sequence[Argument]
    known_cases: Set[tuple[str, ...]]
    """The identities of the cases that the starter has collected."""


class RunRequest(NamedTuple):
    """A starter's request to run tests."""

    allowed: Files
    required: Files
    keys: Sequence[Key]
    cases: Sequence[Cases]
    """For each rank, the cases that the starter knows in these tests' files, selected or not."""
    whole_files: Set[str]
    """The files of which it knows all functions."""
    is_part: bool
    """Whether the job collects fewer files than the one that has listed the cases."""


class Listing(NamedTuple):
    """One rank's answer to a `ListRequest`."""

    cases: Cases
    """The ordinary ones and those for this number of ranks. Where it lacks a case, another rank's stands in."""
    sizes: set[tuple[str, int]]
    """The files, each with the numbers of ranks of the tests that may be selected."""
    uncollected: tuple[str, ...]
    """The files and folders that have failed, skipped, or given no test."""


def list_cases(link: Link, items: Sequence[pytest.Item], request: ListRequest, notes: Mapping[str, Any]) -> Listing:
    """Describe this rank's tests, in an order in which those at one position run together (collective)."""
    paths = {*request.paths}
    ordinary = [item for item in items if not ranks_of(item) and str(item.path) in paths]
    groups = by_function([*ordinary, *(item for item in items if ranks_of(item) == link.size)])
    local_cases = {function: describe(group, link.rank) for function, group in groups.items()}
    cases = {function: [*group] for function, group in _longest(link, local_cases).items()}
    for function, group in groups.items():
        for position, index in enumerate(pair(local_cases[function], cases[function])):
            if index is not None:
                cases[function][position] = with_details(
                    local_cases[function][index], group[index], request.known_cases
                )
    arguments = {path: arguments_for(path, request.arguments) for path in {item.path for item in items}}
    wanted = [item for item in items if ranks_of(item) and may_be_selected(item, arguments[item.path])]
    empty_files = paths - {*map(str, arguments)}
    return Listing(cases, {(str(item.path), ranks_of(item)) for item in wanted}, (*notes, *empty_files))


def agree(
    link: Link,
    session: pytest.Session,
    items: Sequence[pytest.Item],
    request: RunRequest | None,
    notes: Mapping[str, Any],
) -> dict[Key, pytest.Item]:
    """Return this rank's item for each requested case, or for all. One that any rank lacks will fail (collective).

    `notes` has the report of each file or folder that this rank could not collect.
    """
    groups = by_function(item for item in items if not request or ranks_of(item) == link.size)
    local_cases = {function: describe(group, link.rank) for function, group in groups.items()}
    longest = _longest(link, local_cases)
    cases = request.cases[link.rank] if request else longest
    counterparts: dict[Key, pytest.Item | str] = {}  # this rank's item for each case, or the reason why it has none
    for function, listed in cases.items():
        own_cases = local_cases.get(function, [])
        disorder = order_problem(own_cases, longest.get(function, []))
        for position, index in enumerate(pair(own_cases, listed)):
            if disorder or index is None:
                counterparts[function, position] = disorder or _explain_lack(function, groups, cases, notes)
            else:
                counterparts[function, position] = groups[function][index]
    if request:
        counterparts = {key: counterparts[key] for key in request.keys}
    pool = {key: item for key, item in counterparts.items() if isinstance(item, pytest.Item)}
    reasons = {key: reason for key, reason in counterparts.items() if key not in pool}
    reasons_by_rank = link.decide_on_root(reasons, tuple)

    factory = ItemFactory()
    factory.register(items if any(reasons_by_rank) else ())
    for key in {key for each in reasons_by_rank for key in each}:
        function, position = key
        problems = [f"Rank {rank}: {each[key]}" for rank, each in enumerate(reasons_by_rank) if key in each]
        skips = [note["longrepr"][2] for note in _causes(function, notes) if note["outcome"] == "skipped"]
        is_skipped = bool(skips) and len(problems) == link.size
        problem = skips[0].removeprefix("Skipped: ") if is_skipped else problems[0]
        pool[key] = factory.stand_in(session, cases[function][position], position, problem, is_skipped=is_skipped)
    return {key: pool[key] for key in counterparts}


def added_by_hooks(link: Link, items: Sequence[pytest.Item], collected: Set[pytest.Item]) -> dict[Key, pytest.Item]:
    """Return the tests that hooks have created after the collection, in the order in which they run (collective)."""
    added = [item for item in items if item not in collected]
    counts = link.decide_on_root(len(added), tuple)
    if len({*counts}) > 1:
        raise pytest.UsageError(f"pytest_collection_modifyitems must add as many tests on each rank, not {counts}")
    return {((), position): item for position, item in enumerate(added)}


def unlisted_cases(items: Sequence[pytest.Item], request: RunRequest, rank: int) -> dict[str, pytest.CollectReport]:
    """Return by path an error for each file in which this rank has more cases than the starter knows of."""
    errors = {}
    for function, group in by_function(item for item in items if ranks_of(item) == len(request.cases)).items():
        known = request.cases[rank].get(function, ())
        if len(group) > len(known) and (known or function[0] in request.whole_files):
            remedy = "Let every collection find the same number."
            if not group[0].config.getini("ranks_collect"):
                remedy = "Remove the setting ranks_collect = false."
            text = f"Rank {rank} has more cases of {function[-1]} than were listed: {len(group)}, not {len(known)}."
            file_id = group[0].nodeid.partition("::")[0]
            errors[function[0]] = pytest.CollectReport(file_id, "failed", f"{text} {remedy}", None)
    return errors


def differs_from_listing(items: Sequence[pytest.Item], request: RunRequest, rank: int) -> bool:
    """Return whether this rank has other names or values of cases than it had in the listing job, in any order."""

    def summary(groups: Iterable[list[Case]]) -> Counter[object]:
        counts = Counter[object]()
        for case in (case for group in groups for case in group if (case.size, case.rank) == (size, rank)):
            values = [label for column, label in case.labels.items() if isinstance(column, str)]
            counts[case.function, case.name] += 1
            counts[case.function, tuple(values)] += 1
        return counts

    size = len(request.cases)
    collected = [describe(group, rank) for group in by_function(items).values()]
    return summary(collected) != summary(request.cases[rank].values())


def without_repeats(items: Iterable[pytest.Item]) -> list[pytest.Item]:
    """Return each test once. Before version 9, pytest collects a file again if two arguments include it."""
    first_files: dict[tuple[Path, type], object] = {}
    unique_items: dict[pytest.Item, None] = {}
    for item in items:
        file = item.getparent(pytest.File)  # type: ignore[type-abstract]
        if first_files.setdefault((item.path, type(file)), file) is file:
            unique_items[item] = None
    return [*unique_items]


def _longest(link: Link, local_cases: Cases) -> Cases:
    """Return each function's cases on the first rank that has the most (collective)."""

    def longest(ranks: list[Cases]) -> Cases:
        functions = dict.fromkeys(function for cases in ranks for function in cases)
        return {function: max((cases.get(function, []) for cases in ranks), key=len) for function in functions}

    return link.decide_on_root(local_cases, longest)


def _explain_lack(
    function: Function, groups: Mapping[Function, Sequence[pytest.Item]], cases: Cases, notes: Mapping[str, Any]
) -> str:
    if function in groups:
        return (
            f"this case was not collected; the rank has {len(groups[function])} of the {len(cases[function])} cases of "
            f"{function[-1]}. Give all ranks the same number of parameter values."
        )
    reason = "this test was not collected; it must exist on every rank"
    return "\n\n".join([reason, *(note["text"] for note in _causes(function, notes))])


def _causes(function: Function, notes: Mapping[str, Any]) -> list[Any]:
    return [note for path, note in notes.items() if function[0].startswith(path)]
