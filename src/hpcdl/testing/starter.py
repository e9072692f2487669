"""The pytest plugin in the process that the user starts: it runs tests on ranks by mpiexec, and reports the results."""

from __future__ import annotations

import json
import os
import pickle
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Generator
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

import pytest

from hpcdl.testing.asked import all_stacks, counts, time_limit_s
from hpcdl.testing.cases import describe
from hpcdl.testing.launch import Job, mpiexec
from hpcdl.testing.options import command_line, refuse_plugin_objects, write_options
from hpcdl_pytest_marks import FOLDER, ranks_of

START_LIMIT_S = 180  # longer than the ranks' limit, so that they can dump their stacks first
OUTPUT_TAIL = 6000  # characters of a dead job's output to show


class Starter:
    """The plugin that a pytest process registers when it does not run under mpiexec itself."""

    def __init__(self, config: pytest.Config) -> None:
        """Set up the plugin with no mpiexec jobs yet, and decide whether jobs may start ahead of their tests."""
        self.config = config
        # The mpiexec job for each number of ranks, and how many of them may run at once.
        self.rank_jobs: dict[int, RankJob] = {}
        self.jobs = 1
        self.sizes: list[int] = []
        """The numbers of ranks of the selected tests, in ascending order."""
        # With -s the ranks' output would mix with that of other tests. A worker of pytest-xdist receives its tests
        # one by one, so it cannot start them early.
        self.ahead = config.getini("ranks_ahead") and config.option.capture != "no" and not self.is_worker()

    def counts(self, mark: pytest.Mark | None) -> tuple[int, ...]:
        """Return the numbers of ranks to parametrize a test with."""
        return counts(self.config, mark)

    def communicator(self, item: pytest.Item) -> NoReturn:
        """Stand in for the fixture `comm` in the parent pytest process, which has no communicator: fail the test.

        Tests that declare `comm` or the mark `ranks` are sent to MPI ranks, where this method's counterpart returns
        one. A test gets here only by requesting it dynamically, as with `request.getfixturevalue`.
        """
        pytest.fail(
            f"{item.name} is not known to need ranks: name comm among its arguments, or mark it ranks(n)", False
        )

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        """Put ordinary tests first, and group the others by number of ranks, so that each number needs one mpiexec.

        Also record each MPI test's time limit. Raise UsageError now if there is no mpiexec, or if such a test needs a
        fixture that exists only in this process.
        """
        for item in items:
            if ranks_of(item):
                refuse_plugin_objects(self.config, item)
                item.stash[LIMIT_S] = time_limit_s(item)
                item.add_marker(pytest.mark.timeout(0), append=False)  # the ranks enforce the limit
        items.sort(key=ranks_of)
        self.jobs = concurrent_jobs(self.config)
        if items and ranks_of(items[-1]):
            try:
                mpiexec()
            except FileNotFoundError as error:
                raise pytest.UsageError(str(error)) from None

    @pytest.hookimpl(trylast=True)
    def pytest_collection_finish(self, session: pytest.Session) -> None:
        """Record the numbers of ranks that the selected tests need."""
        self.sizes = sorted({*map(ranks_of, session.items)} - {0})

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> bool | None:
        """For a test on ranks, start its job if necessary and log the ranks' reports. Leave other tests to pytest."""
        if self.ahead:
            self.run_ahead(item)
        size = ranks_of(item)
        if not size:
            return None
        item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
        if size not in self.rank_jobs or not self.rank_jobs[size].covers(item):
            # Tests are sorted by number of ranks, so smaller jobs are over. One new job runs the rest of this size.
            self.end(size)
            items = item.session.items
            rest = [other for other in items[items.index(item) :] if ranks_of(other) == size]
            self.rank_jobs[size] = RankJob(self.config, [item] if self.is_worker() else rest)
        for report in self.rank_jobs[size].reports(item):
            item.ihook.pytest_runtest_logreport(report=report)
        item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
        return True

    @pytest.hookimpl(wrapper=True, trylast=True)
    def pytest_runtest_teardown(self, item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None, None, None]:
        """If the next test runs in separate MPI processes, tear down all fixtures here, even session-scoped ones.

        pytest would keep those that the next test shares. But the ranks set up their own instances, which could
        conflict with this process's over a file or a port. `ranks_of` is 0 for an ordinary test.
        """
        try:
            return (yield)
        finally:
            if nextitem and ranks_of(nextitem):
                item.session._setupstate.teardown_exact(None)

    def is_worker(self) -> bool:
        """Return whether this process is a worker of pytest-xdist."""
        return hasattr(self.config, "workerinput")

    def run_ahead(self, current: pytest.Item) -> None:
        """Launch mpiexec early for upcoming tests, so that they run while pytest is still at the test `current`.

        Tests that need the same number of ranks share one mpiexec job, which `self.rank_jobs` stores under that number.
        Jobs start in ascending order of it, until the user's limit on concurrent jobs, `self.jobs`, is reached.
        """
        items = current.session.items
        running = 0
        for size in (size for size in self.sizes if size >= ranks_of(current)):
            if size not in self.rank_jobs:
                self.rank_jobs[size] = RankJob(self.config, [item for item in items if ranks_of(item) == size])
            running += self.rank_jobs[size].job.process.poll() is None
            if running == self.jobs:
                return

    def end(self, size: int) -> None:
        """End all jobs with up to `size` ranks."""
        for each in [each for each in self.rank_jobs if each <= size]:
            self.rank_jobs.pop(each).end()

    def pytest_sessionfinish(self) -> None:
        """End the jobs that are still running."""
        self.end(max(self.rank_jobs, default=0))


