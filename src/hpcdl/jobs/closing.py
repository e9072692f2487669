"""Close a run of the job: queue it again if the rule says so, and end its log with a line on how it has ended."""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import timedelta

from hpcdl.jobs import job
from hpcdl.jobs.job_report import STOPPED
from hpcdl.jobs.outcome import CANCELLATION, LIMIT, Outcome
from hpcdl.jobs.requeue import Requeuer

UNKNOWN_FAILURE = "no rank has reported a failure, so look above for an error of the launcher's or of SLURM's"


class Closer:
    """Closes the run once: when the ranks have ended, or just before SLURM kills them."""

    def __init__(self, requeuer: Requeuer) -> None:
        self.requeuer = requeuer
        self.is_closed = self.is_queued = False
        self._started = time.monotonic()

    def close(self, outcome: Outcome, is_too_late: Callable[[], bool]) -> None:
        """Requeue the job if that is due, and write the closing line. A busy SLURM is tried until `is_too_late`."""
        if self.is_closed:
            return
        self.is_closed = True
        self.is_queued = self.requeuer.requeue(outcome, is_too_late)
        has_finished = not (outcome.status or outcome.ended_by)
        is_queued_by_slurm = not (self.is_queued or has_finished) and job.is_requeued()
        if is_queued_by_slurm:
            future = "The job is queued again by SLURM, as after a preemption or the loss of a node"
        elif self.is_queued:
            future = f"The job is queued again{self._times_at_limit(outcome)}"
        else:
            future = f"The job is not queued again{self._remedy(outcome)}"
            self.requeuer.forget()
        duration = timedelta(seconds=round(time.monotonic() - self._started))
        job.note(f"{_ending(outcome, duration, is_queued_by_slurm)}. {future}.")

    def _times_at_limit(self, outcome: Outcome) -> str:
        most = self.requeuer.most_at_limit
        return f" ({self.requeuer.limits} of at most {most} times)" if most and outcome.is_at_limit() else ""

    def _remedy(self, outcome: Outcome) -> str:
        most = self.requeuer.most_at_limit
        if most and self.requeuer.limits > most:
            return f", since --requeue-at-limit {most} is used up. Submit it again to continue"
        if outcome.status == STOPPED or (most and outcome.ended_by == LIMIT):
            return ". Submit it again to continue"
        return ". --requeue-at-limit N continues a program that resumes by itself" if outcome.ended_by == LIMIT else ""


def _ending(outcome: Outcome, duration: timedelta, is_queued_by_slurm: bool) -> str:
    """Say how the run has ended."""
    if outcome.ended_by == LIMIT:
        return f"reached its time limit after {duration}"
    if outcome.ended_by == CANCELLATION and outcome.status != STOPPED:
        return f"stopped from outside after {duration}{'' if is_queued_by_slurm else ', as by scancel'}"
    if outcome.status == STOPPED:
        cause = " from outside" if outcome.ended_by else " by a preemption" if outcome.seems_preempted else ""
        return f"stopped{cause} with status {STOPPED} after {duration}"
    if outcome.status:
        return f"failed with status {outcome.status} after {duration}: {outcome.failure or UNKNOWN_FAILURE}"
    return f"finished after {duration}"
