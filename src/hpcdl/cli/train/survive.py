"""The life of a process where ranks may fail: it ends on its own, and may have replaced a failed one."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from hpcdl.cli.agreed import Refused, complain
from hpcdl.cli.train.launch import build, load
from hpcdl.logs import configure

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.cli.train.resolve import Request
    from hpcdl.cli.train.words import CommandLine
    from hpcdl.train.loop import Run
    from hpcdl.train.strategies.survive import AmongSurvivors
    from hpcdl.train.task.definition import Task


def has_parent() -> bool:
    """Return whether other ranks have started this process."""
    from mpi4py import MPI

    return bool(MPI.Comm.Get_parent() != MPI.COMM_NULL)


def run_surviving(comm: MPI.Intracomm, request: Request, task: Task) -> int:
    """Train as one of the first ranks of a run with --survive. This ends the process, unless it raises Refused."""
    from hpcdl.cli.train.first_step import FirstStep  # imports torch

    strategies: list[AmongSurvivors] = []

    def make_strategy(config: Any) -> AmongSurvivors:
        strategies.append(config.mode.strategy_class()(task, config, comm))
        return strategies[0]

    try:
        with FirstStep(comm, task) as first_step:
            run = build(comm, request, task, make_strategy, watchers=[first_step])
    except Refused:
        for strategy in strategies:
            strategy.survivors.close()
        raise
    return fit_alone(run, request.compare)


def join(comm: MPI.Intracomm, line: CommandLine, early: Request) -> int:
    """Train in place of a failed rank, in a process that the others have started with their command line."""

    def train() -> NoReturn:
        from hpcdl.survive import Survivors

        survivors = Survivors.join(faults=early.given.get("fault", ()))
        configure(survivors)  # type: ignore[arg-type]
        from hpcdl.train.strategies.survive import handed_over

        state = handed_over(survivors)
        request, task = load(comm, line, early, threads=state["threads"])
        strategy_class = request.config.mode.strategy_class()
        run = build(comm, request, task, lambda config: strategy_class(task, config, survivors, handed=state))
        _fit_and_leave(run, request.compare)

    return _exit_alone_on_error(train)


def fit_alone(run: Run, compares: bool = False) -> int:
    """Train to the end, and end this process without waiting for the others."""
    return _exit_alone_on_error(partial(_fit_and_leave, run, compares))


def _exit_alone_on_error(train: Callable[[], NoReturn]) -> int:
    """Let an exception end only this rank: hpcdl.cli.main would end them all."""
    try:
        train()
    except BaseException as error:
        sys.excepthook(type(error), error, error.__traceback__)
    return 1  # not reached: that hook is hpcdl.survive's


def _fit_and_leave(run: Run, compares: bool) -> NoReturn:
    from hpcdl.survive import leave

    strategy: Any = run.strategy
    status = run.fit().status
    file = getattr(run.config.mode, "status", None)
    if hasattr(strategy, "survivors"):
        if compares and status == 0:
            from hpcdl.cli.train.compare import compare_survivors

            compare_survivors(run)
        strategy.survivors.close()
        if file and run.is_main and not strategy.failed:
            try:
                Path(file).write_text(f"{status}\n")
            except OSError as error:
                complain(None, f"--status {file}: {error.strerror}")
                status = 1
    leave(status)
