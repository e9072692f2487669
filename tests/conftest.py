"""What `make test` leaves to `make test-all`, and what tests on ranks have in common."""

from __future__ import annotations

import atexit
import gc
import os
import re
import runpy
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import redirect_stderr, redirect_stdout
from io import StringIO
from logging import captureWarnings, getLogger
from pathlib import Path
from subprocess import CompletedProcess
from typing import TYPE_CHECKING

import pytest

from hpcdl.testing.asked import counts
from hpcdl_pytest import is_rank
from hpcdl_pytest_marks import ranks_mark, ranks_of

if TYPE_CHECKING:
    from mpi4py import MPI

os.environ["HPCDL_TUNING"] = "0"  # else the user's own table would change what is tested

if not {"PRTE_MCA_prte_tmpdir_base", "MPIEXEC"} & os.environ.keys():
    # Open MPI does not start where a killed mpiexec of an earlier run has left the session directory of its process ID.
    sessions = tempfile.mkdtemp(prefix="hpcdl-sessions-")
    os.environ.update(PRTE_MCA_prte_tmpdir_base=sessions)
    atexit.register(shutil.rmtree, sessions, ignore_errors=True)

STARTUP = str(Path(__file__).with_name("startup"))
if STARTUP not in sys.path:
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [STARTUP, os.environ.get("PYTHONPATH")]))
    runpy.run_path(f"{STARTUP}/sitecustomize.py")
    runpy.run_path(f"{STARTUP}/one_session.py")["preload"]()

if not is_rank():  # a second of each, to import what none of them uses
    from hypothesis import HealthCheck, settings

    # A law that took longer because the machine was busy is no law that failed.
    settings.register_profile("hpcdl", deadline=None, suppress_health_check=[HealthCheck.too_slow])
    settings.load_profile("hpcdl")

QUICK_RANKS = (2, 3)
TRAINING = re.compile(
    r"tests/(train|torch|compress|finetune)/|tests/mpi/(train|torch|compress|sgd|horovod)/(?!test_torch_backend)"
)
"""The files that train. They take most of the time, so `make test` runs only the first case of each of their tests."""
CORE = re.compile(r"tests/(releases|collectives|compile|kernel|comm)/|tests/mpi/(api|comm|runtime)/")
"""The files of which `--one-case` leaves nothing out."""
FIRST_CASE = "first_case_in_ci"
RECORD = None if is_rank() else os.environ.get("TEST_RECORD")
LEFT_OUT = pytest.StashKey[int]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--all", action="store_true", help="also run the tests marked thorough, and on 1 to 8 ranks")
    parser.addoption("--rest", action="store_true", help="run only the tests that --all adds")
    parser.addoption("--ci", action="store_true", help="leave out the exhaustive cases, as CI does")
    parser.addoption("--one-case", action="store_true", help="outside the core, run one case of each test function")
    parser.addoption("--prefer-ranks", type=int, metavar="N", help="run each test on N ranks instead, if it takes N")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "thorough: left to make test-all, as are all tests on other than 2 or 3 ranks")
    config.addinivalue_line("markers", "exhaustive: thorough, and in CI only if its function has no other case")
    config.addinivalue_line("markers", "first_case_in_ci: CI leaves its other cases to make test-all")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if is_rank():
        return
    chosen = cases_of_ci(items) if config.option.ci else set(items)
    quick = set()
    if not config.option.all:
        quick = {item for item in items if not is_thorough(item)}
        quick -= later_cases([item for item in items if item in quick], config.args)
        chosen = chosen - quick if config.option.rest else chosen & quick
    if config.option.one_case:
        covered = chosen | quick if config.option.rest else chosen  # make test has run the quick ones
        outer = [item for item in items if item in covered and not CORE.match(item.nodeid)]
        chosen -= all_but_first(sorted(outer, key=lambda item: (item not in quick, ranks_of(item) == 1)))
    if count := config.option.prefer_ranks:
        preferred = {without_ranks(item): item for item in items if ranks_of(item) == count}
        chosen = {preferred.get(without_ranks(item), item) for item in chosen}
    if not config.option.rest:
        config.stash[LEFT_OUT] = len(items) - len(chosen)
    config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
    items[:] = [item for item in items if item in chosen]


