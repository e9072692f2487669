"""Decide a job's exit status, and whether to requeue it. Nothing here touches the system."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf
from signal import SIGHUP, SIGINT, SIGKILL, SIGTERM, SIGUSR1
from typing import NamedTuple

from hpcdl.jobs.job_report import STOPPED

KILLED = (128 + SIGKILL, 128 + SIGTERM)
"""The statuses of ranks that a launcher ends, mostly because of something else."""
LOST_PEER = 14
"""Open MPI's MPI_ERR_UNKNOWN, with which it aborts a rank when a peer's socket closes."""
SIGTERM_DELAY_S = 2.0
"""How much sooner SLURM's SIGTERM may reach a rank than hpcdl start."""
UNSAVED_AT_LIMIT = "the time limit has come before all ranks have exited, so a save may be incomplete"

LIMIT, CANCELLATION = "limit", "cancellation"


@dataclass
class Report:
    """What the ranks have said."""

    is_certain: bool = False
    """Whether each rank is sure to have a reporter, and the launcher is plain mpiexec, with no verdict of its own."""
    size: int = 0
    """The number of ranks, according to those that have started or listen."""
    started: set[str] = field(default_factory=set)
    """The ranks that have a reporter. Under srun there are none."""
    is_listening: bool = False
    """Whether the program has begun, and SIGUSR1 is safe to send."""
    signals: set[int] = field(default_factory=set)
    """The requests to stop: what hpcdl start has seen, and what reached ranks before any had failed or stopped."""
    ends: dict[str, int] = field(default_factory=dict)
    """The exit status of each rank that has ended, in that order."""
    stopped: set[str] = field(default_factory=set)
    """The ranks whose program has exited with 75. Their processes exit with 0, so that the launcher kills no other."""
    left_waiting: set[str] = field(default_factory=set)
    """The ranks that have stopped only because another had left."""
    is_preempted: bool = False
    """Whether the job's steps have had SIGTERM while the job goes on, as when a grace time begins.

    --signal=TERM and scancel send the same signal, which counts only if ranks have stopped on it.
    """
    is_preemption_denied: bool = False
    """Whether SLURM says that this SIGTERM was no preemption."""
    has_agreed: bool = False
    """Whether hpcdl.preemption() has told all ranks to stop at one step."""
    has_finished: bool = False
    """Whether a program that ignores SIGTERM has exited with 0."""
    has_timed_out: bool = False
    """Whether SLURM is ending the job at its time limit, after which it may be queued again."""
    failure: str = ""
    """The first one, such as "rank 3 on h2 raised ValueError"."""
    failed_at: float = inf
    """When it was reported, by `time.monotonic`."""

    def stopped_senders(self) -> set[str]:
        """Return the ranks that have stopped, including those that have left by os._exit(75)."""
        return self.stopped | {sender for sender, status in self.ends.items() if status == STOPPED}

    def is_stopping(self) -> bool:
        """Return whether the program has begun to stop on a request, as opposed to running on."""
        return self.has_agreed or bool(self.signals and self.stopped_senders())


class Outcome(NamedTuple):
    """How a job ends."""

    status: int
    requeue: bool = False
    warning: str = ""
    """For the log, where the status needs an explanation."""
    is_confirmed: bool = True
    """For a stop: whether each rank's program has exited by itself, and so has had its chance to save."""
    seems_preempted: bool = False
    """Whether the job's steps have had a preemption's signal."""
    ended_by: str = ""
    """LIMIT or CANCELLATION if that has come while the program was running."""
    failure: str = ""
    """For a job that has failed: which rank did so first, and how."""
    has_stopped_for_limit: bool = False
    """Whether the request to stop has come from the time limit."""

    def is_at_limit(self) -> bool:
        """Return whether the time limit has ended the run, or has made it stop."""
        return self.ended_by == LIMIT or (self.requeue and self.has_stopped_for_limit)


