"""The running job as SLURM's controller sees it: its end, its state, and requeueing."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from math import inf

from hpcdl.cli.slurm import output_of, seconds_of

POLL_S = 30.0
"""How often the time limit is read again. SLURM checks its own limits at the same interval."""
STARTUP_S = 15.0
"""The time that ranks get to install their signal handlers, if they start close to the limit."""


def report(text: str) -> None:
    """Write a line to the job's log."""
    with suppress(OSError):  # as when SLURM has already ended the tee that we write to
        print(text, file=sys.stderr, flush=True)


def warn(text: str) -> None:
    """Write a warning to the job's log."""
    report(f"job {os.environ['SLURM_JOB_ID']}: warning: {text}")


def job_id() -> str:
    """Return the ID by which SLURM's commands address only this job: ARRAY_TASK in a job array, such as 123_4.

    SLURM_JOB_ID is not enough there: for the last task it equals the ID of the whole array.
    """
    if task := os.environ.get("SLURM_ARRAY_TASK_ID"):
        return f"{os.environ.get('SLURM_ARRAY_JOB_ID', os.environ['SLURM_JOB_ID'])}_{task}"
    return os.environ["SLURM_JOB_ID"]


def seconds_left() -> float | None:
    """Return the time until the job's limit: infinite if it has none, None if SLURM does not answer."""
    return seconds_of(_squeue("%L"))


def is_ending() -> bool:
    """Return whether SLURM is ending the job, and so has sent SIGTERM to all its processes."""
    state = _squeue("%T")
    return state.isupper() and state != "RUNNING"


def _squeue(field: str) -> str:
    """Return one field of this job, given as a format of squeue such as "%T"; empty if squeue fails."""
    return output_of("squeue", "-h", "-j", job_id(), "-o", field).strip()


def requeue() -> bool:
    """Queue the job again, and return whether SLURM has accepted that."""
    # SLURM sends SIGTERM to the job's processes as it requeues it. scontrol inherits this, and can still answer.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    try:
        return subprocess.run(["scontrol", "requeue", job_id()], stdin=subprocess.DEVNULL).returncode == 0
    except OSError:
        return False


def alarm_before_limit(margin_s: float) -> Callable[[], bool]:
    """Return a function to poll, which returns True once when the job's time limit is `margin_s` away.

    A thread does the waiting, since squeue may be slow.
    """
    alarm = threading.Semaphore(0)

    def wait() -> None:
        """Sleep until the limit is near, and then let one poll succeed."""
        wait_until_near_limit(margin_s)
        alarm.release()

    threading.Thread(target=wait, daemon=True).start()
    return lambda: alarm.acquire(blocking=False)


def wait_until_near_limit(margin_s: float) -> None:
    """Sleep until `margin_s` before the job's time limit. The limit is read repeatedly, as it may be extended.

    Ranks that start close to the limit still get some time to install their signal handlers.
    """
    started = time.monotonic()
    # SLURM sets this from 23.02 on, and does not update it.
    end = started + float(os.environ.get("SLURM_JOB_END_TIME") or inf) - time.time()
    failures = 0
    while True:
        left = seconds_left()
        now = time.monotonic()
        if left is not None:
            end = now + left
        elif end == inf:
            failures += 1
            if failures == 2:
                warn("squeue does not give the job's time limit, so the program may not be asked to stop before it")
        # Wait at least STARTUP_S from the start, or half of the time that was left then, if that is less.
        due = max(end - margin_s, started + min(STARTUP_S, (end - started) / 2))
        if due - now < 1:  # SLURM counts whole seconds
            return
        time.sleep(min(due - now, POLL_S))
