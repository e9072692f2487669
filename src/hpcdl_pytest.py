"""The pytest plugin that runs tests on several MPI ranks. It imports hpcdl only once a test needs ranks.

This module is outside the package, since importing that would load NumPy into every run of pytest.
"""

from __future__ import annotations

import ast
import faulthandler
import os
import pickle
import re
import sys
from collections.abc import Generator
from contextlib import nullcontext
from importlib.util import find_spec
from io import StringIO
from pathlib import Path
from types import FunctionType
from typing import TYPE_CHECKING, Any

import pytest
from _pytest.unittest import TestCaseFunction

from hpcdl_pytest_marks import FOLDER, MARK, RANKS_PARAMETER, ROLE, START_LIMIT_S, UNCOLLECTED, ranks_mark, ranks_of

if TYPE_CHECKING:
    from mpi4py import MPI

RANK_VARIABLES = ("PMI_RANK", "PMIX_RANK", "OMPI_COMM_WORLD_RANK", "MV2_COMM_WORLD_RANK")
"""The variables in which launchers pass a process its rank. Not SLURM_PROCID, which a batch script has too."""
SIZE = r"(get_)?(world_|comm_|mpi_)?size|n_?(procs|ranks)"
OTHER_COMM = rb"def comm\(|(?<!usefixtures\()[\"'](\w+, *)*comm[\"',]|import .*\bcomm\b"
"""A file's own `comm`: a fixture that it defines, a name that it parametrizes, or one that it imports."""
UNPARAMETRIZED = TestCaseFunction, pytest.DoctestItem
MUTED_OUTPUT = pytest.StashKey[tuple[Any, Any, StringIO]]()


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    """Add the ini keys for tests on MPI ranks, and the fixture `comm`, unless another plugin has defined them.

    A plugin that is loaded later and defines the same names overrides these.
    """
    if not others_provide_comm(pluginmanager):
        pluginmanager.register(Fixtures(), "hpcdl-fixtures")
    keys: list[tuple[str, str, Any, Any]] = [
        ("ranks", "numbers of ranks for tests that take comm and have no ranks mark, such as 1 2 3", None, "2"),
        ("ranks_ahead", "start the tests on ranks while the other tests are still running", "bool", False),
        ("ranks_jobs", "with ranks_ahead, how many numbers of ranks are tested at the same time", None, "1"),
        ("ranks_timeout", "timeout in seconds of a test on ranks that has no timeout mark (default: 60)", None, ""),
    ]
    for name, text, kind, default in keys:
        if name not in parser._inidict:
            parser.addini(name, text, kind, default)


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests() -> None:
    """In an MPI rank that a parent pytest has started, put the parent's `sys.path` first, so imports match.

    The parent has pickled it into the folder that the environment variable `FOLDER` names. Only its ranks have that
    variable.
    """
    if FOLDER in os.environ:
        path = pickle.loads(Path(os.environ[FOLDER], "path").read_bytes())
        sys.path[:0] = [each for each in path if each not in sys.path]


@pytest.hookimpl(tryfirst=True)  # other plugins and conftest files read the options when they are configured
def pytest_configure(config: pytest.Config) -> None:
    """Register the marks. In a rank, adopt the options of the pytest process that has started it."""
    config.addinivalue_line("markers", MARK)
    config.stash[UNCOLLECTED] = {}
    arguments = [*map(str, config.invocation_params.args), *os.environ.get("PYTEST_ADDOPTS", "").split()]
    config.option.has_timeout_argument = any(each.partition("=")[0] == "--timeout" for each in arguments)
    if not config.pluginmanager.hasplugin("timeout"):
        config.addinivalue_line("markers", "timeout(seconds): how long the test may take")
    # Set only in ranks that a parent pytest has started; it names the folder with the parent's options.
    if FOLDER in os.environ:
        from hpcdl.testing.options import read_options

        read_options(config, Path(os.environ[FOLDER]))


def pytest_sessionstart(session: pytest.Session) -> None:
    """Under the user's mpiexec, buffer the output of all ranks but 0 until it is known if any test uses ranks.

    If one does, the ranks run the tests together and only rank 0 reports. Otherwise the buffer is printed after
    collection.
    """
    config = session.config
    is_muted = FOLDER in os.environ or any(os.environ.get(name, "0") != "0" for name in RANK_VARIABLES)
    if is_muted and config.pluginmanager.hasplugin("terminal"):
        writer = config.get_terminal_writer()
        config.stash[MUTED_OUTPUT] = writer, writer._file, StringIO()
        writer._file = config.stash[MUTED_OUTPUT][2]
    if FOLDER in os.environ:  # a parent pytest has started this rank, so ranks are needed
        role(config)