def cases_of_ci(items: list[pytest.Item]) -> set[pytest.Item]:
    """Return the cases that are not exhaustive, and at least one of each function, on several ranks if it has one."""
    ordered = sorted(items, key=lambda item: (is_exhaustive(item), ranks_of(item) == 1))
    return set(items) - {
        item for item in all_but_first(ordered) if is_exhaustive(item) or item.get_closest_marker(FIRST_CASE)
    }


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Record what has run, for the last step of CI."""
    if RECORD and (report.when == "call" or report.skipped):
        with open(RECORD, "a", encoding="utf-8") as record:
            record.write(f"{report.outcome} {report.duration:.2f} {report.nodeid}\n")


def without_ranks(item: pytest.Item) -> str:
    return re.sub(r"\bnp\d+\b", "", item.nodeid)


def later_cases(items: list[pytest.Item], arguments: list[str]) -> set[pytest.Item]:
    """All but the first case of each test that trains, unless its file was asked for by name."""
    named = {Path(each.partition("::")[0]).name for each in arguments}
    return all_but_first([item for item in items if TRAINING.match(item.nodeid) and item.path.name not in named])


def all_but_first(items: list[pytest.Item]) -> set[pytest.Item]:
    first = {}
    return {item for item in items if first.setdefault(item.nodeid.partition("[")[0], item) is not item}


def pytest_collection_finish() -> None:
    # Ranks run meanwhile, and torch's threads would spin for a core at each small operation.
    if not is_rank() and (torch := sys.modules.get("torch")):
        torch.set_num_threads(1)
    # A full collection would scan all that was imported, for about a second: in tests, and several times at exit.
    gc.collect()
    gc.freeze()


def is_thorough(item: pytest.Item) -> bool:
    # Only make cluster-test can run SLURM's jobs, so it takes the exhaustive ones too.
    left = "HPCDL_TEST_CLUSTER" not in os.environ if "cluster" in item.path.parts else is_exhaustive(item)
    if left or item.get_closest_marker("thorough") or ranks_of(item) not in (0, *QUICK_RANKS):
        return True
    return hasattr(getattr(item, "module", None), "torch") and runs_on_similar_ranks(item)


def is_exhaustive(item: pytest.Item) -> bool:
    return bool(item.get_closest_marker("exhaustive") or (TRAINING.match(item.nodeid) and runs_on_similar_ranks(item)))


def runs_on_similar_ranks(item: pytest.Item) -> bool:
    """Training is slow, and takes the same branches on these numbers of ranks. The collectives do not."""
    similar = {2: 3, 7: 5, 8: 4}.get(ranks_of(item))
    return similar is not None and similar in counts(item.config, ranks_mark(item))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if left := config.stash.get(LEFT_OUT, 0):
        terminalreporter.write_line(f"{left:,} more: make test-all")


@pytest.fixture
def command(comm: MPI.Intracomm) -> Iterator[Callable[..., CompletedProcess[str]]]:
    """hpcdl's commands on the ranks that are here already: command("train", "--epochs", "1").

    What it gives is the same on all ranks: the worst status, and what all ranks have printed, in their order. What
    ends the job, or is about signals, variables or the launcher, needs a start of its own.
    """
    from hpcdl.cli.main import main

    loggers = [(one, one.handlers[:], one.level, one.propagate) for one in map(getLogger, ("hpcdl", "py.warnings"))]

    def run(*words: object) -> CompletedProcess[str]:
        out, err = StringIO(), StringIO()
        with redirect_stdout(out), redirect_stderr(err):
            try:
                status = main([str(word) for word in words])
            except SystemExit as end:  # as --help does
                status = int(end.code or 0)
        every = comm.allgather((status, out.getvalue(), err.getvalue()))
        return CompletedProcess(words, max(s for s, _, _ in every), *("".join(e[i] for e in every) for i in (1, 2)))

    yield run
    captureWarnings(False)
    for one, handlers, level, propagate in loggers:  # else what later tests log would go the commands' way
        one.handlers, one.level, one.propagate = handlers, level, propagate


@pytest.fixture(autouse=True)
def no_spare_queues() -> None:
    """Else a test's communicators would get the shared memory of another test's, and allocate none."""
    if queues := sys.modules.get("hpcdl.comm.queues"):
        queues.offer()


@pytest.fixture
def folder(comm: MPI.Intracomm, tmp_path: Path) -> Path:
    """One empty folder for all ranks."""
    return comm.bcast(tmp_path)
