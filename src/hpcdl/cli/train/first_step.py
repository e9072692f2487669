"""Report a task's error before the end of the first step as one short message, instead of a traceback per rank."""

from __future__ import annotations

import sys
import time
from types import TracebackType
from typing import TYPE_CHECKING

from hpcdl.cli.collective_errors import Refused, complain
from hpcdl.comm.errors import any_problem
from hpcdl.comm.waits import waiting, watched
from hpcdl.diagnostics.job_abort import wait_until_read
from hpcdl.train.callbacks import Callback
from hpcdl.train.config.modes import ServedConfig
from hpcdl.train.task.mistakes import explain
from hpcdl.utils.logs import speaker

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.callbacks.base import RunState
    from hpcdl.train.progress import StepResult
    from hpcdl.train.task.definition import Task

TRACEBACK_HINT = "PYTHONDEVMODE=1 shows the whole traceback"
PATIENCE_S, TURN_S, TURNS = 3.0, 0.2, 25
"""How long a rank that has failed waits for the others to fail too. Later ranks wait longer, so that one reports."""


class FirstStep(Callback):
    """A context manager and callback that turns a task's error into Refused, until the first step has finished.

    If only some ranks fail, the lowest of them prints the message and aborts the job. Python's development mode
    disables this, to show the full traceback.
    """

    def __init__(self, comm: MPI.Intracomm, task: Task) -> None:
        """Prepare to turn an early error of the task's code into a short message, except in Python's dev mode."""
        self._comm = comm
        self._task = task
        self._is_inactive = bool(sys.flags.dev_mode)

    def __enter__(self) -> FirstStep:
        """Create a separate communicator for agreeing on errors."""
        with waiting(self._comm, "Dup"):
            self._error_comm = self._comm.Dup()  # the ranks that have not failed may be in a collective of `comm`
        return self

    def on_setup(self, run: RunState) -> None:
        """Report a broken loss function before training, in modes where the ranks could not agree on its error later.

        Those are fault tolerance (`fails_alone`) and parameter servers. If the loss has shown a programming error
        in its check, all ranks raise Refused with a short message.
        """
        strategy = run.strategy
        fails_apart = strategy.fails_alone or isinstance(run.config.mode, ServedConfig)
        if fails_apart and (text := watched(self._comm).bcast(None if self._is_inactive else strategy.loss.mistake)):
            raise Refused(f"{text}\n{TRACEBACK_HINT}")
        # Stop turning errors into short messages (set `_is_inactive`) where other ranks may be dead, or where
        # `on_step`, which normally stops it, is never called.
        if strategy.fails_alone or not strategy.runs_callbacks:
            self._is_inactive = True

    def on_step(self, run: RunState, result: StepResult) -> None:
        """Stop intercepting errors after the first step, so that later ones show their traceback."""
        self._is_inactive = True

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Replace an early error of the task's code by Refused with a short explanation. Other errors propagate."""
        try:
            if error and not self._is_inactive and (text := explain(error, self._task)):
                raise Refused(self._agree_or_abort(f"{text}\n{TRACEBACK_HINT}")) from error
        finally:
            self._error_comm.Free()

    def _agree_or_abort(self, text: str) -> str:
        """Wait until all ranks have failed too, and return one error message for all of them.

        If they have not within a few seconds, print `text` and abort the job. Higher ranks wait longer, so that
        normally only one rank prints.
        """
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
