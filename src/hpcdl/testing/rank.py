"""The pytest plugin inside one MPI rank: the ranks agree on each test's verdict, and every test has a time limit."""

from __future__ import annotations

import faulthandler
import json
import os
import pickle
import secrets
import signal
import threading
import time
import traceback
import zlib
from array import array
from collections.abc import Generator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from _pytest.runner import runtestprotocol
from mpi4py import MPI

from hpcdl.comm.pending import keep_alive
from hpcdl.diagnostics.ends import wait_until_read
from hpcdl.diagnostics.record import thread_frames
from hpcdl.testing.asked import PYTESTS, counts, time_limit_s
from hpcdl.testing.cases import Case, Missing, describe, reproduce
from hpcdl.testing.examples import Outcome, in_lockstep, seed_examples, uses_hypothesis
from hpcdl.testing.probe import BusyProbe
from hpcdl_pytest_marks import FOLDER, ROLE, START_LIMIT_S, ranks_mark, ranks_of

END_LIMIT_S = 90  # for Python and MPI to finalise, on a busy machine too
GRACE_S = 5  # how long a rank that has failed or skipped waits for the others
PROBE_S = 0.5  # how often a rank that has skipped checks whether the others are still busy
STACKS_S = 0.5  # for the other ranks to dump their stacks
PASSED, SKIPPED, FAILED = range(3)
SKIP_RULE = "A test must be skipped on all ranks or on none"


class Problem(NamedTuple):
    """A failure or a skip on one rank, as it is shown to the user."""

    rank: int
    when: str
    place: str
    """The file and line, by which equal failures of several ranks are grouped."""
    message: str
    text: str
    outcome: str = "failed"


