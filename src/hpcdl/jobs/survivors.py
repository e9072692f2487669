"""Run ranks that continue when others fail, under Open MPI's ULFM."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from math import inf
from pathlib import Path

from hpcdl.jobs import job
from hpcdl.jobs.choice import OPEN_MPI
from hpcdl.jobs.site import JobError
from hpcdl.jobs.supervisor import Supervisor, lasted, remove
from hpcdl.utils.durations import in_seconds

TRIES = 4
LINGER_S = 10.0
"""How long mpiexec may run after the ranks have finished. It hears nothing of a lost node, and would wait for it."""
USAGE_ERROR = 2


def deadline() -> Callable[[], bool]:
    """Return a function to poll, which returns True when the mpiexec of a --survive job is ended, in case ranks hang.

    That is after $LIMIT, where 0 means never, or else shortly before the job's limit.
    """
    if text := os.environ.get("LIMIT"):
        seconds = in_seconds(text) or in_seconds(f"{text}s")
        if seconds is None:
            raise JobError(f"LIMIT must be a number of seconds, got {text!r}")
        return lasted(lambda: True, seconds or inf)
    return job.Clock().alarm(margin_before_limit)


def margin_before_limit(record: job.Record) -> float:
    """Return how long before the job's limit mpiexec is ended; 0 if the limit is unknown or there is none.

    The margin leaves time to end a hung mpiexec and report it before SLURM kills the job. It is 50 s, or about half of
    the time if at most 100 s are left.
    """
    left_s = record.left_s
    if not left_s or left_s == inf:
        return 0
    allowed_s = left_s - 50 if left_s > 100 else left_s // 2 + 1
    return left_s - allowed_s


def run_survivors(supervisor: Supervisor, command: list[str], variables: Mapping[str, str], vendor: str) -> int:
    """Run the command, and return the status that its ranks write to the file $STATUS. Raise JobError if none does.

    mpiexec exits with 0 even if all ranks were killed. It is started again if the ranks never connect, since
    Open MPI's failure detector may declare a late starter dead.
    """
    if vendor != OPEN_MPI:
        raise JobError(f"only Open MPI's ULFM lets ranks continue without a failed one; mpi4py loads {vendor} here")
    if not variables.get("STATUS"):
        raise JobError("--survive needs the variable STATUS: the file to which the program writes its exit status")
    status_file = Path(variables["STATUS"]).absolute()
    # Rank 0 creates this file, named by HPCDL_BEGUN, once all ranks have connected.
    connected_file = Path(f"{status_file}.begun")
    # Without SLURM_NO_KILL, the first lost node would end the step that holds mpiexec's daemons on the other nodes.
    variables = {**variables, "SLURM_NO_KILL": "set", "HPCDL_BEGUN": str(connected_file)}
    remove(status_file)
    for attempt in range(1, TRIES + 1):
        status = _run_once(supervisor, command, variables, status_file)
        if remove(connected_file) or status_file.exists() or status == USAGE_ERROR or supervisor.is_cancelled:
            break
        job.note(f"the ranks have not begun, and mpiexec ended with status {status}: try {attempt} of {TRIES}")
    if not status_file.exists():
        raise JobError(f"no rank has come to the end; mpiexec ended with status {status}")
    text = status_file.read_text(errors="replace").strip()
    remove(status_file)
    if not text.isdecimal():
        raise JobError(f"the program must write its exit status to the file $STATUS, but has written {text!r}")
    return int(text)


def _run_once(supervisor: Supervisor, command: list[str], variables: Mapping[str, str], status_file: Path) -> int:
    """Run mpiexec once, and return its status. End it at the deadline, or if it lingers after the ranks finish."""
    is_overdue = deadline()
    has_finished = lasted(status_file.exists, LINGER_S)
    return supervisor.run(command, variables, is_hung=lambda: has_finished() or is_overdue())
