"""A job of which only some ranks have stopped. The others may be saving, or wait for those in a call of mpi4py's.

Nobody can tell which, so they are never ended from here. If SLURM is about to kill them, the run is closed before that.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from functools import cache
from math import inf

from hpcdl.errors import format_by_rank
from hpcdl.jobs import job
from hpcdl.jobs.closing import Closer
from hpcdl.jobs.job_report import STOPPED
from hpcdl.jobs.outcome import CANCELLATION, LIMIT, UNSAVED_AT_LIMIT, Outcome, is_cut_off
from hpcdl.jobs.report import Collector

SETTLED_S = 1.0
"""Ranks that stop within this time of each other get no line in the log."""
REQUEUE_S = 10.0
"""How long before SLURM's SIGKILL the job is queued again."""
CLOSE_S = 2.0
"""How long before it the closing line is written otherwise. Until then the ranks may still end by themselves."""


class PartialStop:
    """Logs who has stopped and who has not, and closes the run if SLURM is about to kill its ranks."""

    def __init__(self, collector: Collector, closer: Closer, may_requeue: Callable[[], bool]) -> None:
        """`may_requeue` says whether SLURM's SIGTERM was for the time limit, and that is a reason to requeue."""
        self.terminated_at = inf
        """When the latest SIGTERM came."""
        self._collector, self._closer, self._may_requeue = collector, closer, may_requeue
        self._stopped: list[bool] = []
        self._log_at = inf
        self._is_requeue_open = self._is_closing_open = False
        self._kill_wait_s = cache(job.kill_wait_s)

    def note_sigterm(self) -> None:
        """Record that SLURM may have begun to end the job."""
        self.terminated_at = time.monotonic()
        self._is_requeue_open = self._is_closing_open = True

    def check(self) -> None:
        """Do what is due. Call it regularly while the launcher runs."""
        self._log_stopped_ranks()
        if self._is_closing_open:
            self._close_before_kill()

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

    def _close_before_kill(self) -> None:
        killed_at = self.terminated_at + self._kill_wait_s()
        left_s = killed_at - time.monotonic()
        outcome = None
        if self._is_requeue_open and left_s <= REQUEUE_S:
            self._is_requeue_open = False
            outcome = self._outcome_to_requeue()
        if not outcome and left_s <= CLOSE_S:
            self._is_closing_open = False
            outcome = self._outcome_of_kill() if job.is_ending() else None
        if outcome:
            self._is_requeue_open = self._is_closing_open = False
            self._closer.close(outcome, lambda: time.monotonic() > killed_at + REQUEUE_S)

    def _outcome_to_requeue(self) -> Outcome | None:
        if self._collector.is_stopping() and self._may_requeue():
            job.warn(UNSAVED_AT_LIMIT)
            return Outcome(STOPPED, requeue=True, is_confirmed=False, ended_by=LIMIT)
        if not self._closer.requeuer.most_at_limit:
            return None
        outcome = self._outcome_of_kill()
        return outcome if outcome.ended_by == LIMIT else None

    def _outcome_of_kill(self) -> Outcome:
        report, status = self._collector.report, 128 + signal.SIGKILL
        if not is_cut_off(report, status, self.terminated_at):
            return Outcome(status, failure=report.failure)
        return Outcome(status, ended_by=LIMIT if job.has_timed_out() else CANCELLATION)