class RankJob:
    """One mpiexec that runs the given tests in order, and the results that it has reported so far."""

    def __init__(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        """Start one mpiexec that runs pytest on these tests, all of which need the same number of ranks.

        The tests and options go to the ranks, and their results come back, through files in a new folder.
        """
        self.config = config
        self.waiting = [item.nodeid for item in items]
        self.started: set[str] = set()
        self.verdicts: dict[str, list[pytest.TestReport]] = {}
        self.events_offset = 0
        self.needs_restart = False  # the job has died, and the remaining tests need a new one

        # In pytest's cache folder, since ranks on other hosts see the project but not this host's /tmp.
        parent = config.cache.mkdir("ranks") if hasattr(config, "cache") else None
        self.folder = Path(tempfile.mkdtemp(dir=parent, prefix="start-"))
        (self.folder / "cases").write_bytes(pickle.dumps(describe(items)))
        write_options(config, self.folder)
        self.output = open(self.folder / "output", "wb")
        is_uncaptured = config.option.capture == "no"
        self.job = Job(
            ranks_of(items[0]),
            *coverage_arguments(config),
            *("-m", "pytest", *command_line(config)),
            *dict.fromkeys(str(item.path) for item in items),
            # Users may set MPI4PY_RC_INITIALIZE=0 to keep a login node from starting MPI. The ranks must start it.
            env={FOLDER: str(self.folder), "PYTEST_ADDOPTS": "", "MPI4PY_RC_INITIALIZE": "1"},
            cwd=config.invocation_params.dir,
            stdout=None if is_uncaptured else self.output,
            stderr=None if is_uncaptured else self.output,
        )

    def covers(self, item: pytest.Item) -> bool:
        """Return whether this job will run the test."""
        return not self.needs_restart and item.nodeid in self.waiting

    def reports(self, item: pytest.Item) -> list[pytest.TestReport]:
        """Wait for the ranks' verdict on a test, and return its reports. If the job has died, they are a failure."""
        # First wait for the job to begin any test, so that its start-up does not count against this test's limit.
        self.wait(lambda: bool(self.started), START_LIMIT_S)
        self.wait(lambda: item.nodeid in self.verdicts, item.stash[LIMIT_S] + START_LIMIT_S)
        self.waiting.remove(item.nodeid)
        if item.nodeid not in self.verdicts:
            return self.failure_reports(item, self.describe_crash(item))
        # The job's last test also fails if the ranks then exit badly.
        if not self.waiting and (problem := self.check_exit()):
            return self.failure_reports(item, problem)
        return self.verdicts[item.nodeid]

    def failure_reports(self, item: pytest.Item, text: str) -> list[pytest.TestReport]:
        """Return the reports of a test whose call has failed with this text."""
        outcomes: dict[Any, Any] = {"setup": "passed", "call": "failed", "teardown": "passed"}
        return [
            pytest.TestReport(item.nodeid, item.location, {}, outcome, text if when == "call" else None, when)
            for when, outcome in outcomes.items()
        ]

    def wait(self, condition: Callable[[], bool], limit_s: float) -> None:
        """Read rank 0's progress reports until the condition holds or the job has ended. Kill it after `limit_s`."""
        deadline = time.monotonic() + limit_s
        while True:
            ended = self.job.process.poll() is not None  # checked first, so that its last events are read
            self.read_events()
            if condition() or ended:
                return
            if time.monotonic() > deadline:
                self.job.end()
            time.sleep(0.05)  # the ranks may need this core

    def read_events(self) -> None:
        """Read the new complete lines of the events file. It is reopened each time, for network file systems.

        Rank 0 appends a line of JSON when a test begins ("case") and one with its reports when it ends ("verdict").
        """
        with suppress(FileNotFoundError), open(self.folder / "events", "rb") as file:
            file.seek(self.events_offset)
            for line in file:
                if not line.endswith(b"\n"):
                    break
                self.events_offset += len(line)
                event = json.loads(line)
                if "case" in event:
                    self.started.add(event["case"])
                    continue
                unpack = self.config.hook.pytest_report_from_serializable
                reports = self.verdicts[event["verdict"]] = [
                    unpack(config=self.config, data=data | {"nodeid": event["verdict"]}) for data in event["reports"]
                ]
                for report in reports:
                    if isinstance(report.longrepr, list):  # JSON has turned a skip's tuple into a list
                        report.longrepr = tuple(report.longrepr)

    def describe_crash(self, item: pytest.Item) -> str:
        """Describe how the job ended without a verdict on this test, and decide whether later tests get a new job."""
        status = self.job.process.wait()
        began = "while this test ran" if item.nodeid in self.started else "before this test began"
        # If no test began, a new job would die too, so all tests of this job fail with the same text.
        self.needs_restart = bool(self.started)
        return f"The {ranks_of(item)} ranks ended {began}, with status {status}.\n\n{self.diagnostics()}"

    def check_exit(self) -> str | None:
        """Wait for the job to exit after its last test. Return the text of an error if it exits badly, else None.

        A bad exit is ignored if a test has failed, which may explain it.
        """
        try:
            status: int | str = self.job.process.wait(START_LIMIT_S)
        except subprocess.TimeoutExpired:
            status = "none, and had to be killed"
        if status == 0 or any(report.failed for reports in self.verdicts.values() for report in reports):
            return None
        return f"All tests had their verdict, but the ranks ended with status {status}.\n\n{self.diagnostics()}"

    def diagnostics(self) -> str:
        """Return the failures, stacks and output that the ranks have written before they died."""
        failures = "".join(file.read_text() for file in sorted(self.folder.glob("failed-*")))
        output = (self.folder / "output").read_text(errors="replace")[-OUTPUT_TAIL:]
        return f"{failures}{all_stacks(self.folder)}Output of the ranks:\n{output}"

    def end(self) -> None:
        """Kill the ranks that are still running, and remove the job's folder."""
        self.job.end()
        self.output.close()
        shutil.rmtree(self.folder, ignore_errors=True)


def concurrent_jobs(config: pytest.Config) -> int:
    """Return the setting `ranks_jobs`: how many mpiexec jobs may run at once. Raise UsageError if it is invalid."""
    text = str(config.getini("ranks_jobs"))
    if not text.isdecimal() or int(text) < 1:
        raise pytest.UsageError(f"ranks_jobs must be a positive integer, got {text!r}")
    if int(text) > 1 and not config.getini("ranks_ahead"):
        raise pytest.UsageError(f"ranks_jobs = {text} requires ranks_ahead = true")
    return int(text)


def coverage_arguments(config: pytest.Config) -> list[str]:
    """Return the arguments for python that make coverage measure the ranks too, if it measures this process."""
    module = sys.modules.get("coverage")
    measuring = module.Coverage.current() if module else None
    if measuring is None:
        return []
    settings = {name: measuring.get_option(f"run:{name}") for name in ("source", "omit", "include", "data_file")}
    words = ["-m", "coverage", "run", "--parallel-mode"]
    if measuring.get_option("run:branch"):
        words.append("--branch")
    if measuring.config.config_file:
        words.append(f"--rcfile={os.path.abspath(measuring.config.config_file)}")
    for name, value in settings.items():
        if value:
            words.append(f"--{name.replace('_', '-')}={value if isinstance(value, str) else ','.join(value)}")
    return words


LIMIT_S = pytest.StashKey[float]()
