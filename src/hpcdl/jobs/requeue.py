"""The rule for requeueing: a stop that not every rank has confirmed is queued again, but not a third time in a row.

Nobody can tell whether such a job has saved. jobs/container.sbatch has the same rule in bash.
"""

from __future__ import annotations

import os
from collections.abc import Callable

from hpcdl.jobs import job
from hpcdl.jobs.outcome import Outcome
from hpcdl.jobs.supervisor import remove

MOST_IN_A_ROW = 2
REMEDY = "hpcdl.preemption() stops all ranks at one step, and --stop-before gives a save more time"


class Requeuer:
    """Queues a stopped job again. Between its runs, a hidden file holds the number of unconfirmed stops in a row."""

    def __init__(self) -> None:
        """Read the count and remove its file, so that any other end of this run, such as a lost node, resets it."""
        self._file = job.submit_folder() / f".hpcdl-{job.job_id()}.unconfirmed"
        try:
            self._earlier_stops = int(self._file.read_text())
        except OSError, ValueError:
            self._earlier_stops = 0
        remove(self._file)

    def requeue(self, outcome: Outcome, is_too_late: Callable[[], bool]) -> bool:
        """Queue the job again if the rule allows it, and return whether SLURM has accepted that."""
        if outcome.is_confirmed or _is_preemption(outcome):
            return job.requeue(is_too_late)
        count = self._count_stop()
        if count > MOST_IN_A_ROW:
            reason = f"not every rank has confirmed the stop in {count} runs in a row, so the job may never save"
            job.warn(f"{reason}, and is not requeued. {REMEDY}")
        else:
            job.warn(f"not every rank has confirmed the stop; a third such stop in a row will end the job. {REMEDY}")
            if job.requeue(is_too_late):
                return True
        remove(self._file)
        return False

    def _count_stop(self) -> int:
        """Store and return the count, with this stop. If it cannot be stored, every earlier run counts."""
        count = self._earlier_stops + 1
        try:
            self._file.write_text(f"{count}\n")
        except OSError:
            return int(os.environ.get("SLURM_RESTART_COUNT") or 0) + 1
        return count


def _is_preemption(outcome: Outcome) -> bool:
    """Ask SLURM, since some sites preempt by the job's own signal. Without an answer, go by the ranks' signal."""
    answer = job.was_preempted()
    return outcome.seems_preempted if answer is None else answer
