"""The starter's list of tests on ranks. It comes from the ranks, by one job for each number of them."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from hpcdl.testing.cases import KEY, Case, Function, by_function, describe, function_of
from hpcdl.testing.job import Death, RankJob
from hpcdl.testing.merge import Event, merge
from hpcdl.testing.requirements import counts, require_launcher
from hpcdl.testing.selection import Cases, Files, Listing, ListRequest, RunRequest
from hpcdl.testing.sizes import Argument, arguments_for, may_be_selected, options_allow
from hpcdl.testing.stand_ins import ItemFactory, give_empty_module
from hpcdl_plugins import pytest_private as private
from hpcdl_plugins.pytest_marks import ranks_mark, ranks_of
from hpcdl_plugins.pytest_signs import has_loaded_mpi


class Discovery:
    """What this process has collected, and what the ranks have."""

    def __init__(self, config: pytest.Config) -> None:
        self.config = config
        self.asks_ranks = config.getini("ranks_collect")
        self.all_arguments = [Argument(*each) for each in private.resolved_arguments(config)]
        self.factory = ItemFactory()
        self.arguments: dict[str, list[Argument]] = {}
        """By path, the files that have tests on ranks or name the mark, with the arguments that concern each."""
        self.module_sizes: dict[str, set[int]] = {}
        """For each file that names the mark, the numbers in its `pytestmark`."""
        self.ignored: dict[str, Path] = {}
        """For each such file that a conftest.py ignores here, the folder in which the ranks look for it."""
        self.local_items: dict[str, dict[tuple[Function, int, int], pytest.Item]] = defaultdict(dict)
        """By path, and then by function, number of ranks and position."""
        self.unimported: dict[str, pytest.CollectReport] = {}
        """The reports of the files that have skipped themselves or failed here. The ranks may yet import them."""
        self.needs_all_files = False
        """Whether a job has found other cases in its own files than the listing job did among all."""
        self.files_with_missing_names: set[str] = set()
        self.cases_by_file: dict[tuple[str, int], list[Cases]] = {}
        """By file and number of ranks, the cases of each rank."""
        self.failures: list[Event] = []
        """The errors and exits of the listing jobs, until the starter reports them."""
        self.reported_errors: set[str] = set()
        self.failed_last: set[pytest.Item | pytest.Collector] = set()
        """The files and classes that could not be collected in the last run: `--lf` runs the tests directly in them."""

    # While this process collects

    def note_file(
        self, file: pytest.Module, report: pytest.CollectReport, marks: Sequence[pytest.Mark]
    ) -> pytest.CollectReport:
        """Note a file that names the mark. Return its report, or an empty one in place of an error or skip."""
        if not self.asks_ranks or (report.passed and not private.is_imported(file)):
            return report
        path = self._note_path(file.path)
        self.module_sizes[path] = set()
        with suppress(pytest.UsageError):  # its tests report that, here or on the ranks
            self.module_sizes[path] = {size for mark in marks for size in counts(self.config, mark)}
        if report.passed:
            return report
        self.unimported[path] = report
        give_empty_module(file)
        return pytest.CollectReport(report.nodeid, "passed", None, [])

    def note_ignored(self, path: Path, folder: Path) -> None:
        """Note a file that names the mark, and that a conftest.py ignores here, somewhere below this folder."""
        if self.asks_ranks and arguments_for(path, self.all_arguments):
            self.ignored[self._note_path(path)] = folder

    def note_nodes(self, nodes: Sequence[pytest.Item | pytest.Collector]) -> None:
        """Note a collector and its contents, before the arguments or `--lf` leave any out."""
        items = [node for node in nodes if isinstance(node, pytest.Item)]
        if not any(map(ranks_of, items)) and str(nodes[0].path) not in self.arguments:
            return
        path = self._note_path(nodes[0].path)
        self.factory.register(nodes)
        if private.has_failed_last(nodes[0]):
            self.failed_last.add(nodes[0])
        seen = Counter[tuple[Function, int]]()
        for item in items:
            function = function_of(item)
            size = ranks_of(item)
            item.stash[KEY] = function, seen[function, size]
            self.local_items[path][function, size, seen[function, size]] = item
            seen[function, size] += 1

    def _note_path(self, path: Path) -> str:
        if str(path) not in self.arguments:
            self.arguments[str(path)] = arguments_for(path, self.all_arguments)
        return str(path)

    def postpone_missing_names(self, session: pytest.Session) -> None:
        """Keep pytest from refusing an argument that may name a test of the ranks."""
        unmatched = private.unmatched_arguments(session)
        for entry in [*unmatched] if self.asks_ranks else ():
            _, collectors = entry
            for collector in collectors:
                if any(argument.size for argument in arguments_for(collector.path, self.all_arguments)):
                    self._note_path(collector.path)
            if paths := {str(collector.path) for collector in collectors} & self.arguments.keys():
                self.files_with_missing_names |= paths
                unmatched.remove(entry)

    # Asking the ranks

    def complete(self, session: pytest.Session, items: list[pytest.Item]) -> dict[int, Death]:
        """Replace the tests on ranks among the items by those of the ranks. Return the jobs that could list none."""
        if not self.asks_ranks:
            return {}
        deaths = {}
        asked: set[tuple[str, int]] = set()
        wanted = set() if shows_fixtures(self.config) else {*self._wanted_sizes()}
        has_ordinary_tests = not only_lists(self.config) and not all(map(ranks_of, items))
        while pending := wanted - asked:
            size = min(size for _, size in pending)
            paths = [path for path in self.arguments if (path, size) in pending]
            asked |= {(path, size) for path in paths}
            answer = self._request_listings(size, paths, cleans_up=not has_ordinary_tests)
            if isinstance(answer, Death):
                deaths[size] = answer
                continue
            # A new test may name another number, or lie in a file that has none here.
            found = {(path, each) for listing in answer for path, each in listing.sizes}
            for path, _ in sorted(found):
                self._note_path(Path(path))
            paths += sorted(path for path, each in found - asked if each == size)
            self._note_listings(answer, paths)
            asked |= {(path, size) for path in paths}
            wanted |= found
        self._replace_items(session, items)
        if not deaths and not self.failures and not session.testsfailed:
            self._refuse_missing_names(items)
        return deaths

    def _wanted_sizes(self) -> Iterator[tuple[str, int]]:
        """Yield each file with the numbers of ranks on which it may have selected tests."""
        for path, arguments in self.arguments.items():
            items = [*self.local_items[path].values()]
            functions = {(function_of(item), ranks_of(item)): item for item in items if ranks_of(item)}
            sizes = {size for (_, size), item in functions.items() if may_be_selected(item, arguments)}
            names = {function_of(item)[1:] for item in items}
            others = [each for each in arguments if tuple(name.partition("[")[0] for name in each.names) not in names]
            sizes |= {each.size for each in others if each.size and options_allow(self.config, each.size, ["ranks"])}
            if not all(each.size for each in others):
                marks = ["ranks"] if path in self.module_sizes or path in self.ignored else []
                candidates = self._unseen_sizes(path)
                if path in self.files_with_missing_names:  # that test may be on the same numbers as its neighbours
                    candidates |= {size for _, size in functions}
                sizes |= {size for size in candidates if options_allow(self.config, size, marks)}
            yield from ((path, size) for size in sizes)

    def _unseen_sizes(self, path: str) -> set[int]:
        """Return the numbers of ranks on which to look for the tests of a file that this process does not see."""
        items = self.local_items[path].values()
        if any(item.get_closest_marker("ranks") and not ranks_mark(item) for item in items):
            return set()  # the mark is another plugin's
        if path in self.ignored and not has_loaded_mpi():
            return set()  # it is ignored for another reason than the number of ranks
        sizes = {*self.module_sizes.get(path, ()), *counts(self.config, None)}
        return sizes - {*map(ranks_of, items)}

    def _request_listings(self, size: int, paths: Sequence[str], *, cleans_up: bool) -> list[Listing] | Death:
        """Let a job collect the files that have tests on ranks. `paths` are those that may have some on this number."""
        try:
            require_launcher()
        except pytest.UsageError as error:
            if only_lists(self.config):
                return Death(str(error), str(error))
            raise
        groups = by_function(item for path in paths for item in self.local_items[path].values())
        known_cases = {case.identity for group in groups.values() for case in describe(group, None)}
        required = Files(path for path in {*paths, *self.ignored} if self._may_be_for(path, size))
        request = ListRequest(Files(self.arguments), required, paths, self.all_arguments, known_cases)
        job = RankJob(self.config, size, self._roots(), request, cleans_up=cleans_up)
        try:
            ranks, is_complete = job.next_step(list)
            events = [(kind, data) for kind, data in merge(ranks) if kind in ("report", "exit")]
            self.failures += self.without_reported(events)
            if not is_complete or any(kind == "exit" for kind, _ in events):
                return job.death(ranks)
            job.wait()
            return job.listings()
        finally:
            job.end()

    def _may_be_for(self, path: str, size: int) -> bool:
        """Return whether a file has tests on this number of ranks here, or has none on any number."""
        sizes = {*map(ranks_of, self.local_items[path].values()), *self.module_sizes.get(path, ())} - {0}
        return not sizes or size in sizes

    def _roots(self) -> list[str]:
        """Return the arguments with which a job collects all files with tests on ranks, unless it ignores them."""
        files = Files(self.arguments)
        roots = []
        for path, arguments in self.arguments.items():
            root = arguments[0].path if arguments else Path(path)
            # pytest imports these at its start, also if they are for ordinary tests alone.
            is_clear = all(each.parent in files for each in root.glob("test*/conftest.py"))
            roots.append(str(root if is_clear else self.ignored.get(path, path)))
        return roots

    def without_reported(self, events: Iterable[Event]) -> Iterator[Event]:
        """Yield the events of a job's collection, but for the errors of files that an earlier job has reported."""
        for kind, data in events:
            if kind == "report":
                # The report of a job's death is for a test, and names none.
                if "nodeid" not in data or data["nodeid"] in self.reported_errors:
                    continue
                self.reported_errors.add(data["nodeid"])
            yield kind, data

    def _note_listings(self, listings: Sequence[Listing], paths: Sequence[str]) -> None:
        """A file that no rank could import stays unlisted: its tests here show the ranks' skip or error."""
        size = len(listings)
        for path in paths:
            if not all(path.startswith(listing.uncollected) for listing in listings):
                self.cases_by_file[path, size] = [{} for _ in listings]
        for rank, listing in enumerate(listings):
            for function, cases in listing.cases.items():
                if (function[0], size) in self.cases_by_file:
                    self.cases_by_file[function[0], size][rank][function] = cases

    # The items

    def _replace_items(self, session: pytest.Session, items: list[pytest.Item]) -> None:
        local_items = {*items}
        listed_items: list[pytest.Item] = []
        for path, size in self.cases_by_file:
            listed_items += self._listed_items(session, path, size)
        for path, report in self.unimported.items():
            listed_items += self._ordinary_stand_ins(session, path, report)
        places = {argument: place for place, argument in reversed([*enumerate(self.all_arguments)])}
        item_places = {}
        for item in listed_items:
            function = function_of(item)
            if arguments := [each for each in self.arguments[function[0]] if each.includes(function, item.name)]:
                item_places[item] = places[arguments[0]]
        kept = [item for item in items if (str(item.path), ranks_of(item)) not in self.cases_by_file]
        private.count_as_collected(self.config, len(kept) + len(item_places) - len(items))
        items[:] = kept + sorted(item_places, key=item_places.__getitem__)
        for item in items:
            if item not in local_items:
                if item.parent in self.failed_last:
                    private.add_to_last_failures(item)
                item.ihook.pytest_itemcollected(item=item)

    def _listed_items(self, session: pytest.Session, path: str, size: int) -> Iterator[pytest.Item]:
        """Yield an item for each case of the ranks: this process's own, if it has the same name, values and marks."""
        unused = defaultdict(list)
        for item in self.local_items[path].values():
            unused[function_of(item), item.name].append(item)
        for position, case in _positions(self.cases_by_file[path, size][0], size):
            namesakes = unused[case.function, case.name]
            namesake = namesakes.pop(0) if namesakes else None
            if namesake and not case.parameters and _has_marks_of(case, namesake):
                namesake.stash[KEY] = case.function, position
                yield namesake
            else:
                yield self.factory.item(session, case, position, namesake)

    def _ordinary_stand_ins(
        self, session: pytest.Session, path: str, report: pytest.CollectReport
    ) -> Iterator[pytest.Item]:
        """Give the ordinary tests of a file that only ranks import its outcome here. Report any other such file."""
        listed = [ranks[0] for (each, size), ranks in self.cases_by_file.items() if each == path]
        if not any(case.size for cases in listed for group in cases.values() for case in group):
            if report.nodeid not in self.reported_errors:
                session.gethookproxy(Path(path)).pytest_collectreport(report=report)
            return
        longrepr: Any = report.longrepr
        problem = longrepr[2].removeprefix("Skipped: ") if report.skipped else report.longreprtext
        for position, case in _positions(listed[0], 0):
            yield self.factory.stand_in(session, case, position, problem, is_skipped=report.skipped)

    def _refuse_missing_names(self, items: Sequence[pytest.Item]) -> None:
        """Raise UsageError for an argument that names no test, as pytest does."""
        names = defaultdict(list)
        for item in items:
            names[str(item.path)].append((function_of(item), item.name))
        for path, arguments in self.arguments.items():
            for argument in arguments:
                if argument.size and (path, argument.size) in self.cases_by_file:
                    is_open = True
                else:  # for a test that -m or -k leaves out, no ranks were asked
                    is_allowed = options_allow(self.config, argument.size, ["ranks"])
                    is_open = bool(argument.names) and path in self.files_with_missing_names and is_allowed
                if is_open and not any(argument.includes(*each) for each in names[path]):
                    raise pytest.UsageError(f"not found: {'::'.join([path, *argument.names])}")

    # Running

    def request(self, items: Sequence[pytest.Item]) -> tuple[list[str], RunRequest]:
        """Return the files and the request for a job that runs these tests, which need the same number of ranks."""
        size = ranks_of(items[0])
        paths = [*dict.fromkeys(str(item.path) for item in items)]
        ranks: list[Cases] = [{} for _ in range(size)]
        whole_files = set()
        for path in paths:
            listed = self.cases_by_file.get((path, size))
            for cases, file_cases in zip(ranks, listed or [self._local_cases(path, size)] * size, strict=True):
                cases.update(file_cases)
            if listed or not all(argument.names for argument in self.arguments[path]):
                whole_files.add(path)
        keys = [item.stash[KEY] for item in items]
        is_part = self.asks_ranks and not self.needs_all_files and {*paths} != {*self.arguments}
        request = RunRequest(Files(self.arguments), Files(paths), keys, ranks, whole_files, is_part)
        return self._roots() if self.needs_all_files else paths, request

    def _local_cases(self, path: str, size: int) -> Cases:
        groups = by_function(item for item in self.local_items[path].values() if ranks_of(item) == size)
        return {function: describe(group, None) for function, group in groups.items()}


def shows_fixtures(config: pytest.Config) -> bool:
    """Return whether pytest only lists fixtures."""
    return any(getattr(config.option, name, False) for name in ("showfixtures", "show_fixtures_per_test"))


def only_lists(config: pytest.Config) -> bool:
    """Return whether pytest only lists tests or fixtures, and runs nothing."""
    return config.option.collectonly or shows_fixtures(config)


def _has_marks_of(case: Case, item: Any) -> bool:
    """Return whether an item has all marks of the case, and its parameters add no other."""
    names = {name for name, _ in case.marks}
    return {mark.name for mark in item.callspec.marks} <= names <= {mark.name for mark in item.iter_markers()}


def _positions(cases: Cases, size: int) -> Iterator[tuple[int, Case]]:
    for group in cases.values():
        yield from ((position, case) for position, case in enumerate(group) if case.size == size)