def decide(report: Report, launcher_status: int, *, is_asked: bool, is_cancelled: bool) -> Outcome:
    """Return a job's outcome, once its launcher has exited.

    `is_asked` says that hpcdl start had a request to stop, and `is_cancelled` that the job is being ended from outside.
    """
    failures = [status for status in report.ends.values() if status not in (0, STOPPED)]
    lost = len(report.started) - len(report.ends)
    # Without reporters, as under srun, the launcher's status is the evidence.
    all_ended_well = not (failures or lost) if report.started else launcher_status == 0

    if _died_before_listening(report, launcher_status, failures, is_asked):
        return Outcome(STOPPED, not is_cancelled, "SIGUSR1 has ended ranks that were starting", is_confirmed=False)
    all_stopped = all_ended_well and bool(report.stopped_senders())
    # Where one rank stops and the others go on, it aborts the job with that status. After os._exit(75), mpiexec kills
    # the ranks that wait in MPI_Finalize, and may return the number of that signal.
    has_left_abruptly = STOPPED in report.ends.values() and report.started <= report.stopped_senders()
    is_aborted = launcher_status == STOPPED or has_left_abruptly
    if all_stopped or (is_aborted and set(failures) <= {*KILLED}):
        # A launcher that aborts sends SIGTERM too, so that is a request only if no rank was killed or lost.
        requests = report.signals - {SIGINT, SIGHUP} - (set() if all_stopped else {SIGTERM})
        is_asked = is_asked or report.is_preempted
        requeue = (is_asked or bool(requests)) and not is_cancelled
        warning = _killed_ranks_warning(report)
        return Outcome(STOPPED, requeue, warning, is_confirmed=not (warning or report.left_waiting))
    if warning := _unfinished_warning(report, launcher_status, failures, all_ended_well):
        return Outcome(STOPPED, not is_cancelled, warning, is_confirmed=False)

    if launcher_status and all_ended_well and report.is_certain and len(report.ends) >= report.size:
        return Outcome(0, warning=f"the launcher's status is {launcher_status}, but every rank has exited with 0")
    if 0 < launcher_status <= 128 and launcher_status != STOPPED:
        return Outcome(launcher_status)
    # The launcher has crashed, was killed, or claims success. The cause is the first rank that it did not end.
    if causes := [status for status in failures if status != 128 + SIGTERM]:
        return Outcome(causes[0])
    if launcher_status:
        return Outcome(launcher_status)
    has_begun = report.started or report.is_listening
    if failures or lost or (report.is_certain and not has_begun):
        finished = sum(status == 0 for status in report.ends.values())
        warning = f"the launcher's status is 0, but only {finished} of the ranks have finished"
        return Outcome(failures[0] if failures else 1, warning=warning)
    if not report.ends or len(report.ends) < report.size:
        silent = f"{report.size - len(report.ends)} of {report.size} ranks have" if report.ends else "the ranks have"
        return Outcome(0, warning=f"{silent} sent no report, so the status 0 is only the launcher's")
    return Outcome(0)


def is_cut_off(report: Report, status: int, terminated_at: float) -> bool:
    """Return whether the program had neither failed nor finished when SLURM's SIGTERM came, at that time.

    Whatever it does afterwards may be its answer to the signal, or to the death of a peer.
    """
    if status == 0:
        return SIGTERM in report.signals and not report.has_finished
    return report.failed_at > terminated_at - SIGTERM_DELAY_S


def _unfinished_warning(report: Report, launcher_status: int, failures: list[int], all_ended_well: bool) -> str:
    """Return why the job is to continue later, if SLURM's SIGTERM has ended its ranks; else an empty string."""
    first_failure = failures[0] if failures else 0 if report.started else launcher_status
    # The report of a rank that has lost its peer may come before that of the peer.
    died_of_sigterm = first_failure in (128 + SIGTERM, LOST_PEER) and set(failures) <= {*KILLED, LOST_PEER}
    if died_of_sigterm and report.has_timed_out and report.is_stopping():
        return UNSAVED_AT_LIMIT
    # Ranks that agree on a request may all stop before SLURM's signal reaches the last node.
    if died_of_sigterm and report.is_preempted and 0 < report.size <= len(report.stopped):
        return "SIGTERM has ended ranks that were exiting, so a save in a thread may be incomplete"
    if report.is_preemption_denied:
        return ""
    if report.has_finished or not report.is_preempted:
        return ""
    if all_ended_well and SIGTERM in report.signals:  # as Lightning does; without a handler it gets SIGUSR1
        return "the ranks have exited with 0 after a preemption's SIGTERM, so the program is taken to be unfinished"
    return "a preemption's SIGTERM has ended the ranks, perhaps unsaved" if died_of_sigterm else ""


def _killed_ranks_warning(report: Report) -> str:
    """Return a warning if ranks were killed before their program had exited, and else an empty string."""
    exited = report.stopped | {rank for rank, status in report.ends.items() if status in (0, STOPPED)}
    killed = len(report.started - exited)
    return f"{killed} of the ranks were killed before they had exited, so a save may be incomplete" if killed else ""


def _died_before_listening(report: Report, launcher_status: int, failures: list[int], is_asked: bool) -> bool:
    """Return whether SIGUSR1 killed ranks while Python was starting. That is a stop, and no work is lost."""
    if report.is_listening:
        return False
    # MPICH's mpiexec returns the number of the signal. A program that does not report could exit with that too.
    is_signal_plausible = report.is_certain or is_asked or bool(report.started)
    by_number = launcher_status == SIGUSR1 and not failures and is_signal_plausible
    return launcher_status == 128 + SIGUSR1 or by_number
