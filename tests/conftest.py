"""The selection of cases, the state that each test starts with, and the fixtures that all folders share."""

from __future__ import annotations

import atexit
import gc
import os
import random
import runpy
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, redirect_stderr, redirect_stdout
from datetime import timedelta
from functools import cache
from io import StringIO
from itertools import count
from logging import captureWarnings, getLogger
from pathlib import Path
from subprocess import CompletedProcess
from typing import TYPE_CHECKING, Any

import cpu
import mpi4py
import numpy
import pytest
import sample
import tiers
from limits import HANG_S
from startup import fork_server

from hpcdl_plugins.pytest_marks import ranks_of
from hpcdl_plugins.pytest_plugin import is_rank

if TYPE_CHECKING:
    from mpi4py import MPI

os.environ["HPCDL_TUNING"] = "0"  # else the user's own table would change what is tested

if not {"PRTE_MCA_prte_tmpdir_base", "MPIEXEC"} & os.environ.keys():
    # Open MPI does not start where a killed mpiexec of an earlier run has left the session directory of its process ID.
    sessions = tempfile.mkdtemp(prefix="hpcdl-sessions-")
    os.environ.update(PRTE_MCA_prte_tmpdir_base=sessions)
    atexit.register(shutil.rmtree, sessions, ignore_errors=True)

STARTUP = str(Path(__file__).parent / "tools" / "startup")
if STARTUP not in sys.path:
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [STARTUP, os.environ.get("PYTHONPATH")]))
    runpy.run_path(f"{STARTUP}/sitecustomize.py")
    runpy.run_path(f"{STARTUP}/one_session.py")["preload"]()

if not is_rank():  # a second of each, to import what none of them uses
    from hypothesis import HealthCheck, settings

    # A law that took longer because the machine was busy is no law that failed.
    settings.register_profile("hpcdl", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=True)
    settings.load_profile("hpcdl")

RECORD = None if is_rank() else os.environ.pop("TEST_RECORD", None)
SAMPLE_SEED = None if is_rank() else os.environ.pop("TEST_SAMPLE", None)
IS_REPEAT = not is_rank() and bool(os.environ.pop("TEST_REPEAT", None))
PROCESSES = cpu.Tree(int(os.environ.pop(cpu.ROOT, os.getpid())))
LEFT_OUT = pytest.StashKey[int]()
CASES_OF_CI = pytest.StashKey[set[str]]()
SERVERS = ExitStack()


def pytest_addoption(parser: pytest.Parser) -> None:
    every = ",".join(tiers.TIERS)
    parser.addoption("--tiers", default="quick", help=f"which cases run: some of {every} (default: quick)")
    parser.addoption("--all", action="store_const", dest="tiers", const=every, help=f"short for --tiers={every}")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "thorough(only=ids, but=ids): runs in CI, but not in make test")
    config.addinivalue_line("markers", "exhaustive(only=ids, but=ids): runs only in make test-all")
    config.addinivalue_line("markers", "real_start(only=ids, but=ids): the programs that it starts are no forks")
    if not is_rank():
        config.option.test_record = RECORD  # the plugin passes all options to the ranks
        config.add_cleanup(SERVERS.close)
        if fork_server.FOLDER not in os.environ:
            os.environ.update(forks_of(sys.executable))


@cache
def forks_of(python: str) -> dict[str, str]:
    """Start the fork servers of a Python, and return their variables. Another launcher may use other hosts."""
    can_fork = sys.platform == "linux" and "MPIEXEC" not in os.environ
    return SERVERS.enter_context(fork_server.serving(python)) if can_fork else {}


def pytest_collection() -> None:
    gc.disable()  # almost all that is created until pytest_collection_finish stays


def pytest_itemcollected(item: pytest.Item) -> None:
    # A little later than the limits inside the test, whose errors show the output of what hangs.
    item.add_marker(pytest.mark.timeout(1.1 * HANG_S))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if is_rank():
        return
    wanted, tier = tiers.parse(config.option.tiers), {item: tiers.tier_of(item) for item in items}
    record(*(f"{tier[item]} 0 {item.nodeid}" for item in items))
    if not any("::" in each for each in config.args):
        record(*(f"stale 0 {each}" for each in tiers.stale_ids(items)))
    config.hook.pytest_deselected(items=[item for item in items if tier[item] not in wanted])
    items[:] = [item for item in items if tier[item] in wanted]
    if "quick" in wanted:
        config.stash[LEFT_OUT] = len(tier) - len(items)
    config.stash[CASES_OF_CI] = {item.nodeid for item in tier if tier[item] != "exhaustive"}


