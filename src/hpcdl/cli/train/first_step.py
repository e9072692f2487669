"""An error of the task before a run's first step is over: one message, in place of a traceback from each rank."""

from __future__ import annotations

import logging
import sys
import time
from types import TracebackType
from typing import TYPE_CHECKING

from hpcdl.cli.agreed import Refused, complain
from hpcdl.comm.errors import any_problem
from hpcdl.comm.waits import waiting, watched
from hpcdl.diagnostics.ends import wait_until_read
from hpcdl.logs import logger, speaker
from hpcdl.train.callbacks import Callback
from hpcdl.train.config.modes import ServedConfig
from hpcdl.train.task.checks import recurring_error
from hpcdl.train.task.mistakes import explain

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.callbacks.base import RunState
    from hpcdl.train.progress import StepResult
    from hpcdl.train.task.definition import Task

TRACEBACK_HINT = "PYTHONDEVMODE=1 shows the whole traceback"
PATIENCE_S, TURN_S, TURNS = 3.0, 0.2, 25
"""How long a rank that has failed waits for the others to fail too. Later ranks wait longer, so that one reports."""


class FirstStep(Callback):
    """A context around a run, and one of its callbacks. Inside, a task's first error is Refused on all ranks.

    If only some ranks fail, the first of them prints the message and ends the job.
    """

    def __init__(self, comm: MPI.Intracomm, task: Task) -> None:
        self._comm = comm
        self._task = task
        self._is_inactive = bool(sys.flags.dev_mode)
        self._deferred_notes: list[logging.LogRecord] = []

    def __enter__(self) -> FirstStep:
        with waiting(self._comm, "Dup"):
            self._error_comm = self._comm.Dup()  # the ranks that have not failed may be in a collective of `comm`
        logger.addFilter(self._defer_note)
        return self

    def on_setup(self, run: RunState) -> None:
        """Keep out where a rank may fail alone, or does not hear of the first step. Refuse a sure mistake first."""
        strategy = run.strategy
        if strategy.fails_alone or isinstance(run.config.mode, ServedConfig):
            is_suspect = self._comm.rank == 0 and strategy.loss.failed_check and not self._is_inactive
            error = recurring_error(self._task, strategy.model, strategy.batches) if is_suspect else None
            if text := watched(self._comm).bcast(error and explain(error, self._task)):
                raise Refused(f"{text}\n{TRACEBACK_HINT}")
        if strategy.fails_alone or not strategy.runs_callbacks:
            self._deactivate()

    def on_step(self, run: RunState, result: StepResult) -> None:
        """From now on an error has its traceback."""
        if not self._is_inactive:
            self._deactivate()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        logger.removeFilter(self._defer_note)
        try:
            if error and not self._is_inactive and (text := explain(error, self._task)):
                raise Refused(self._agree_or_abort(f"{text}\n{TRACEBACK_HINT}")) from error
        finally:
            self._error_comm.Free()

    def _defer_note(self, record: logging.LogRecord) -> bool:
        """Keep back the start-up check's note of an error, which the first step will most likely raise again."""
        is_deferred = not self._is_inactive and hasattr(record, "may_recur")
        if is_deferred:
            self._deferred_notes.append(record)
        return not is_deferred

    def _deactivate(self) -> None:
        self._is_inactive = True
        while self._deferred_notes:
            logger.handle(self._deferred_notes.pop(0))

    def _agree_or_abort(self, text: str) -> str:
        """Return the message once all ranks have failed. If they do not, end the job."""
        comm = self._comm
        all_failed = self._error_comm.Ibarrier()
        deadline = time.monotonic() + PATIENCE_S + TURN_S * min(comm.rank, TURNS)
        while not all_failed.Test():
            if time.monotonic() > deadline:
                complain(None, f"{speaker(comm)}{text}")
                wait_until_read()
                comm.Abort(2)
            time.sleep(0.001)
        return any_problem(self._error_comm, text) or text
