"""Parts of pytest, its plugins and unittest without a public name. A newer version may lack them.

test_private_names_of_pytest.py keeps them out of the other modules, and fails if one of them is gone. Every run of
pytest imports this module, also with versions that hpcdl does not support, so the functions import what they need.
"""

from __future__ import annotations

import dataclasses
import logging
import subprocess
import traceback
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from types import FrameType, FunctionType, TracebackType
from typing import Any

import pytest
from _pytest.unittest import TestCaseFunction as TestCaseFunction

# Settings and options


def has_setting(parser: pytest.Parser, name: str) -> bool:
    """Return whether a plugin has defined this setting."""
    return name in parser._inidict


def setting_text(config: pytest.Config, name: str) -> str:
    """Return a setting as text, also if a TOML file has a number or a list there, which `getini` refuses."""
    settings = vars(config).get("_inicfg") or vars(config).get("inicfg", {})  # renamed in pytest 9.0.2
    value = getattr(settings.get(name), "value", "")  # pytest 9 wraps the values
    if isinstance(value, str):
        value = config.getini(name)
    return " ".join(map(str, value)) if isinstance(value, list) else str(value)


def parse_arguments(config: pytest.Config, arguments: Sequence[str]) -> object:
    """Return the options that pytest and its plugins read from these arguments."""
    return config._parser.parse_known_args(arguments)


def interpreter_flags() -> list[str]:
    """Return the flags that this Python was started with, such as -W and -X."""
    flags: list[str] = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]
    return flags


# Collection


def resolved_arguments(config: pytest.Config) -> list[tuple[Path, tuple[str, ...]]]:
    """During the collection, return each argument's file or folder, also with --pyargs, and the names after it."""
    session: Any = config.pluginmanager.getplugin("session")
    arguments = []
    for argument in session._initial_parts:
        path, names = argument if isinstance(argument, tuple) else (argument.path, argument.parts)  # since pytest 8.1
        ids = getattr(argument, "parametrization", None)  # before pytest 9 they are part of the last name
        arguments.append((path, (*names[:-1], names[-1] + ids) if ids else tuple(names)))
    return arguments


def unmatched_arguments(session: pytest.Session) -> list[tuple[str, Sequence[pytest.Collector]]]:
    """Return the list of the arguments that pytest will refuse, each with the collectors in which it has looked."""
    return session._notfound


def is_imported(file: pytest.Module) -> bool:
    """Return whether pytest has imported a file. With --lf it leaves out those without failures."""
    return vars(file).get("_obj") is not None


def collection_traceback(report: pytest.CollectReport) -> TracebackType | None:
    """In `pytest_make_collect_report`, return the traceback of the skip or the error that has ended an import."""
    excinfo = getattr(getattr(report, "call", None), "excinfo", None)
    return (excinfo.value.__cause__ or excinfo.value).__traceback__ if excinfo else None


def has_failed_last(node: pytest.Item | pytest.Collector) -> bool:
    """Return whether --lf selects a node. Once pytest has a collector's report, it selects the contents instead."""
    return getattr(node, "id", node.nodeid) in _last_failures(node.config)  # `id` is the key since pytest 9.2


def add_to_last_failures(item: pytest.Item) -> None:
    """Let --lf select this test."""
    _last_failures(item.config)[getattr(item, "id", item.nodeid)] = True


def _last_failures(config: pytest.Config) -> dict[Any, bool]:
    return getattr(config.pluginmanager.getplugin("lfplugin"), "lastfailed", {})


def count_as_collected(config: pytest.Config, count: int) -> None:
    """Add to the number of collected tests that the terminal shows."""
    reporter: Any = config.pluginmanager.getplugin("terminalreporter")
    if hasattr(reporter, "_numcollected"):
        reporter._numcollected += count


def fixture_name(value: Any, attribute: str) -> str | None:
    """Return the name of the fixture that a plugin's attribute defines, or None if it is no fixture."""
    if type(value).__name__ == "FixtureFunctionDefinition":
        marker = value._fixture_function_marker
    else:  # before pytest 8.4
        marker = vars(value).get("_pytestfixturefunction") if isinstance(value, FunctionType) else None
    return (marker.name or attribute) if marker else None


def new_callspec(parameters: dict[str, Any], ids: Sequence[str]) -> Any:
    """Return pytest's record of one case of a parametrized test."""
    import _pytest.python
    from _pytest.scope import Scope

    names = vars(_pytest.python)
    return (names.get("CallSpec") or names["CallSpec2"])(  # renamed in pytest 9
        params=parameters,
        indices=dict.fromkeys(parameters, 0),
        _arg2scope=dict.fromkeys(parameters, Scope.Function),
        _idlist=[*ids],
    )


def parameter_ids(item: pytest.Item) -> tuple[str, ...]:
    """Return the parts of a case's id, one for each parametrization."""
    return tuple(item.callspec._idlist) if hasattr(item, "callspec") else ()


