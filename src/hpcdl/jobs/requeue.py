"""The rule for requeueing: a job is queued again without end only if it is known to have saved, or was preempted.

A stop that not every rank has confirmed is queued again, but not a third time in a row. jobs/container.sbatch has the
same rule in bash. With --requeue-at-limit, its number decides at the time limit, whether the program stops or not.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from hpcdl.jobs import job
from hpcdl.jobs.outcome import Outcome
from hpcdl.jobs.supervisor import remove

MOST_IN_A_ROW = 2
REMEDY = "hpcdl.preemption() stops all ranks at one step, and --stop-before gives a save more time"


class Requeuer:
    """Queues a job again. Between its runs, hidden files count its unconfirmed stops in a row, and its time limits."""

    def __init__(self, most_at_limit: int = 0) -> None:
        """`most_at_limit` is the value of --requeue-at-limit."""
        self.most_at_limit = most_at_limit
        self._stops_file = job.submit_folder() / f".hpcdl-{job.job_id()}.unconfirmed"
        self._limits_file = self._stops_file.with_suffix(".limits")
        self._earlier_stops = _read_count(self._stops_file)
        self.limits = min(_read_count(self._limits_file), job.restarts())
        """How many runs have ended at the time limit, under --requeue-at-limit."""
        remove(self._stops_file)  # so that any other end of this run, such as a lost node, resets that count

    def requeue(self, outcome: Outcome, is_too_late: Callable[[], bool]) -> bool:
        """Queue the job again if the rule allows it, and return whether SLURM has accepted that."""
        if self.most_at_limit and outcome.is_at_limit():
            self.limits = _store_count(self._limits_file, self.limits + 1)
            return self.limits <= self.most_at_limit and job.requeue(is_too_late)
        if not outcome.requeue:
            return False
        if outcome.is_confirmed or _is_preemption(outcome):
            return job.requeue(is_too_late)
        count = _store_count(self._stops_file, self._earlier_stops + 1)
        if count > MOST_IN_A_ROW:
            reason = f"not every rank has confirmed the stop in {count} runs in a row, so the job may never save"
            job.warn(f"{reason}, and is not requeued. {REMEDY}")
            return False
        job.warn(f"not every rank has confirmed the stop; a third such stop in a row will end the job. {REMEDY}")
        return job.requeue(is_too_late)

    def forget(self) -> None:
        """Remove the counts, after the job's last run."""
        remove(self._stops_file)
        remove(self._limits_file)


def _read_count(file: Path) -> int:
    try:
        return int(file.read_text())
    except OSError, ValueError:
        return 0


def _store_count(file: Path, count: int) -> int:
    """Store the count, and return it. If it cannot be stored, every run counts."""
    try:
        file.write_text(f"{count}\n")
    except OSError:
        return job.restarts() + 1
    return count


def _is_preemption(outcome: Outcome) -> bool:
    """Ask SLURM, since some sites preempt by the job's own signal. Without an answer, go by the ranks' signal."""
    answer = job.was_preempted()
    return outcome.seems_preempted if answer is None else answer
