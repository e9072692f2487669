"""Take a rank's reports from its plugins and send them as events. Rank 0 merges those, and may be the one to report."""

from __future__ import annotations

import json
import logging
import os
import traceback
from collections.abc import Sequence
from functools import partial
from io import StringIO
from typing import Any

import pytest
from mpi4py import MPI

from hpcdl.diagnostics.job_abort import wait_until_read
from hpcdl.testing.events import pack_record, pack_report, pack_warning, replay
from hpcdl.testing.merge import FAILED, SKIP_RULE, SKIPPED, XFAILED, merge, severity
from hpcdl.testing.watch import ALL_IN_TEARDOWN, TICK_S, Watch, sleep
from hpcdl_plugins import pytest_private as private

REPORTING = "rank 0 is writing its summary"
SUMMARY_S = 20  # how long the others let it
# Bound here, so that tests' mocks do not replace them.
dumps = partial(json.dumps)
loads = partial(json.loads)
write = partial(os.write)
IN_TEARDOWN = dumps(("teardown", None))


class Sender:
    """The events of one rank."""

    session: pytest.Session

    def __init__(self, config: pytest.Config, watch: Watch, journal: int | None, terminal: int) -> None:
        """`journal` is the descriptor of the file that a starter reads, if there is one."""
        self.config, self.watch, self.link, self.journal, self.terminal = config, watch, watch.link, journal, terminal
        self.reports = not journal and self.link.rank == 0
        """Whether this is the process that reports."""
        self.output = StringIO()
        self.call_plugins = private.hook_caller(config)
        self.is_replaying = False
        self.only_collects = False
        self.begin(None)

    def begin(self, item: pytest.Item | None) -> None:
        """Forget the last test."""
        self.item, self.has_failed, self.failed_subtests = item, False, 0
        self.problems: list[str] = []
        self.output.truncate(self.output.seek(0))

    def emit(self, kind: str, data: object = None) -> None:
        """Send an event to the process that reports. With a starter, rank 0 gets what it needs to stop in time."""
        line = dumps((kind, data), default=str, skipkeys=True)
        if self.journal and kind != "teardown":
            write(self.journal, f"{line}\n".encode())
        if not self.journal or kind in ("teardown", "collected", "exit", "stop") or self.config.option.maxfail:
            self.link.send(line)

    def divert(self) -> None:
        """From here on, what this process would report becomes events."""
        private.set_hook_caller(self.config, self.call_hook)
        if self.reports:
            return
        if writer := private.terminal_writer(self.config):
            private.swap_file(writer, self.output)
        private.mute_coverage(self.config)
        for name, handler in private.log_handlers(self.config).items():
            vars(handler)["emit"] = partial(self.emit_record, name, handler)

    def emit_record(self, name: str, handler: logging.Handler, record: logging.LogRecord) -> None:
        """Send a log record in place of this handler."""
        self.emit("log", (name, pack_record(handler, record)))

    def call_hook(self, name: str, hooks: Sequence[Any], arguments: Any, firstresult: bool) -> Any:
        """Stand between pytest and its plugins, so that these learn of a test only once, from the merged events."""
        __tracebackhide__ = True
        if name == "pytest_runtest_logreport" and not self.is_replaying:
            self.emit_report(arguments["report"])
            return []
        if name == "pytest_warning_recorded" and not self.is_replaying and arguments["when"] != "config":
            self.emit("warning", pack_warning(arguments["warning_message"]))
            return []
        if name == "pytest_sessionfinish" and not self.reports:  # they would overwrite the files of the one that does
            hooks = [each for each in hooks if not is_reporter(each)]
        if name in ("pytest_collection_finish", "pytest_sessionfinish") and self.only_collects:
            hooks = [hook for hook in hooks if not is_external(hook)]  # an editor would take this for its own session
        return self.call_plugins(name, hooks, arguments, firstresult)

    def emit_report(self, report: pytest.TestReport) -> None:
        """Send the report of a phase or a subtest, and what pytest has written to the terminal before it."""
        if self.output.tell() and self.link.rank == 0:
            self.emit("text", self.output.getvalue())
        self.output.truncate(self.output.seek(0))
        if is_subtest := type(report) is not pytest.TestReport:
            self.failed_subtests += report.failed and not isinstance(self.item, private.TestCaseFunction)
        elif report.when == "call" and report.passed and (count := self.failed_subtests):  # pytest's terminal does this
            report.outcome, report.longrepr = "failed", f"contains {count} failed subtest{'s' * (count > 1)}"
        self.emit("report", data := pack_report(self.config, report, self.link.rank))
        self.has_failed |= report.failed
        if (level := severity(data)) == FAILED or (level >= XFAILED and not is_subtest):
            rule = f"{SKIP_RULE}.\n" if level == SKIPPED else ""
            self.problems.append(f"Rank {self.link.rank} {report.outcome} ({report.when}):\n{data['text']}\n{rule}")
            self.watch.expect_others(has_failed=level == FAILED)

    def report(self) -> BaseException | None:
        """On rank 0, merge the events so far, and report them unless a starter does. Return what ends the run."""
        events = merge([[*map(loads, lines)] for lines in self.link.take_events()])
        if not self.reports:
            self.session.testsfailed += sum(data["outcome"] == "failed" for kind, data in events if kind == "report")
            if 0 < (self.config.option.maxfail or 0) <= self.session.testsfailed:
                self.session.shouldfail = "stopping"
            events = [(kind, data) for kind, data in events if kind in ("exit", "stop")]
        self.is_replaying = True
        try:
            return replay(self.session, self.item, events)
        finally:
            self.is_replaying = False

    # What the watch's thread does

    def check_progress(self) -> None:
        """On rank 0, announce that no rank is stuck in the test, and write the summary if one has given up."""
        with self.link.lock:
            if all(IN_TEARDOWN in events for events in self.link.events):
                self.link.announce(ALL_IN_TEARDOWN)
            has_lost = any(line.startswith('["lost"') for events in self.link.events for line in events)
        if has_lost and self.reports:
            self.give_up("")

    def give_up(self, reason: str) -> None:
        """End the job. The starter or rank 0 shows the reason and the failures; if rank 0 cannot, this rank does."""
        self.emit("lost", reason)
        if summarises := self.reports and self.item:
            self.link.announce(REPORTING)
        sleep((4 if self.journal or summarises else 8) * TICK_S)  # for the stacks of other ranks, and for rank 0
        self.link.receive()
        status = 1
        if summarises:
            status = self.summarise()
        elif REPORTING in self.link.news:
            sleep(SUMMARY_S)
        elif not self.journal:
            self.write(reason + "".join(self.problems))
        wait_until_read(self.terminal)
        if not MPI.Is_finalized():
            MPI.COMM_WORLD.Abort(status)
        os._exit(status)

    def summarise(self) -> int:
        """Finish the reports of the session while the main thread is stuck. Return the exit status."""
        self.link.lock.acquire()
        status = 1
        try:
            if capture := self.config.pluginmanager.getplugin("capturemanager"):
                capture.suspend()
            if error := self.report():
                self.write(f"{type(error).__name__}: {error}\n")
                status = getattr(error, "returncode", None) or pytest.ExitCode.INTERRUPTED
            reporters = [each for each in self.config.hook.pytest_sessionfinish.get_hookimpls() if is_reporter(each)]
            self.call_plugins("pytest_sessionfinish", reporters, {"session": self.session, "exitstatus": 1}, False)
        except Exception:  # the job must end all the same
            self.write(traceback.format_exc())
        return status

    def write(self, text: str) -> None:
        """Write to the standard error, past pytest's capture."""
        write(self.terminal, f"\n{text}".encode(errors="replace"))


def is_reporter(hook: Any) -> bool:
    """Return whether a hook is of a plugin that follows the tests' reports. A conftest.py does much else besides."""
    return hasattr(hook.plugin, "pytest_runtest_logreport") and not hook.plugin_name.endswith("conftest.py")


def is_external(hook: Any) -> bool:
    """Return whether a hook belongs neither to pytest, nor to hpcdl, nor to a conftest.py."""
    package = hook.function.__module__.partition(".")[0]
    return package not in ("_pytest", "hpcdl", "hpcdl_plugins") and not hook.plugin_name.endswith("conftest.py")
