"""The table of a job's endings: what is hit, by what and when, and what must come of it.

test_endings.py runs it on SLURM. tests/jobs/test_outcome.py gives its evidence to the function that decides. stops.py
adds how the program stops. Every row of both keeps one rule: `keeps_the_rule`.
"""

from signal import SIGTERM, SIGUSR1, SIGUSR2
from typing import NamedTuple

LAUNCHERS = ("mpich", "openmpi", "srun")
COMPLETED, FAILED, CANCELLED, TIMEOUT, REQUEUED = "COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "PENDING"
LOST = None
"""In place of the status of a rank whose reporter was killed."""


class Row(NamedTuple):
    """One ending of a job with two ranks on two nodes."""

    state: str
    saved: bool | None
    """Whether all ranks have saved or finished; None if that depends on timing, or on how SLURM tracks processes."""
    ends: tuple[int | None, ...]
    """The statuses of the ranks' programs, in the order of their report."""
    statuses: tuple[int | None, int | None, int | None]
    """What each of LAUNCHERS may return; None if the row does not apply to it. srun's 75 is 0 once a stop is noted."""
    signal: int = 0
    """What the ranks report."""
    is_asked: bool = False
    is_cancelled: bool = False
    unsaved: tuple[str, ...] = ()
    """The launchers that do not let the ranks save."""


STOPS = {"state": REQUEUED, "saved": True, "ends": (75, 75), "statuses": (75, 75, 75)}
ASKED = Row(**STOPS, signal=SIGUSR1, is_asked=True)
BY_USR1, BY_TERM = Row(**STOPS, signal=SIGUSR1), Row(**STOPS, signal=SIGTERM)
CANCELS = Row(CANCELLED, True, (75, 75), (75, 75, 75), SIGTERM, is_cancelled=True)
SUCCEEDS = Row(COMPLETED, True, (0, 0), (0, 0, 0))


def keeps_the_rule(name, state, saved):
    """A job that is queued again has saved, unless SLURM has preempted it or lost a node. No row here loses one.

    A stop that not every rank has confirmed is queued again too, and tests/jobs/test_requeue.py holds how often.
    """
    _, cause, moment = name.split("-")
    is_unconfirmed = moment in ("saver_stopped_first", "launching", "wrong_mpi4py_save") or name == "job-limit-saving"
    return state != REQUEUED or saved or cause.startswith("preempt") or is_unconfirmed


def fails(ends, statuses, **more):
    return Row(FAILED, False, ends, statuses, **more)