class Rank:
    """The plugin that a pytest process registers when it runs as an MPI rank."""

    def __init__(self, config: pytest.Config, terminal: int) -> None:
        """Set up the plugin in one MPI rank: a communicator for verdicts, stack dumps, and a time limit (collective).

        `terminal` is the file descriptor of the uncaptured standard error. The "starter" is the pytest process that has
        launched these ranks by mpiexec, if any; the two exchange files in `folder`.
        """
        self.config = config
        self.terminal = terminal
        """The file descriptor of standard error from before pytest captured it."""
        self.world = MPI.COMM_WORLD
        self.rank = self.world.rank
        self.size = self.world.size
        self.verdicts = self.world.Dup()  # separate from the tests' messages

        self.folder = Path(os.environ[FOLDER]) if FOLDER in os.environ else None
        """Where the starter reads the results. None under the user's mpiexec, where rank 0 prints them."""
        self.stacks: Any = open(self.folder / f"stacks-{self.rank}", "w") if self.folder else terminal
        self.events = open(self.folder / "events", "a", buffering=1) if self.folder and self.rank == 0 else None

        # Both work while the main thread is inside a call into MPI: the handler of faulthandler is C, and the
        # kernel itself ends a process at SIGALRM. Python's own signal handlers would wait for the call to return.
        faulthandler.register(signal.SIGUSR1, file=self.stacks, all_threads=True)
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        self.timer: threading.Timer | None = None
        self.finished = False
        faulthandler.cancel_dump_traceback_later()
        self.set_timeout(START_LIMIT_S, "the start of the tests")

        # By signals, a waiting rank can ask this node's other ranks whether they are still computing.
        node = self.world.Split_type(MPI.COMM_TYPE_SHARED)
        self.probe = BusyProbe(set(node.allgather(os.getpid())))
        node.Free()
        self.seed = self.verdicts.bcast(secrets.randbits(32))
        """The seed for hypothesis, the same on all ranks."""
        self.subtests: list[pytest.TestReport] | None = None
        """The reports that the running test's subtests have logged so far."""
        self.nodeids: dict[pytest.Item, str] = {}
        """Each test's id in the process that selected it."""
        self.errors: list[str] = []
        self.skipped_files: list[str] = []

    def mute_other_ranks(self) -> None:
        """Let only rank 0 write the terminal and JUnit reports. Disable pytest-timeout, which cannot interrupt MPI."""
        plugins = self.config.pluginmanager
        if plugins.hasplugin("timeout"):
            plugins.unregister(name="timeout")
        if self.rank > 0:
            if reporter := plugins.getplugin("terminalreporter"):
                reporter._tw._file = open(os.devnull, "w")
            for plugin in plugins.get_plugins():
                if type(plugin).__name__ == "LogXML":  # rank 0 writes the JUnit file
                    plugin.logfile = os.devnull

    # Collection

    def counts(self, mark: pytest.Mark | None) -> tuple[int, ...]:
        """Return the numbers of ranks to parametrize a test with: only the size of this job."""
        return (self.size,)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_collection_modifyitems(
        self, session: pytest.Session, items: list[pytest.Item]
    ) -> Generator[None, None, None]:
        """Make all ranks run the same tests in the same order, and skip those written for another number of ranks.

        If a parent pytest process has launched the ranks, it has written its list of tests to a file in the directory
        `self.folder`. Under the user's own mpiexec there is no such directory: rank 0's list is broadcast on
        `self.verdicts`, the plugin's communicator, and the plugin removes itself if no test needs ranks.
        """
        if self.folder:
            session.testsfailed = 0  # a file that cannot be imported here fails only its own tests
        else:
            self.agree_on_errors()  # raises on all ranks if collection has failed on only some
        if not self.folder and not any(self.verdicts.allgather(any(map(ranks_of, items)))):
            self.unregister()
            return (yield)
        self.mute_other_ranks()
        if self.folder:
            cases = pickle.loads((self.folder / "cases").read_bytes())
        else:
            cases = self.verdicts.bcast(describe(items) if self.rank == 0 else None)
        # Replace this rank's collected tests by those that match the list, in its order. Do so before other plugins see
        # them: they add marks by name, and act on tests that are not to run here.
        items[:] = all_items = self.reproduced(session, cases, items)
        yield
        if self.folder:
            items[:] = all_items
        else:
            # Other plugins have now deselected and reordered tests: adopt rank 0's outcome.
            indices = {item: index for index, item in enumerate(all_items)}
            items[:] = [
                all_items[index] for index in self.verdicts.bcast([indices[each] for each in items if each in indices])
            ]
        for item in items:
            mark = ranks_mark(item)
            if mark and self.size not in counts(self.config, mark):
                numbers = ", ".join(map(str, counts(self.config, mark)))
                item.add_marker(pytest.mark.skip(reason=f"written for {numbers} ranks, these are {self.size}"))
        return None

    def reproduced(self, session: pytest.Session, cases: list[Case], items: list[pytest.Item]) -> list[pytest.Item]:
        """Return this rank's item for each case. If any rank lacks one, all get an item that fails with the reason.

        A case describes a test as the selecting process has collected it; `items` are the tests that this rank has
        collected. It is a collective call.
        """
        found = reproduce(cases, items)
        errors = "".join(f"\n\n{error}" for error in (*self.errors, *self.skipped_files))
        reasons = {
            index: f"Rank {self.rank}: {each}{errors}" for index, each in enumerate(found) if isinstance(each, str)
        }
        missing = {index: text for remote in self.verdicts.allgather(reasons) for index, text in remote.items()}
        chosen = []
        for index, (case, item) in enumerate(zip(cases, found, strict=True)):
            if isinstance(item, str) or index in missing:
                item = Missing.from_parent(session, name=case.name, nodeid=case.nodeid)
                item.problem = missing[index]
            self.nodeids[item] = case.nodeid
            chosen.append(item)
        return chosen

    def unregister(self) -> None:
        """Remove this plugin because no selected test uses it, as when another MPI plugin has started the ranks."""
        signal.setitimer(signal.ITIMER_REAL, 0)
        if self.timer:
            self.timer.cancel()
        self.config.pluginmanager.unregister(self)
        del self.config.stash[ROLE]

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        """Remember collection errors and skipped files, to explain why a test is missing on this rank."""
        if report.failed:
            self.errors.append(str(report.longrepr))
        elif report.skipped:
            self.skipped_files.append(skip_text(report))

    def agree_on_errors(self) -> None:
        """Raise UsageError on all ranks if collection failed on only some: the others would wait for them."""
        all_ranks = self.world.allgather(self.errors)
        if any(all_ranks) and not all(all_ranks):
            rank, error = next((rank, errors[0]) for rank, errors in enumerate(all_ranks) if errors)
            # Only the lowest rank without an error includes the details, so that they appear once.
            is_reporter = all_ranks.index([]) == self.rank
            raise pytest.UsageError(
                f"rank {rank} cannot read its tests{':' if is_reporter else ''}\n{error if is_reporter else ''}"
            )

    def communicator(self, item: pytest.Item) -> MPI.Intracomm:
        """Return a new communicator for one test. It is freed after the test, unless that failed."""
        comm = item.stash[COMM] = self.world.Dup()
        return comm

    # One test

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> bool:
        """Run one test under its time limit, agree on the verdict with the other ranks, and report it.

        The events tell the pytest process that has launched the ranks, if any, that the test began and how it ended.
        """
        self.write_event(case=self.nodeids[item])
        item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
        self.set_timeout(time_limit_s(item), item.nodeid)
        reports, subtests = self.run(item, nextitem)
        outcome = self.agree_on_verdict(item, reports, subtests)
        comm = item.stash.get(COMM, None)
        # After a failure, messages may still be pending on the test's communicator.
        if comm and outcome != FAILED:
            comm.Free()
        self.set_timeout(START_LIMIT_S, f"what follows {item.nodeid}")

        pack = item.ihook.pytest_report_to_serializable
        self.write_event(
            verdict=self.nodeids[item], reports=[pack(config=self.config, report=report) for report in reports]
        )
        for report in reports:
            item.ihook.pytest_runtest_logreport(report=report)
        item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
        return True

    def run(
        self, item: pytest.Item, nextitem: pytest.Item | None
    ) -> tuple[list[pytest.TestReport], list[pytest.TestReport]]:
        """Run a test. Return its reports, and those that it has logged on the way, as subtests do."""
        # A failed subtest must not count towards --maxfail, or this rank would stop before the others.
        option = self.config.option
        failures = item.session.testsfailed
        limit = option.maxfail
        option.maxfail = 0
        self.subtests = []
        try:
            return runtestprotocol(item, nextitem=nextitem, log=False), self.subtests
        finally:
            option.maxfail = limit
            item.session.testsfailed = failures
            self.subtests = None

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None, None, None]:
        """Run a test. If it uses the Hypothesis library, keep the ranks on the same generated inputs (examples).

        All ranks get the same seed. And `in_lockstep` makes them compare outcomes after each example, by
        `exchange_example`, so that no rank shrinks a failing example while the others draw new ones.
        """
        if not uses_hypothesis(item):
            return (yield)
        seed = seed_examples(self.seed)
        # `uses_hypothesis` holds as soon as the library is imported. Report the seed only for tests with `@given`.
        if hasattr(getattr(item, "obj", None), "hypothesis"):
            item.add_report_section("call", "seed", f"--hypothesis-seed={seed}")
        with in_lockstep(item, partial(self.exchange_example, item)):
            yield
        return None

    def exchange_example(self, item: pytest.Item, outcome: Outcome, failure: str) -> set[Outcome]:
        """Share this rank's outcome for one input generated by the Hypothesis library. Return the set of all ranks'.

        It is a collective call. `failure` is this rank's error text, if any, which is printed if the other ranks never
        make the call.
        """
        # A failure in pytest's "call" phase, with no source location or one-line summary.
        problems = [Problem(self.rank, "call", "", "", failure)] if failure else []
        # `exchange` does the all-reduce. Its first result concerns whole tests; the second is the set of outcomes.
        return self.exchange(item, problems, example=outcome)[1]

    def exchange(
        self, item: pytest.Item, problems: list[Problem], *, verdict: int = PASSED, example: Outcome | None = None
    ) -> tuple[bool, set[Outcome]]:
        """All-reduce this rank's `verdict` on a test, or the outcome of one hypothesis `example` (a collective call).

        Return whether all ranks have passed or all have skipped this same test, and the outcomes of the reported
        examples. `problems` are printed if the other ranks do not arrive.
        """
        case = zlib.crc32(item.nodeid.encode())
        # With MAX, a negated value yields the minimum, and one flag per outcome yields the set of outcomes.
        maxima = array("q", [verdict, -verdict, case, -case, *(each is example for each in Outcome)])
        request = keep_alive(self.verdicts.Iallreduce(MPI.IN_PLACE, maxima, MPI.MAX), maxima)
        self.wait_for_all(request, problems, item.nodeid)
        worst, negated_best, highest_case, negated_lowest_case, *seen = maxima
        is_unanimous = worst == -negated_best < FAILED and highest_case == -negated_lowest_case
        return is_unanimous, {outcome for outcome, is_seen in zip(Outcome, seen, strict=True) if is_seen}

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Collect the reports that subtests log while a test is running."""
        if self.subtests is not None:
            self.subtests.append(report)

    def agree_on_verdict(
        self, item: pytest.Item, reports: list[pytest.TestReport], subtests: list[pytest.TestReport]
    ) -> int:
        """Return the test's verdict, which is the same on all ranks (a collective call).

        Unless all ranks have passed or all have skipped, `reports` are rewritten as one failure that describes the
        problems of all ranks.
        """
        local_verdict = severity(max([*(each for each in subtests if each.failed), *reports], key=severity))
        problems = [
            self.describe_problem(report, f"subtest {report.head_line}") for report in subtests if not report.passed
        ]
        problems += [self.describe_problem(report, report.when) for report in reports if not report.passed]
        is_unanimous, examples = self.exchange(item, problems, verdict=local_verdict)
        while examples:  # other ranks are still running examples of hypothesis: match their all-reduces
            is_unanimous, examples = self.exchange(item, problems, verdict=local_verdict)
        if is_unanimous:
            return local_verdict

        # Every rank is here, so a plain collective is safe.
        all_ranks = self.verdicts.allgather((local_verdict, item.nodeid, problems))
        text = format_problems([problem for _, _, problems in all_ranks for problem in problems], self.size)
        if len({nodeid for _, nodeid, _ in all_ranks}) > 1:
            text += "The ranks ran different tests:\n"
            text += "".join(f"  rank {rank}: {nodeid}\n" for rank, (_, nodeid, _) in enumerate(all_ranks))
        elif all(outcome != FAILED for outcome, _, _ in all_ranks):
            words = ("passed", "skipped")
            text += f"{SKIP_RULE}:\n"
            text += "".join(f"  rank {rank} {words[outcome]}\n" for rank, (outcome, _, _) in enumerate(all_ranks))
        for report in reports:
            report.outcome = "passed"
            report.longrepr = None
            report.sections = []
            vars(report).pop("wasxfail", None)
        blamed = reports[1] if len(reports) == 3 else reports[0]  # the call, if setup reached it
        blamed.outcome = "failed"
        blamed.longrepr = text
        return FAILED

    def describe_problem(self, report: pytest.TestReport, when: str) -> Problem:
        """Summarise a failed or skipped report. `when` names the phase of the test."""
        if report.skipped:
            return Problem(self.rank, when, "", "", skip_text(report), report.outcome)
        sections = "".join(f"\n-- {title} --\n{text}" for title, text in report.sections)
        crash = getattr(report.longrepr, "reprcrash", None)
        place, message = (f"{crash.path}:{crash.lineno}", crash.message.partition("\n")[0]) if crash else ("", "")
        return Problem(self.rank, when, place, message, f"{report.longreprtext}{sections}")

    # Hangs and timeouts

    def wait_for_all(self, request: MPI.Request, problems: list[Problem], nodeid: str) -> None:
        """Wait for the other ranks without spinning. After a failure or a skip, end the job if they do not come.

        `problems` are this rank's failures and skips. If it has only skipped, it probes this node's other ranks by a
        signal, and extends the deadline while one replies that it is still computing.
        """
        # The ranks give up one after the other, so that only the first prints its report.
        grace_s = GRACE_S + 2 * STACKS_S * self.rank
        deadline = time.monotonic() + grace_s
        next_probe = time.monotonic() + PROBE_S
        has_only_skipped = bool(problems) and all(problem.outcome == "skipped" for problem in problems)
        pause_s = 0.00005
        while not request.Test():
            now = time.monotonic()
            if has_only_skipped and now > next_probe:  # a rank that is merely slow may yet skip too
                if self.probe.has_reply:
                    deadline = now + grace_s
                self.probe.send()
                next_probe = now + PROBE_S
            if problems and now > deadline:
                rule = f"{SKIP_RULE}.\n" if has_only_skipped else ""
                self.abort_job(f"\n{nodeid}: not all ranks finished it\n{format_problems(problems, self.size)}{rule}")
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, 0.002)

    def abort_job(self, text: str) -> None:
        """Report `text`, have this node's other ranks dump their stacks, and abort the job.

        The text goes to a file for the pytest process that has launched the ranks, or else to standard error.
        """
        if self.folder:
            (self.folder / f"failed-{self.rank}").write_text(text)
        else:
            os.write(self.terminal, text.encode())
        self.probe.signal_others(signal.SIGUSR1)
        time.sleep(STACKS_S)
        wait_until_read(self.terminal)
        self.world.Abort(1)

    def set_timeout(self, seconds: float, what: str) -> None:
        """Restart the timer: after `seconds`, this process reports its stack and exits. `what` names the activity.

        The stack goes to a file in `folder` if a parent pytest process has launched the ranks, and else to the
        terminal. SIGALRM then kills the process, even inside an MPI call.
        """
        if self.folder:
            faulthandler.dump_traceback_later(seconds, file=self.stacks)
        # Every rank has its stacks written before the first one ends, since mpiexec then kills the others.
        signal.setitimer(signal.ITIMER_REAL, seconds + 1.5)
        if self.timer:
            self.timer.cancel()
        if not self.folder:
            self.timer = threading.Timer(seconds, self.report_hang, (seconds, what))
            self.timer.daemon = True
            self.timer.start()

    def report_hang(self, seconds: float, what: str) -> None:
        """Print the main thread's stack in a single write, bypassing pytest's capture.

        The activity `what` has exceeded its limit of `seconds`. The frames of pytest's own code are left out.
        """
        frame = thread_frames()[threading.main_thread().ident or 0]
        stack = [each for each in traceback.extract_stack(frame) if not any(part in each.filename for part in PYTESTS)]
        text = f"\nRank {self.rank} of {self.size} is still at {what} after {seconds:g} s:\n"
        text += "".join(traceback.format_list(stack))
        os.write(self.terminal, text.encode())

    def write_event(self, **fields: Any) -> None:
        """Append a line of JSON to the file from which the pytest process that launched the ranks reads their progress.

        Only rank 0 has that file, and no rank does under the user's own mpiexec.
        """
        if self.events:
            self.events.write(json.dumps(fields, default=str) + "\n")

    # The ranks finish their sessions in descending order, so that rank 0 can combine the others' coverage data.

    @pytest.hookimpl(wrapper=True, trylast=True)
    def pytest_runtestloop(self) -> Generator[None, object, object]:
        """After the last test, wait until the next higher rank has finished its pytest session.

        Each rank signals that from `pytest_sessionfinish`, by a message on the plugin's communicator, `verdicts`. The
        ranks thus finish in descending order, so that rank 0 can combine the others' coverage data.
        """
        done = yield
        # A rank sends its signal only if this is set: if the test loop raises, the receive below is never posted.
        self.finished = True
        if self.rank < self.size - 1:
            self.verdicts.recv(source=self.rank + 1)
        return done

    @pytest.hookimpl(trylast=True)
    def pytest_sessionfinish(self) -> None:
        """Let the next lower rank finish its session. Rank 0 comes last, to combine the others' coverage data."""
        if self.finished and self.rank > 0:
            keep_alive(self.verdicts.isend(None, self.rank - 1))

    @pytest.hookimpl(trylast=True)
    def pytest_unconfigure(self) -> None:
        """Set a time limit for MPI_Finalize."""
        self.set_timeout(END_LIMIT_S, "the end of MPI")


