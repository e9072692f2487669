"""The pytest plugin that runs tests on several MPI ranks. It imports hpcdl only once a test needs ranks."""

from __future__ import annotations

import faulthandler
import inspect
import os
import re
import sys
from collections.abc import Generator
from contextlib import nullcontext
from importlib.util import find_spec
from io import StringIO
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from hpcdl_plugins import pytest_private as private
from hpcdl_plugins import pytest_signs as signs
from hpcdl_plugins.pytest_marks import (
    FOLDER,
    HAS_RANKS,
    INITIAL_PATH,
    MARK,
    RANKS_PARAMETER,
    ROLE,
    SIZE_IN_ID,
    START_LIMIT_S,
    UNCOLLECTED,
    has_other_ranks_mark,
    ranks_mark,
    ranks_of,
)

if TYPE_CHECKING:
    from mpi4py import MPI

RANK_VARIABLES = ("PMI_RANK", "PMIX_RANK", "OMPI_COMM_WORLD_RANK", "MV2_COMM_WORLD_RANK")
"""The variables in which launchers pass a process its rank. Not SLURM_PROCID, which a batch script has too."""
IS_SUPPORTED = hasattr(pytest, "DoctestItem") and "wrapper" in inspect.signature(pytest.hookimpl).parameters
"""Whether pytest and pluggy are new enough. With older ones, only the tests that need ranks fail."""
TOO_OLD = "tests on MPI ranks need pytest 7.4 and pluggy 1.2 or newer: pip install --upgrade pytest pluggy"


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    """Add the ini keys for tests on MPI ranks, and the fixture `comm`, unless another plugin has defined them.

    A plugin that is loaded later and defines the same names overrides these.
    """
    if not signs.others_provide_comm(pluginmanager):
        pluginmanager.register(Fixtures(), signs.FIXTURES_PLUGIN)
    keys: list[tuple[str, str, Any, Any]] = [
        ("ranks", "numbers of ranks for tests that take comm and have no ranks mark, such as 1 2 3", None, "2"),
        ("ranks_ahead", "start the tests on ranks while the other tests are still running", "bool", False),
        ("ranks_collect", "ask the ranks for their tests; false if a single process finds the same", "bool", True),
        ("ranks_jobs", "with ranks_ahead, how many numbers of ranks are tested at the same time", None, "1"),
        ("ranks_timeout", "timeout in seconds of a test on ranks that has no timeout mark (default: 60)", None, ""),
    ]
    for name, text, kind, default in keys:
        if not private.has_setting(parser, name):
            parser.addini(name, text, kind, default)


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Note the import path for the ranks, before pytest adds the folders of conftest files and tests.

    A listing job may have to leave the project's clean-up to the starter.
    """
    if IS_SUPPORTED:
        early_config.stash[INITIAL_PATH] = [*sys.path]
    if FOLDER in os.environ:
        from hpcdl_plugins.pytest_clean_up import NO_CLEAN_UP, EarlyExit

        if Path(os.environ[FOLDER], NO_CLEAN_UP).exists():
            early_config.pluginmanager.register(EarlyExit(early_config), NO_CLEAN_UP)


@pytest.hookimpl(tryfirst=True)  # other plugins and conftest files read the options when they are configured
def pytest_configure(config: pytest.Config) -> None:
    """Register the marks. In a rank, adopt the options of the pytest process that has started it."""
    config.addinivalue_line("markers", MARK)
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
    if is_muted and (writer := private.terminal_writer(config)):
        config.pluginmanager.register(OutputBuffer(config, writer), "hpcdl-output")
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


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> Generator[None, bool | None, bool | None]:
    """Note what a conftest.py ignores here. It may decide that by the number of ranks."""
    is_ignored = yield
    if is_ignored and not is_rank() and not signs.is_excluded_by_options(collection_path, config):
        for path in [collection_path] if collection_path.suffix == ".py" else collection_path.rglob("*.py"):
            if signs.names_mark(path, config):
                role(config).discovery.note_ignored(path, collection_path.parent)
            else:
                warn_of_hidden_tests(path, config, {})
    return is_ignored


def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Parametrize unittest methods and doctests, which pytest does not, and let the starter see each report."""
    config = collector.config
    # With --lf a rank skips files by its own cache, which other nodes may lack. All must start MPI, or none.
    skips_files = getattr(config.option, "lf", False) and isinstance(collector, pytest.Module)
    if skips_files and is_rank() and signs.may_use_ranks(collector) and find_spec("mpi4py"):
        role(config)
    try:
        report = yield
    except SystemExit:
        if is_rank() and signs.may_use_ranks(collector):
            role(config)
        raise
    if not report.passed and is_rank():
        config.stash.setdefault(UNCOLLECTED, {})[str(collector.path)] = report
        # Other ranks may have collected this file and be waiting in MPI_Init, so this one must call it too, as `role`
        # does. A skipped file counts only if mpi4py is installed: its absence may be why it skips.
        if signs.may_use_ranks(collector) and (report.failed or find_spec("mpi4py")):
            role(config)
    if isinstance(collector, pytest.Session):  # it repeats the tests that are named in the arguments
        names_ranks = private.unmatched_arguments(collector) and any(
            re.search(SIZE_IN_ID, each) for each in config.args
        )
        if (ROLE in config.stash or names_ranks) and not is_rank():
            role(config).discovery.postpone_missing_names(collector)
        return report
    collected: list[pytest.Item | pytest.Collector] = []
    for node in report.result:
        fixtures = getattr(node, "fixturenames", ())  # a doctest has none before pytest 8
        if isinstance(node, private.TestCaseFunction | pytest.DoctestItem) and (
            ranks_mark(node) or RANKS_PARAMETER in fixtures
        ):
            counts = role(config).counts(ranks_mark(node))
            from hpcdl.testing.testcase import on_ranks

            collected += [on_ranks(node, count) for count in counts]
        else:
            collected.append(node)
    report.result = collected
    if is_rank():
        return report
    if type(collector) is pytest.Module:
        report = note_file(collector, report)
    if ROLE in config.stash:
        role(config).discovery.note_nodes([collector, *report.result])
    return report


