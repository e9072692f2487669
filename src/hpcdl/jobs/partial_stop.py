"""A job of which only some ranks have stopped. The others may be saving, or wait for those in a call of mpi4py's.

Nobody can tell which, so they are never ended from here.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import cache
from math import inf

from hpcdl.errors import format_by_rank
from hpcdl.jobs import job
from hpcdl.jobs.job_report import STOPPED
from hpcdl.jobs.outcome import UNSAVED_AT_LIMIT, Outcome
from hpcdl.jobs.report import Collector
from hpcdl.jobs.requeue import Requeuer

SETTLED_S = 1.0
"""Ranks that stop within this time of each other get no line in the log."""
REQUEUE_S = 10.0
"""How long before SLURM's SIGKILL the job is queued again."""


class PartialStop:
    """Logs who has stopped and who has not, and requeues the job if SLURM is about to kill it at its limit."""

    def __init__(self, collector: Collector, requeuer: Requeuer, may_requeue: Callable[[], bool]) -> None:
        """`may_requeue` says whether SLURM's SIGTERM was for the time limit, and that is a reason to requeue."""
        self.is_queued = False
        self._collector, self._requeuer, self._may_requeue = collector, requeuer, may_requeue
        self._stopped: list[bool] = []
        self._log_at = self._terminated_at = inf
        self._kill_wait_s = cache(job.kill_wait_s)

    def note_sigterm(self) -> None:
        """Record that SLURM may have begun to end the job."""
        self._terminated_at = time.monotonic()

    def check(self) -> None:
        """Do what is due. Call it regularly while the launcher runs."""
        self._log_stopped_ranks()
        self._requeue_before_kill()

    def _log_stopped_ranks(self) -> None:
        stopped = self._collector.stopped_ranks()
        now = time.monotonic()
        if stopped != self._stopped:
            self._stopped = stopped
            self._log_at = now + SETTLED_S
        if all(stopped) or not any(stopped):
            return
        if now >= self._log_at:
            self._log_at = inf
            table = format_by_rank(["stopped" if has_stopped else "not stopped" for has_stopped in stopped])
            job.note(f"{'; '.join(map(str.strip, table.splitlines()))}. The job waits for all, until its time limit")

    def _requeue_before_kill(self) -> None:
        if self._terminated_at == inf or self.is_queued or not self._collector.is_stopping():
            return
        killed_at = self._terminated_at + self._kill_wait_s()
        if time.monotonic() < killed_at - REQUEUE_S:
            return
        self._terminated_at = inf
        if self._may_requeue():
            job.warn(UNSAVED_AT_LIMIT)
            outcome = Outcome(STOPPED, requeue=True, is_confirmed=False)
            self.is_queued = self._requeuer.requeue(outcome, lambda: time.monotonic() > killed_at + REQUEUE_S)
            if self.is_queued:
                job.note("the job is queued again")
