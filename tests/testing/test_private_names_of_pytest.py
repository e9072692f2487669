"""Private names of pytest and its plugins stand in pytest_private.py, and the installed versions have them."""

import ast
import re
import warnings
from importlib.util import find_spec

import pytest
from pages import ROOT
from testing.projects import run, run_here, write

from hpcdl_plugins import pytest_private as private

HOME = ROOT / "src/hpcdl_plugins/pytest_private.py"
PYTHONS = {"_replace", "_exit", "_thread", "_current_frames"}


def private_names(text):
    """Return the names with an underscore that a module takes from elsewhere, also by a string."""
    names = set()
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Attribute) and getattr(node.value, "id", "") != "self":
            names.add(node.attr)
        elif isinstance(node, ast.Import | ast.ImportFrom):
            names |= {getattr(node, "module", None) or "", *(alias.name for alias in node.names)}
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node.value != "_pytest":
            names.add(node.value)
    return {name for name in names if re.fullmatch(r"_[a-z][\w.]*", name)} - PYTHONS


def test_no_other_module_of_the_plugin_uses_a_private_name():
    files = {*(ROOT / "src/hpcdl/testing").glob("*.py"), *HOME.parent.glob("pytest_*.py")} - {HOME}
    assert not {file.name: names for file in files if (names := private_names(file.read_text()))}
    assert {"_inner_hookexec", "_env_timeout", "_pytest.runner"} <= private_names(HOME.read_text())


INSIDE = """
import io, logging, sys, pytest
from hpcdl_plugins import pytest_private as private
@pytest.fixture(name="other")
def fixture(): pass
@pytest.mark.parametrize("x", [1])
def test_it(x, request, pytestconfig, record_testsuite_property):
    config, item = pytestconfig, request.node
    assert private.has_setting(config._parser, "ranks") and private.setting_text(config, "ranks") == "2"
    assert private.parse_arguments(config, ["-x"]).maxfail == 1 and isinstance(private.interpreter_flags(), list)
    assert private.fixture_name(fixture, "fixture") == "other"
    assert private.new_callspec({"x": 1}, ["a", "b"]).id == "a-b" and private.parameter_ids(item) == ("1",)
    assert private.copy_case(item, "test_it[2]", ["2"], params={"x": 2}).callspec.id == "2"
    assert private.evaluate_expression("a and not b", "a".__eq__)
    assert private.is_imported(item.parent) and private.unmatched_arguments(item.session) == []
    assert not private.is_imported(pytest.Module.from_parent(item.session, path=item.path))
    assert private.is_in_phase(sys._getframe())
    private.move_basetemp(config, "rank")
    assert private.new_temporary_folder(config, "job").parent.name == "rank"
    calls, caller = [], private.hook_caller(config)
    private.set_hook_caller(config, lambda name, *arguments: calls.append(name) or caller(name, *arguments))
    config.hook.pytest_deselected(items=[])
    assert calls == ["pytest_deselected"]
    writer, buffer = private.terminal_writer(config), io.StringIO()
    terminal = private.swap_file(writer, buffer)
    config.get_terminal_writer().write("text")
    assert private.swap_file(writer, terminal).getvalue() == "text"
    record_testsuite_property("key", 3)
    assert private.junit_properties(config) == [("key", "3")]
    handlers = private.log_handlers(config)
    private.set_log_phase(handlers["live"], "teardown")
    assert [private.log_phase(handlers[name]) for name in ("file", "live")] == [None, "teardown"]
    assert (private.default_timeout_s(config), private.default_timeout_func_only(config)) == (900, True)
    assert private.failures_until_stepwise_stops(config) == 2
"""


def test_pytest_and_pytest_timeout_have_the_private_names(tmp_path):
    write(tmp_path, test_it=INSIDE)
    words = ["--basetemp=base", "--log-file=log", "--log-cli-level=INFO", "--sw-skip"]
    words += ["--timeout=900", "-o", "timeout_func_only=true", "-o", "timeout_method=thread"]
    done = run_here(tmp_path, *words, load=["hpcdl_plugins.pytest_plugin", "pytest_timeout"])
    assert done.verdicts == {"test_it[1]": "passed"}, done.output