COMM = pytest.StashKey[MPI.Intracomm]()


def severity(report: pytest.TestReport) -> int:
    """Return PASSED, SKIPPED or FAILED for a report. A higher value is worse."""
    return (PASSED, SKIPPED, FAILED)[("passed", "skipped", "failed").index(report.outcome)]


def skip_text(report: pytest.TestReport | pytest.CollectReport) -> str:
    """Return where and why a test or a file was skipped, or how it has failed as expected."""
    if isinstance(report.longrepr, tuple):
        return "{}:{}: {}".format(*report.longrepr)
    return f"expected failure: {report.longreprtext}"


def format_problems(problems: list[Problem], size: int) -> str:
    """Format the ranks' problems. Of those at the same line, show the first in full and the others' messages."""
    places: dict[tuple[str, str], list[Problem]] = {}
    for problem in problems:
        places.setdefault((problem.when, problem.place or problem.text), []).append(problem)
    text = ""
    for (when, _), (first, *others) in places.items():
        text += f"Rank {first.rank} of {size} {first.outcome} ({when}):\n{first.text}\n"
        text += (
            "".join(
                f"{f'Rank {other.rank} {other.outcome} there, too: {other.message}'.rstrip(': ')}\n" for other in others
            )
            + "\n"
        )
    return text