# A name is TARGET-CAUSE-MOMENT. The moment "launching" is before Python has imported hpcdl, and "starting" after that
# but before MPI is up. "saving" follows a request to stop, and "exiting" the block that SIGTERM has ended. Other
# moments name a kind of program, which is hit while it runs: see PROGRAM in test_endings.py.
TABLE = {
    "all-return-running": SUCCEEDS,
    "all-os_exit-running": SUCCEEDS._replace(statuses=(0, 1, 0)),
    "all-exec-running": SUCCEEDS._replace(statuses=(0, 1, 0)),
    "all-exec_fails-running": Row(FAILED, True, (1, 1), (1, 1, 1)),
    "all-exit75-running": Row(FAILED, True, (75, 75), (75, 75, 75)),
    "all-os_exit75-saving": ASKED,  # under srun the slower rank has KillWait to finish
    "all-return-filtered": SUCCEEDS._replace(ends=(), statuses=(0, None, 0)),
    "rank0-exit-running": fails((3, LOST), (3, 3, 137)),
    "rank0-exception-running": fails((1, LOST), (1, 1, 137)),
    "rank0-KILL-running": fails((137, LOST), (9, 137, 137)),
    "rank0-TERM-running": BY_TERM,
    "rank0-USR1-running": BY_USR1,
    "rank0-KILL-saving": fails((137, LOST), (9, 137, 137), is_asked=True),
    "rank1-exit-starting": fails((3, LOST), (3, 3, 143)),
    "rank1-KILL-starting": fails((137, LOST), (9, 137, 143)),
    "rank1-TERM-starting": fails((143, LOST), (15, 143, 143)),
    "rank1-USR1-starting": BY_USR1,
    "rank1-exit-running": fails((3, LOST), (3, 3, 137)),
    "rank1-exception-running": fails((1, LOST), (1, 1, 137)),
    "rank1-KILL-running": fails((137, LOST), (9, 137, 137)),
    "rank1-TERM-running": BY_TERM,
    "rank1-USR1-running": BY_USR1,
    "rank1-exit-saving": fails((3, LOST), (3, 3, 137), is_asked=True),
    "rank1-exception-saving": fails((1, LOST), (1, 1, 137), is_asked=True),
    "rank1-KILL-saving": fails((137, LOST), (9, 137, 137), is_asked=True),
    "rank1-TERM-saving": ASKED,
    "rank1-USR1-saving": ASKED,
    # srun's daemon is SLURM's own.
    "daemon-KILL-launching": fails((), (255, 0, None)),
    "daemon-KILL-starting": fails((LOST, LOST), (255, 0, None)),
    "daemon-KILL-running": fails((LOST, LOST), (255, 0, None), signal=SIGTERM),
    "daemon-KILL-saving": fails((LOST, LOST), (255, 0, None), is_asked=True),
    "step-KILL-starting": fails((LOST, LOST), (255, 0, 137)),
    "step-KILL-running": fails((LOST, LOST), (255, 0, 137)),
    "step-KILL-saving": fails((LOST, LOST), (255, 0, 137), is_asked=True),
    "step-TERM-starting": fails((143, 143), (None, None, 143), signal=SIGTERM),
    "daemons-TERM-starting": ASKED._replace(statuses=(75, 75, None)),
    "step-TERM-running": BY_TERM,
    "step-TERM-saving": ASKED,
    "step-USR1-launching": BY_USR1._replace(unsaved=("srun",)),  # a line in LAUNCH runs as it stands
    "step-USR1-starting": BY_USR1,
    "step-USR1-running": BY_USR1,
    "step-USR1-saving": ASKED,
    "step-TERM-exiting": BY_TERM,
    "step-USR1-exiting": BY_TERM,
    "step-USR1-one_node": BY_USR1,
    "step-TERM-one_node": BY_TERM,
    "step-USR1-own_handler": BY_USR1,
    "step-USR2-own_handler": BY_USR1._replace(signal=SIGUSR2),
    "step-TERM-own_handler": BY_TERM,
    "daemons-TERM-usr1_handler": BY_TERM._replace(statuses=(75, 75, None)),
    "step-USR1-no_python": BY_USR1,
    "step-TERM-slow_save": BY_TERM,
    "launcher-KILL-starting": fails((LOST, LOST), (137, 137, 137)),
    "launcher-KILL-running": fails((LOST, LOST), (137, 137, 137)),
    "launcher-KILL-saving": fails((LOST, LOST), (137, 137, 137), is_asked=True),
    "launcher-TERM-running": fails((LOST, LOST), (None, None, 137), signal=SIGTERM),
    "mpiexec-TERM-running": BY_TERM._replace(statuses=(75, 75, None)),
    "launcher-USR1-running": BY_USR1,
    "script-KILL-running": Row(FAILED, None, (LOST, LOST), (137, 137, 137), is_cancelled=True),
    "script-TERM-running": Row(FAILED, True, (75, 75), (75, 75, 137), is_cancelled=True, unsaved=("srun",)),
    "script-USR1-launching": ASKED,
    "script-USR1-starting": ASKED,
    "script-USR1-running": ASKED,
    "script-USR1-saving": ASKED,
    "job-file-launching": ASKED,
    "job-file-running": ASKED,
    "job-file-own_handler": ASKED,
    "job-file-no_python": ASKED,
    "job-file-slow_save": ASKED,
    "job-file-finalized": ASKED,
    "job-cancel-starting": Row(CANCELLED, None, (143, 143), (15, 1, 143), SIGTERM, is_cancelled=True),
    "job-cancel-running": CANCELS,
    "job-cancel-one_node": CANCELS,
    "job-cancel-own_handler": CANCELS,
    "job-cancel-no_python": CANCELS,
    "job-cancel-saving": CANCELS._replace(is_asked=True),
    "job-limit-running": ASKED,
    "job-limit-saving": Row(REQUEUED, False, (143, 143), (15, 143, 143), SIGUSR1, is_asked=True),
    "job-shortened-running": ASKED,
    "job-shortened_by_TERM-running": BY_TERM,
    "job-preempt-starting": ASKED._replace(statuses=(75, 75, None)),
    "job-preempt-running": BY_TERM,
    "job-preempt-one_node": BY_TERM,
    "job-preempt-own_handler": BY_TERM,
    "job-preempt-saving": ASKED,
    "job-preempt_by_TERM-running": BY_TERM,
}
DIE_UNDER_LINUXPROC = ["daemons-TERM-starting", "daemons-TERM-usr1_handler"]
"""Where SLURM signals every process, ranks without a handler for SIGTERM die, and the job fails, as under srun."""
CASES = [
    (name, launcher)
    for name, row in TABLE.items()
    for launcher, status in zip(LAUNCHERS, row.statuses, strict=True)
    if status is not None
]