@pytest.hookimpl(trylast=True)
def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Parametrize a test that has the mark `ranks` or the fixture `comm` with its numbers of ranks.

    `RANKS_PARAMETER` names the fixture that holds the number; `comm` depends on it. In a process that is already an MPI
    rank, the only number is the size of its job.
    """
    mark = ranks_mark(metafunc.definition)
    if mark or RANKS_PARAMETER in metafunc.fixturenames:
        counts = role(metafunc.config).counts(mark)
        if RANKS_PARAMETER not in metafunc.fixturenames:
            metafunc.fixturenames.append(RANKS_PARAMETER)
        metafunc.parametrize(RANKS_PARAMETER, counts, ids=[f"np{n}" for n in counts], indirect=True)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Parametrize unittest methods and doctests, which pytest does not, and ask ranks about a doubtful file."""
    config = collector.config
    # With --lf a rank skips files by its own cache, which other nodes may lack. All must start MPI, or none.
    skips_files = getattr(config.option, "lf", False) and isinstance(collector, pytest.Module)
    if skips_files and is_rank() and may_use_ranks(collector) and find_spec("mpi4py"):
        role(config)
    try:
        report = yield
    except SystemExit:
        if is_rank() and may_use_ranks(collector):
            role(config)
        raise
    if not report.passed and is_rank():
        config.stash[UNCOLLECTED][str(collector.path)] = report
        # Other ranks may have collected this file and be waiting in MPI_Init, so this one must call it too, as `role`
        # does. A skipped file counts only if mpi4py is installed: its absence may be why it skips.
        if may_use_ranks(collector) and (report.failed or find_spec("mpi4py")):
            role(config)
    collected: list[pytest.Item | pytest.Collector] = []
    for node in report.result:
        fixtures = getattr(node, "fixturenames", ())  # a doctest has none before pytest 8
        if isinstance(node, UNPARAMETRIZED) and (ranks_mark(node) or RANKS_PARAMETER in fixtures):
            counts = role(config).counts(ranks_mark(node))
            from hpcdl.testing.testcase import on_ranks

            collected += [on_ranks(node, count) for count in counts]
        else:
            collected.append(node)
    report.result = collected
    if type(collector) is pytest.Module and not is_rank() and needs_ranks_to_collect(collector, report):
        report = role(config).collect_on_ranks(collector, report)
    if hasattr(starter := config.stash.get(ROLE, None), "collected"):
        starter.collected(collector, report)
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_call(item: pytest.Item) -> None:
    """Fail a test that has the mark `ranks`, and is about to run on another number of ranks than it names.

    That happens if the mark is in a place where collection did not see it, so the test was not parametrized.
    """
    if mark := ranks_mark(item):
        from hpcdl.testing.asked import counts

        size = ranks_of(item)
        if not size and is_rank():
            from mpi4py import MPI

            size = MPI.COMM_WORLD.size
        if size not in (wanted := counts(item.config, mark)):
            pytest.fail(
                f"{item.name} cannot run on {' or '.join(map(str, wanted))} ranks: put the mark ranks on a test "
                "function or method, its class or its module; not on a parameter, and not from a hook",
                pytrace=False,
            )


def pytest_collection_finish(session: pytest.Session) -> None:
    """If no test uses ranks, each process runs independently: print its buffered output, and stop buffering."""
    # ROLE is stored once a test needs ranks. MUTED_OUTPUT is stored when a rank other than 0 starts buffering.
    if ROLE not in session.config.stash and (kept := session.config.stash.get(MUTED_OUTPUT, None)):
        del session.config.stash[MUTED_OUTPUT]
        writer, file, text = kept
        writer._file = file
        writer.write(text.getvalue())