@pytest.hookimpl(optionalhook=True, tryfirst=True)
def pytest_testnodedown(node: Any) -> None:
    """Keep the snapshots of tests on ranks also in the controller of pytest-xdist, which collects nothing."""
    if getattr(node, "workeroutput", {}).get(HAS_RANKS):
        from hpcdl.testing.snapshots import keep_unused

        keep_unused(node.config)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_call(item: pytest.Item) -> None:
    """Fail a test that has the mark `ranks`, and is about to run on another number of ranks than it names.

    That happens if the mark is in a place where collection did not see it, so the test was not parametrized.
    """
    if mark := ranks_mark(item):
        if not IS_SUPPORTED:
            pytest.fail(TOO_OLD, pytrace=False)
        from hpcdl.testing.requirements import counts

        size = ranks_of(item)
        if not size and is_rank():
            from mpi4py import MPI

            size = MPI.COMM_WORLD.size
        if size not in (sizes := counts(item.config, mark)):
            pytest.fail(
                f"{item.name} cannot run on {' or '.join(map(str, sizes))} ranks: put the mark ranks on a test "
                "function or method, its class or its module; not on a parameter, and not from a hook",
                pytrace=False,
            )


if IS_SUPPORTED:
    pytest.hookimpl(wrapper=True)(pytest_ignore_collect)
    pytest.hookimpl(wrapper=True)(pytest_make_collect_report)
else:
    del pytest_sessionstart, pytest_generate_tests, pytest_ignore_collect, pytest_make_collect_report


class OutputBuffer:
    """Holds back what a rank writes to the terminal. If no test uses ranks, each process prints its own after all."""

    def __init__(self, config: pytest.Config, writer: Any) -> None:
        self.config = config
        self.writer = writer
        self.buffer = StringIO()
        self.terminal = private.swap_file(writer, self.buffer)

    def release(self) -> None:
        """Print the buffer and stop buffering, unless this rank reports through rank 0 or a starter."""
        if ROLE in self.config.stash:
            return
        self.config.pluginmanager.unregister(self)
        if (file := private.swap_file(self.writer, self.terminal)) is not self.buffer:
            private.swap_file(self.writer, file)  # the project has redirected the terminal itself
        self.writer.write(self.buffer.getvalue())

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_finish(self) -> None:
        """By now it is known whether a test uses ranks."""
        self.release()

    @pytest.hookimpl(tryfirst=True)
    def pytest_internalerror(self) -> None:
        """Let the terminal show an error, such as that MPI cannot be loaded."""
        self.release()

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionfinish(self) -> None:
        """This is for a process that never finishes a collection, such as the controller of pytest-xdist."""
        self.release()


def note_file(file: pytest.Module, report: pytest.CollectReport) -> pytest.CollectReport:
    """Tell the starter of a file that names the mark. Return the report to use."""
    marks = [] if has_other_ranks_mark(file.config) else signs.module_marks(file, report)
    if signs.names_mark(file.path, file.config) or (marks and find_spec("mpi4py")):
        report = role(file.config).discovery.note_file(file, report, marks)
    elif private.is_imported(file):
        warn_of_hidden_tests(file.path, file.config, vars(file.obj))
    elif report.skipped and "could not import" not in report.longreprtext:  # ranks would lack that module too
        warn_of_hidden_tests(file.path, file.config, {})
    return report


def warn_of_hidden_tests(path: Path, config: pytest.Config, variables: dict[str, object]) -> None:
    """Warn if a file that no rank will import has tests for ranks. `variables` are what it has defined here."""
    if config.getini("ranks_collect") and signs.hides_tests_of_comm(path, config, variables):
        from hpcdl.testing.events import warn

        remedy = "add pytestmark = pytest.mark.ranks(n), above any pytest.skip"
        warn(f"{remedy}: one process sees none of this file's tests that take comm, so they do not run", str(path))


def is_rank() -> bool:
    """Return whether a launcher has started this process as a rank, judged by the environment alone."""
    # A parent pytest sets FOLDER for its ranks; mpiexec and srun set one of RANK_VARIABLES.
    return FOLDER in os.environ or any(name in os.environ for name in RANK_VARIABLES)


def role(config: pytest.Config) -> Any:
    """Return the plugin for this process, a `Rank` or a `Starter`. The first call creates and registers it.

    A `Rank` runs tests as one rank of an MPI job. A `Starter`, in an ordinary pytest process, launches mpiexec for the
    tests that need ranks.
    """
    if not IS_SUPPORTED:
        pytest.fail(TOO_OLD, pytrace=False)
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
