"""Turn pytest's reports, warnings, logs and exits into events, and pass merged events to the plugins that report."""

from __future__ import annotations

import logging
import sys
import traceback
import warnings
from collections.abc import Iterable
from typing import Any

import pytest

from hpcdl.testing.merge import Event, Report
from hpcdl_plugins import pytest_private as private

ENDINGS = {
    kind.__name__: kind
    for kind in (pytest.exit.Exception, pytest.UsageError, pytest.Session.Failed, KeyboardInterrupt, SystemExit)
}
"""The exceptions that the reporting process raises as a rank has. Any other is an internal error."""


def pack_report(config: pytest.Config, report: Any, rank: int) -> Report:
    """Serialize the report of a test, a subtest or a collector."""
    data: Report = config.hook.pytest_report_to_serializable(config=config, report=report) | {"rank": rank}
    if not report.passed:
        data["text"] = "{}:{}: {}".format(*report.longrepr) if type(report.longrepr) is tuple else report.longreprtext
    if hasattr(report, "context") and type(report) is not pytest.TestReport:
        data["subtest"] = report.head_line
    return data


def unpack_report(config: pytest.Config, data: Report) -> Any:
    """Return the report, with the tuples that JSON has turned into lists."""
    data = data | {name: [*map(tuple, data.get(name, ()))] for name in ("sections", "user_properties")}
    if isinstance(data["longrepr"], list):
        data["longrepr"] = tuple(data["longrepr"])
    report = config.hook.pytest_report_from_serializable(config=config, data=data)
    private.restore_subtest_arguments(report, data)
    return report


def pack_warning(message: warnings.WarningMessage) -> list[Any]:
    """Serialize a warning."""
    kind = message.category
    return [str(message.message), kind.__module__, kind.__name__, message.filename, message.lineno]


def warn(text: str, path: str, line: int = 0) -> None:
    """Warn outside a test's phases. Under `filterwarnings = error` it stays a warning, and is no internal error."""
    try:
        warnings.warn_explicit(text, pytest.PytestWarning, path, line)
    except pytest.PytestWarning as warning:
        warnings.showwarning(warning, pytest.PytestWarning, path, line)


def pack_record(handler: Any, record: logging.LogRecord) -> dict[str, Any]:
    """Serialize a log record, with the phase of the test by which live logs are headed."""
    handler.format(record)  # fills in exc_text
    fields = {"msg": record.getMessage(), "args": None, "exc_info": None, "phase": private.log_phase(handler)}
    return vars(record) | fields


def pack_exit(error: BaseException, rank: int) -> dict[str, Any]:
    """Serialize an exception that ends the run."""
    if isinstance(error, pytest.exit.Exception):
        return {"rank": rank, "type": "Exit", "args": [error.msg, error.returncode]}
    if type(error) in ENDINGS.values():
        return {"rank": rank, "type": type(error).__name__, "args": error.args}
    return {"rank": rank, "type": "", "args": [f"on rank {rank}:\n{''.join(traceback.format_exception(error))}"]}


def replay(session: pytest.Session, item: pytest.Item | None, events: Iterable[Event]) -> BaseException | None:
    """Report merged events, of a test or of the collection. Return the exception that is to end the run, if any."""
    config = session.config
    hook = item.ihook if item else session.ihook
    for kind, data in events:
        if kind == "report" and data.get("$report_type") == "CollectReport":
            hook.pytest_collectreport(report=unpack_report(config, data))
        elif kind == "report" and item:
            names = {"nodeid": item.nodeid, "location": item.location}
            hook.pytest_runtest_logreport(report=unpack_report(config, data | names))
        elif kind == "warning":
            text, module, name, file, line = data
            category = getattr(sys.modules.get(module), name, None) or type(name, (Warning,), {"__module__": module})
            message = warnings.WarningMessage(text, category, file, line)
            where = {"when": "runtest" if item else "collect", "nodeid": item.nodeid if item else "", "location": None}
            hook.pytest_warning_recorded.call_historic(kwargs={"warning_message": message, **where})
        elif kind == "log" and (handler := private.log_handlers(config).get(data[0])):
            private.set_log_phase(handler, data[1]["phase"])
            handler.handle(logging.makeLogRecord(data[1]))
        elif kind == "text" and (writer := private.terminal_writer(config)):
            writer.write(data, flush=True)
        elif kind == "property" and (properties := private.junit_properties(config)) is not None:
            if tuple(data) not in properties:
                properties.append(tuple(data))
        elif kind == "stop":
            setattr(session, *data)
        elif kind == "exit":
            error: BaseException = ENDINGS.get(data["type"], RuntimeError)(*data["args"])
            return error
    return None