def copy_case(item: Any, name: str, ids: Sequence[str], **changes: Any) -> pytest.Item:
    """Return another case of the item's function. `changes` replace fields of its callspec: `params` or `marks`."""
    callspec = dataclasses.replace(item.callspec, _idlist=[*ids], **changes)
    options = {"fixtureinfo": item._fixtureinfo, "originalname": item.originalname, "keywords": {callspec.id: True}}
    copy: pytest.Item = type(item).from_parent(item.parent, name=name, callspec=callspec, **options)
    return copy


def evaluate_expression(expression: str, is_true: Callable[[str], bool]) -> bool:
    """Evaluate the argument of `-k` or `-m`, with a function that gives the value of each word."""
    from _pytest.mark.expression import Expression

    matcher: Any = lambda word, **_: is_true(word)  # noqa: E731
    return Expression.compile(expression).evaluate(matcher)


class TestCaseOnRanks(TestCaseFunction):
    """A unittest method named like `test_x[np2]`. It drops the suffix wherever pytest looks the method up by name."""

    def _getinstance(self) -> Any:
        with self._method_name():
            return super()._getinstance()  # type: ignore[no-untyped-call]

    def setup(self) -> None:
        with self._method_name():
            super().setup()

    def runtest(self) -> None:
        with self._method_name():
            super().runtest()

    @contextmanager
    def _method_name(self) -> Iterator[None]:
        name = self.name
        self.name = self.originalname
        try:
            yield
        finally:
            self.name = name


# Running a test


def run_phases(item: pytest.Item, nextitem: pytest.Item | None) -> list[pytest.TestReport]:
    """Run and report the setup, the call and the teardown of a test."""
    from _pytest.runner import runtestprotocol

    return runtestprotocol(item, nextitem=nextitem)


def recording_warnings(item: pytest.Item) -> AbstractContextManager[None]:
    """Return a context in which warnings pass this test's filters, and are reported as its own."""
    from _pytest.warnings import catch_warnings_for_item

    return catch_warnings_for_item(config=item.config, ihook=item.ihook, when="runtest", item=item)


def tear_down_fixtures(session: pytest.Session, nextitem: pytest.Item | None) -> None:
    """Tear down the fixtures that the next test does not share."""
    session._setupstate.teardown_exact(nextitem)


def is_in_phase(frame: FrameType | None) -> bool:
    """Return whether an exception in this frame would become the report of a setup, a call or a teardown."""
    return any(caller.f_code is pytest.CallInfo.from_call.__code__ for caller, _ in traceback.walk_stack(frame))


@contextmanager
def before_unittest_teardown(item: pytest.Item, callback: Callable[[BaseException | None], None]) -> Iterator[None]:
    """Inside, call back before a TestCase's `tearDown` and cleanups, with the error of `setUp` or the test, if any.

    pytest learns of that error only afterwards.
    """
    testcase: Any = getattr(item.obj, "__self__", None) if isinstance(item, TestCaseFunction) else None
    if not hasattr(testcase, "_callTestMethod"):
        yield
        return

    def observed(step: Callable[..., None], *, is_last: bool) -> Callable[..., None]:
        def run_step(*arguments: object) -> None:
            __tracebackhide__ = True
            try:
                step(*arguments)
            except BaseException as error:
                callback(error)
                raise
            if is_last:
                callback(None)

        return run_step

    testcase._callSetUp = observed(testcase._callSetUp, is_last=False)
    testcase._callTestMethod = observed(testcase._callTestMethod, is_last=True)
    try:
        yield
    finally:
        del testcase._callSetUp, testcase._callTestMethod


def expects_failure(item: Any) -> bool:
    """Return whether a unittest method or its class has `unittest.expectedFailure`."""
    return any(getattr(owner, "__unittest_expecting_failure__", False) for owner in (item.obj, item.cls))


def new_temporary_folder(config: pytest.Config, prefix: str) -> Path:
    """Create a numbered folder inside pytest's temporary folder."""
    folder: Path = config._tmp_path_factory.mktemp(prefix)  # type: ignore[attr-defined]
    return folder


def move_basetemp(config: pytest.Config, subfolder: str) -> None:
    """If `--basetemp` is given and not yet in use, use this subfolder of it."""
    factory = getattr(config, "_tmp_path_factory", None)
    if factory and factory._given_basetemp and not factory._basetemp:
        factory._given_basetemp.mkdir(exist_ok=True)
        factory._given_basetemp /= subfolder


# Reporting


def hook_caller(config: pytest.Config) -> Callable[..., Any]:
    """Return the function through which pluggy calls all hooks."""
    return config.pluginmanager._inner_hookexec


def set_hook_caller(config: pytest.Config, caller: Callable[..., Any]) -> None:
    """Replace the function that `hook_caller` returns."""
    config.pluginmanager._inner_hookexec = caller