@pytest.hookimpl(tryfirst=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """Print any output that is still buffered because it was not yet known whether a test uses MPI ranks.

    This is for a process that never finishes a collection, such as the controller of pytest-xdist.
    """
    pytest_collection_finish(session)


def others_provide_comm(plugins: pytest.PytestPluginManager) -> bool:
    """Return whether another plugin or a conftest.py defines a fixture `comm`."""
    for plugin in plugins.get_plugins():
        if plugin is None or isinstance(plugin, Fixtures):
            continue
        for name, value in [*vars(type(plugin)).items(), *getattr(plugin, "__dict__", {}).items()]:
            if type(value).__name__ == "FixtureFunctionDefinition":
                marker = value._fixture_function_marker
            else:  # before pytest 8.4
                marker = vars(value).get("_pytestfixturefunction") if isinstance(value, FunctionType) else None
            if marker and (marker.name or name) == "comm":
                return True
    return False


def may_use_ranks(collector: pytest.Collector) -> bool:
    """Return whether a file that failed to collect, or a conftest.py above it, seems to have tests on MPI ranks.

    Its text is searched for the mark `ranks`, and for an argument `comm` unless that is another plugin's fixture.
    """
    is_ours = not others_provide_comm(collector.config.pluginmanager)
    pattern = rb"mark\.ranks\b" + (rb"|def \w+\([^)]*\bcomm\b" if is_ours else b"")
    path = collector.path
    files = [*(path.rglob("*.py") if path.is_dir() else [path]), *(each / "conftest.py" for each in path.parents)]
    return any(os.access(file, os.R_OK) and re.search(pattern, file.read_bytes()) for file in files)


def needs_ranks_to_collect(file: pytest.Module, report: pytest.CollectReport) -> bool:
    """Return whether ranks must collect a file now. Usually it is enough that they do so when its tests run.

    It is not if this process may lack a test to start them for, or if cases are listed or selected by name.
    """
    config, option = file.config, file.config.option
    if not report.passed and re.search(r"could not import|(Import|NotFound|Syntax|Usage)Error", str(report.longrepr)):
        return False
    names = "collectonly keyword markexpr deselect lf failedfirst stepwise".split()  # noqa: SIM905
    selects = any(getattr(option, name, False) for name in names) or hasattr(config, "workerinput")
    named = [*map(str, config.args), *(config.cache.get("cache/lastfailed", ()) if getattr(option, "lf", 0) else ())]
    named = [each.partition("::")[2] for each in named if f"{file.path.name}::" in each and "[" in each]
    has_tests = any(ranks_of(node) or isinstance(node, pytest.Collector) for node in report.result)
    text = file.path.read_bytes()
    if has_tests and not selects and not named and not has_conditional_mark(text):
        return False
    takes_comm = re.search(rb"def test\w*\([^)]*\bcomm\b", text) and not re.search(OTHER_COMM, text)
    if not any(map(ranks_of, report.result)) and not (b"mark.ranks" in text or takes_comm):
        return False
    is_unknown = any("::" not in each and each not in (node.name for node in report.result) for each in named)
    return (not report.passed or is_unknown or reads_size(ast.parse(text))) and (
        ROLE in config.stash or (may_use_ranks(file) and bool(find_spec("mpi4py")))
    )


def has_conditional_mark(text: bytes) -> bool:
    """Return whether a file has a mark `ranks` under an `if`, which may hold only for some numbers of ranks."""
    if not re.search(rb"(?m)^[ \t]+@[\w.]*mark\.ranks\b", text):  # most files need not be parsed
        return False
    return any(isinstance(node, ast.If) and "mark.ranks" in ast.unparse(node) for node in ast.walk(ast.parse(text)))


def reads_size(node: ast.AST) -> bool:
    """Return whether code seems to ask for the number of ranks while it is collected."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name != "pytest_generate_tests":
        return any(map(reads_size, node.decorator_list))
    name = node.attr if isinstance(node, ast.Attribute) else node.name if isinstance(node, ast.alias) else ""
    return bool(re.fullmatch(SIZE, name, re.IGNORECASE)) or any(map(reads_size, ast.iter_child_nodes(node)))


def is_rank() -> bool:
    """Return whether a launcher has started this process as a rank, judged by the environment alone."""
    # A parent pytest sets FOLDER for its ranks; mpiexec and srun set one of RANK_VARIABLES.
    return FOLDER in os.environ or any(name in os.environ for name in RANK_VARIABLES)


def role(config: pytest.Config) -> Any:
    """Return the plugin for this process, a `Rank` or a `Starter`. The first call creates and registers it.

    A `Rank` runs tests as one rank of an MPI job. A `Starter`, in an ordinary pytest process, launches mpiexec for the
    tests that need ranks.
    """
    if ROLE not in config.stash:
        if is_rank():
            # The import starts MPI, which would hang if another rank never does the same. So set a timer that dumps the
            # stack to the uncaptured standard error and exits; `Rank` replaces it.
            capture = config.pluginmanager.getplugin("capturemanager")
            with capture.global_and_fixture_disabled() if capture else nullcontext():
                terminal = os.dup(2)
            faulthandler.dump_traceback_later(START_LIMIT_S, exit=True, file=terminal)
            from hpcdl.testing.rank import Rank

            config.stash[ROLE] = Rank(config, terminal)
        else:
            from hpcdl.testing.starter import Starter

            config.stash[ROLE] = Starter(config)
        config.pluginmanager.register(config.stash[ROLE], "hpcdl-ranks")
    return config.stash[ROLE]


@pytest.fixture
def hpcdl_ranks(request: pytest.FixtureRequest) -> int:
    """The number of MPI ranks that run this test, as parametrized during collection; 0 if it was not."""
    return getattr(request, "param", 0)


class Fixtures:
    """Holds the fixture `comm`, which is registered only if no other plugin has one of that name."""

    @pytest.fixture
    def comm(self, request: pytest.FixtureRequest, hpcdl_ranks: int) -> MPI.Intracomm:
        """A new communicator of all ranks that run this test."""
        # Depending on `hpcdl_ranks` is what makes collection parametrize the test with its numbers of ranks.
        communicator: MPI.Intracomm = role(request.config).communicator(request.node)
        return communicator