@pytest.hookimpl(specname="pytest_collection_modifyitems", trylast=True)
def pytest_sample_exhaustive_cases(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep a covering sample of the exhaustive cases that -k and -m have left, and of a repeat only a share."""
    if not SAMPLE_SEED:
        return
    in_ci = config.stash[CASES_OF_CI]
    selected = {item.nodeid for item in items}
    kept = selected & in_ci | sample.covering(selected - in_ci, in_ci, SAMPLE_SEED)
    if IS_REPEAT:
        kept = sample.repeated(kept, SAMPLE_SEED)
    config.hook.pytest_deselected(items=[item for item in items if item.nodeid not in kept])
    items[:] = [item for item in items if item.nodeid in kept]


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.when == "call" or not report.passed:
        record(f"{report.outcome} {report.duration:.2f} {report.nodeid}")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Record a case's CPU seconds. Ranks run ahead of this process, so each records its own."""
    path = getattr(item.config.option, "test_record", None)
    if not path or (ranks_of(item) and not is_rank()):
        return (yield)
    began = cpu_seconds()
    result = yield
    record(f"cpu {max(0, cpu_seconds() - began):.2f} {item.nodeid}", path=path)
    return result


def cpu_seconds() -> float:
    if not is_rank():
        return PROCESSES.seconds()
    Path("/proc/self/comm").write_text(cpu.SHARED_RANK)
    return time.process_time() + sum(os.times()[2:4])


def record(*lines: str, path: str | None = RECORD) -> None:
    """Note what was collected and what has run, for tools/ci/ran.py."""
    if path:
        with open(path, "ab", buffering=0) as file:  # in one write: two steps run at once
            file.write("".join(f"{line}\n" for line in lines).encode())


def pytest_collection_finish() -> None:
    # Ranks run meanwhile, and torch's threads would spin for a core at each small operation.
    if not is_rank() and (torch := sys.modules.get("torch")):
        torch.set_num_threads(1)
    # A full collection would scan all that was imported, for about a second: in tests, and several times at exit.
    gc.collect()
    gc.freeze()
    gc.enable()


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
        comm.Barrier()  # a slower rank may still be looking at the files of the last command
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
def fresh_state() -> Iterator[None]:
    """Keep a test from depending on those that ran before it in this process."""
    if queues := sys.modules.get("hpcdl.comm.queues"):
        queues.offer()  # else its communicators would get another test's shared memory, and allocate none
    # The seed differs between ranks, as it does in a program that sets none.
    seed = 1000 + (sys.modules["mpi4py.MPI"].COMM_WORLD.rank if is_rank() and "mpi4py.MPI" in sys.modules else 0)
    random.seed(seed)
    numpy.random.seed(seed)
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(seed)
    variables = dict(os.environ)
    import_starts_mpi = mpi4py.rc.initialize
    yield
    mpi4py.rc.initialize = import_starts_mpi  # hpcdl simulate turns it off
    if (dist := sys.modules.get("torch.distributed")) and dist.is_initialized():  # the trainer leaves its group
        dist.destroy_process_group()
    for name in os.environ.keys() - variables.keys():
        del os.environ[name]
    os.environ.update(variables.items() - os.environ.items())


@pytest.fixture(autouse=True)
def forks(request: pytest.FixtureRequest, fresh_state: None) -> None:
    """Let the programs that a test starts be forks (startup/fork_server.py), unless it has the mark `real_start`."""
    if any(tiers.applies(request.node, **mark.kwargs) for mark in request.node.iter_markers("real_start")):
        os.environ.pop(fork_server.FOLDER, None)
        return
    os.environ["OMP_NUM_THREADS"] = "1"  # as in the servers
    if "open_mpi" in request.fixturenames and not is_rank():
        python = sys.executable
        request.getfixturevalue("open_mpi")  # which may choose another Python
        if sys.executable != python:
            os.environ.update(forks_of(sys.executable))


@pytest.fixture
def folder(comm: MPI.Intracomm, tmp_path: Path) -> Path:
    """One empty folder for all ranks."""
    return comm.bcast(tmp_path)


@pytest.fixture
def begin(comm: MPI.Intracomm, folder: Path) -> Iterator[Callable[..., Any]]:
    """Makes the group, which ends with the test at the latest: begin(), begin("gloo"), begin(size=2) of two ranks."""
    import torch.distributed as dist

    import hpcdl.torch  # noqa: F401  # makes the backend known

    numbers = count()

    def begin(backend: str = "hpcdl", rank: int = comm.rank, size: int = comm.size) -> Any:
        # Each with a file of its own, which is removed when the last rank has done with it.
        file = str(folder / f"store-{next(numbers)}")
        if rank >= size:
            return None
        store, limit = dist.FileStore(file, size), timedelta(seconds=HANG_S)
        dist.init_process_group(backend, store=store, rank=rank, world_size=size, timeout=limit)
        return dist.group.WORLD

    yield begin
    if dist.is_initialized():
        dist.destroy_process_group()


@pytest.fixture
def world(begin: Callable[..., Any]) -> Any:
    """torch.distributed's default group among the ranks of the test."""
    return begin()


@pytest.fixture
def no_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests that count a run's lines: whether it is advised on its communication depends on the machine's load."""
    pytest.importorskip("torch", reason="torch is not installed")
    monkeypatch.setattr("hpcdl.train.callbacks.communication.advice", lambda observed: [])


@pytest.fixture(autouse=True)
def fixed_routes(request: pytest.FixtureRequest) -> Iterator[None]:
    """Keep the machine's load from changing the bytes that a rank sends, except in the tests of the runtime itself."""
    with pytest.MonkeyPatch.context() as patch:
        if is_rank() and request.path.parent.name != "runtime":
            patch.setattr("hpcdl.settings.REBALANCE", False)
            patch.setattr("hpcdl.settings.CODING", False)
        yield