def terminal_writer(config: pytest.Config) -> Any:
    """Return the terminal's writer, or None if the project has removed the reporter or put in one without a writer."""
    return getattr(config.pluginmanager.getplugin("terminalreporter"), "_tw", None)


def swap_file(writer: Any, file: Any) -> Any:
    """Let the terminal's writer write to this file, and return the file that it had."""
    previous = writer._file
    writer._file = file
    return previous


def junit_properties(config: pytest.Config) -> list[tuple[str, str]] | None:
    """Return the list that `record_testsuite_property` appends to, or None without `--junitxml`."""
    from _pytest.junitxml import xml_key

    return config.stash[xml_key].global_properties if xml_key in config.stash else None


def restore_subtest_arguments(report: Any, data: dict[str, Any]) -> None:
    """Give a deserialized report of a subtest the arguments in its data, which pytest has quoted a second time."""
    if context := data.get("_subtest.context"):
        report.context.kwargs.update(context["kwargs"])


def log_handlers(config: pytest.Config) -> dict[str, logging.Handler]:
    """Return the handlers of the log file and of live logs, as far as they are enabled."""
    handlers = {}
    if plugin := config.pluginmanager.getplugin("logging-plugin"):
        if config.option.log_file or config.getini("log_file"):
            handlers["file"] = plugin.log_file_handler
        if plugin._log_cli_enabled():
            handlers["live"] = plugin.log_cli_handler
    return handlers


def log_phase(handler: logging.Handler) -> str | None:
    """Return the phase of the test by which live logs are headed. The log file has none."""
    return getattr(handler, "_when", None)


def set_log_phase(handler: Any, phase: str | None) -> None:
    """Let live logs begin a new heading if the phase has changed."""
    if phase and phase != getattr(handler, "_when", phase):
        handler.set_when(phase)


# Other plugins


def failures_until_stepwise_stops(config: pytest.Config) -> int | None:
    """Return at which failure `--stepwise` ends the run, or None without that option."""
    plugin = config.pluginmanager.getplugin("stepwiseplugin")
    return 1 + plugin.skip if plugin else None


def default_timeout_s(config: pytest.Config) -> float | None:
    """Return pytest-timeout's limit for tests without a mark, if it has one."""
    return getattr(config, "_env_timeout", None)


def default_timeout_func_only(config: pytest.Config) -> bool:
    """Return pytest-timeout's setting `timeout_func_only`."""
    return bool(getattr(config, "_env_timeout_func_only", False))


def measures_coverage(config: pytest.Config) -> bool:
    """Return whether pytest-cov is active."""
    return config.pluginmanager.hasplugin("_cov")


def mute_coverage(config: pytest.Config) -> None:
    """Let pytest-cov only save its data, with no report and no verdict."""
    if plugin := config.pluginmanager.getplugin("_cov"):
        vars(plugin.options).update(cov_report={}, cov_fail_under=None)


def ignore_unused_snapshots(config: pytest.Config) -> None:
    """Turn off syrupy's search for unused snapshots. Versions without that option search the files of assertions."""
    config.option.disable_unused_snapshots = True
    session = getattr(config, "_syrupy", None)
    if session and not hasattr(session, "disable_unused_snapshots"):
        session._assertions = deque(maxlen=0)


def drop_queued_snapshots(config: pytest.Config) -> None:
    """Keep syrupy from writing the snapshots that the tests have updated."""
    config._syrupy._queued_snapshot_writes.clear()  # type: ignore[attr-defined]


def write_queued_snapshots(config: pytest.Config) -> None:
    """Let syrupy write the snapshots that the tests have updated, as it does at the end of a session."""
    config._syrupy.flush_snapshot_write_queue()  # type: ignore[attr-defined]


def seed_hypothesis(seed: int) -> Any:
    """Seed the tests that have no seed of their own, as --hypothesis-seed does. Return the seed in effect."""
    from hypothesis import core
    from hypothesis.internal.conjecture import providers

    if core.global_force_seed is None:
        core.global_force_seed = seed  # type: ignore[assignment]
    # hypothesis also draws constants from the imported modules of the project, which may differ between the ranks.
    if hasattr(providers, "_local_constants"):
        no_constants = type(providers._local_constants)()
        providers._get_local_constants = lambda: no_constants
    return core.global_force_seed


def hypothesis_settings(test: Any) -> Any:
    """Return the settings of a test with `@given`."""
    return test._hypothesis_internal_use_settings


def set_hypothesis_settings(test: Any, settings: Any) -> None:
    """Replace the settings of a test with `@given`."""
    test._hypothesis_internal_use_settings = settings


def is_state_machine(test: Any) -> bool:
    """Return whether this is the test method of a state machine of hypothesis."""
    return hasattr(test, "_hypothesis_state_machine_class")