def test_the_resolved_arguments_and_the_filters_of_a_test_are_known(tmp_path):
    class Observer:
        def pytest_itemcollected(self, item):
            arguments[:] = private.resolved_arguments(item.config)

        def pytest_runtest_protocol(self, item):
            with private.recording_warnings(item):
                warnings.warn("ignored", stacklevel=1)
                warnings.warn("shown", stacklevel=1)
            return True

        def pytest_warning_recorded(self, warning_message, nodeid):
            recorded.append((nodeid, str(warning_message.message)))

    arguments, recorded = [], []
    tests = "import pytest\n@pytest.mark.filterwarnings('always', 'ignore:ignored')\n"
    write(tmp_path, test_it=tests + "@pytest.mark.parametrize('x', ['a::b', 'c'])\ndef test_it(x): pass")
    run_here(tmp_path, "--pyargs", "test_it::test_it[a::b]", plugins=[Observer()])
    assert arguments == [(tmp_path / "test_it.py", ("test_it[a::b]",))]
    assert recorded == [("test_it.py::test_it[a::b]", "shown")]


def test_the_phases_of_a_test_can_be_run_and_torn_down(tmp_path):
    class Runner:
        def pytest_runtest_protocol(self, item):
            phases.extend(report.when for report in private.run_phases(item, None))
            private.tear_down_fixtures(item.session, None)
            return True

    phases = []
    write(tmp_path, test_it="def test_it(): pass")
    assert run_here(tmp_path, plugins=[Runner()]).status == 0 and phases == ["setup", "call", "teardown"]


UNITTEST = """
import unittest
class TestIt(unittest.TestCase):
    def setUp(self):
        self.addCleanup(self.events.append, "cleanup")
        assert "setup" not in self.id()
    def test_passes(self): pass
    @unittest.expectedFailure
    def test_fails(self): raise KeyError
    def test_setup(self): pass
"""


def test_the_error_of_a_unittest_method_is_known_before_its_cleanups(tmp_path):
    class Observer:
        @pytest.hookimpl(wrapper=True)
        def pytest_runtest_call(self, item):
            item.cls.events = events[item.name] = [private.expects_failure(item)]
            with private.before_unittest_teardown(item, lambda error: item.cls.events.append(type(error))):
                return (yield)

    events = {}
    write(tmp_path, test_it=UNITTEST)
    run_here(tmp_path, plugins=[Observer()])
    assert events == {
        "test_passes": [False, type(None), "cleanup"],
        "test_fails": [True, KeyError, "cleanup"],
        "test_setup": [False, AssertionError, "cleanup"],
    }


@pytest.mark.skipif(not hasattr(pytest, "Subtests"), reason="pytest 9 has introduced subtests")
def test_the_arguments_of_a_subtest_are_serialized_under_the_known_key(tmp_path):
    class Observer:
        def pytest_runtest_logreport(self, report):
            if type(report) is not pytest.TestReport:
                data = report._to_json()
                report.context.kwargs.clear()
                private.restore_subtest_arguments(report, data)
                names.extend(report.context.kwargs)

    names = []
    write(tmp_path, test_it="def test_it(subtests):\n    with subtests.test(number=1): pass")
    run_here(tmp_path, plugins=[Observer()])
    assert names == ["number"]


@pytest.mark.thorough
@pytest.mark.skipif(not find_spec("pytest_cov"), reason="pytest-cov is not installed")
def test_the_report_of_pytest_cov_can_be_muted(tmp_path):
    tests = """
from hpcdl_plugins import pytest_private as private
def test_it(pytestconfig):
    assert private.measures_coverage(pytestconfig)
    private.mute_coverage(pytestconfig)
def uncovered():
    pass
"""
    write(tmp_path, test_it=tests)
    done = run(tmp_path, "--cov=.", "--cov-fail-under=100")
    assert done.status == 0 and "TOTAL" not in done.output, done.output


@pytest.mark.thorough
def test_hypothesis_has_the_private_names():
    from hypothesis import core, given, settings, stateful, strategies
    from hypothesis.internal.conjecture import providers

    @settings(max_examples=7)
    @given(strategies.none())
    def law(value): ...

    class Machine(stateful.RuleBasedStateMachine): ...

    assert private.hypothesis_settings(law).max_examples == 7
    assert private.is_state_machine(Machine.TestCase.runTest) and not private.is_state_machine(law)
    assert {"_local_constants", "_get_local_constants"} <= vars(providers).keys() and "global_force_seed" in vars(core)
