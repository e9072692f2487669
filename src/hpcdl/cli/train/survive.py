"""Train in the fault-tolerant modes, where each process exits independently and may replace a failed rank."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from hpcdl.cli.collective_errors import Refused, complain
from hpcdl.cli.train.launch import build, load
from hpcdl.utils.logs import configure

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.cli.train.argv import CommandLine
    from hpcdl.cli.train.resolve import Request
    from hpcdl.train.loop import Run
    from hpcdl.train.strategies.survive import AmongSurvivors
    from hpcdl.train.task.definition import Task


def run_surviving(comm: MPI.Intracomm, request: Request, task: Task) -> int:
    """Train with --survive on a rank that the launcher started, as opposed to a later replacement of a failed one.

    Each rank exits by itself at the end, without waiting for the others. Invalid options raise Refused instead.
    """
    from hpcdl.cli.train.first_step import FirstStep  # imports torch

    strategies: list[AmongSurvivors] = []

    def make_strategy(config: Any) -> AmongSurvivors:
        """Create the fault-tolerant strategy, and remember it so that it can be closed if setup fails."""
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
    """Join the surviving ranks as a replacement, receive their training state, train, and then exit the process.

    The surviving ranks have spawned this process with their command line, `line`. `early` is a preliminary parse of it,
    made before the user's task is loaded; `load` returns the final one, `request`.
    """
    try:
        from hpcdl.survive import Survivors

        survivors = Survivors.join(faults=early.user_options.get("fault", ()))
        configure(survivors)  # type: ignore[arg-type]
        from hpcdl.train.ranks.members import handed_over

        state = handed_over(survivors)
        request, task = load(comm, line, early, threads=state["threads"])
        strategy_class = request.config.mode.strategy_class()
        run = build(comm, request, task, lambda config: strategy_class(task, config, survivors, handed=state))
    except BaseException as error:
        return _exit_alone(error)
    return fit_alone(run, request.compare)


def fit_alone(run: Run, compares: bool = False) -> int:
    """Train with the other ranks in a fault-tolerant mode, then exit this process on its own, also after an error.

    It does not wait for the others, since some may be dead, and an error here must not abort them. With `compares`
    (--compare), the speed-up over a single rank is measured after the training.
    """
    try:
        _fit_and_leave(run, compares)
    except BaseException as error:
        return _exit_alone(error)


def _exit_alone(error: BaseException) -> int:
    """Exit only this rank, through the exception hook. An error that reached `hpcdl.cli.main` would abort all ranks."""
    sys.excepthook(type(error), error, error.__traceback__)
    return 1  # not reached: the hook that hpcdl.survive installs exits the process


def _fit_and_leave(run: Run, compares: bool) -> NoReturn:
    """Train, and exit this process with the run's status, without waiting for the other ranks.

    With --survive, first run --compare if `compares`, close the group of survivors, and write the --status file on the
    main rank.
    """
    from hpcdl.survive import leave

    strategy: Any = run.strategy
    status = run.fit(check=False).status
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
