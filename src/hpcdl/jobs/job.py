"""The running job as SLURM's controller sees it: its end, its state, and requeueing."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import NamedTuple

from hpcdl.jobs.slurm import output_of, seconds_of
from hpcdl.utils.redaction import scrubbed

MARGIN_S = 120
"""The default time to save in. A short job gets a quarter of its limit."""
STARTUP_S = 15.0
"""The time that ranks get to do some work, if they start close to the limit."""
BACKSTOP_S = 35.0
"""SLURM checks its limits every 30 s, and so sends the templates' --signal=B:USR1@1 up to 31 s before the end."""
ALIVE = ("RUNNING", "SIGNALING", "RESIZING", "SUSPENDED", "STOPPED", "CONFIGURING")
BUSY = "timed out|unable to contact|connect|communication|zero bytes|temporarily|try again|standby|rate limit|busy"
"""What SLURM's commands print if the controller has not answered, as opposed to a refusal."""
LONGEST_PAUSE_S = 60
KILL_WAIT_S = 30
"""SLURM's default."""


class Record(NamedTuple):
    """What squeue says of this job. A field is empty or None if it does not answer."""

    state: str
    limit_s: float | None
    left_s: float | None


def restarts() -> int:
    """Return how often the job has been queued again before this run."""
    return int(os.environ.get("SLURM_RESTART_COUNT") or 0)


def note(text: str) -> None:
    """Write a line about this job to its log, with the time and the number of the run."""
    run = f"{os.environ.get('SLURM_JOB_NAME', 'hpcdl')}, job {os.environ['SLURM_JOB_ID']}, run {restarts() + 1}"
    with suppress(OSError):  # as when SLURM has already ended the tee that we write to
        sys.stderr.write(f"{time.strftime('%F %T')} {run}: {scrubbed(text)}\n")  # one write, amid the ranks' output
        sys.stderr.flush()


def warn(text: str) -> None:
    """Write a warning to the job's log."""
    note(f"warning: {text}")


def job_id() -> str:
    """Return the ID by which SLURM's commands address only this job: ARRAY_TASK in a job array, such as 123_4.

    SLURM_JOB_ID is not enough there: for the last task it equals the ID of the whole array.
    """
    if task := os.environ.get("SLURM_ARRAY_TASK_ID"):
        return f"{os.environ.get('SLURM_ARRAY_JOB_ID', os.environ['SLURM_JOB_ID'])}_{task}"
    return os.environ["SLURM_JOB_ID"]


def submit_folder() -> Path:
    """Return the folder where the job was submitted."""
    return Path(os.environ.get("SLURM_SUBMIT_DIR", "")).absolute()


def _squeue(*format_options: str) -> list[str]:
    """Return the words of this job's line, in a format that begins with its ID; none if squeue does not answer."""
    number = os.environ["SLURM_JOB_ID"]  # by ARRAY_TASK it would send the records of the whole array
    unfiltered = {name: value for name, value in os.environ.items() if not name.startswith("SQUEUE_")}
    unfiltered.pop("SLURM_TIME_FORMAT", None)
    answer = output_of("squeue", "-h", "-j", number, *format_options, variables=unfiltered)
    # The last task of an array, and the first part of a heterogeneous job, share their number with the whole.
    rows = [line.split() for line in answer.splitlines()]
    return next((row for row in rows if row[:1] == [number]), rows[0] if len(rows) == 1 else [])


def read_record() -> Record:
    """Ask the controller for this job's record."""
    state, limit, left = ["", "", "", *_squeue("-o", "%A %T %l %L")][-3:]
    return Record(state, seconds_of(limit), seconds_of(left))


def is_ending() -> bool:
    """Return whether SLURM is ending the job, and so has sent SIGTERM to its script and its steps."""
    return read_record().state not in ("", *ALIVE)


def has_timed_out() -> bool:
    """Return whether SLURM is ending the job because of its time limit."""
    return _squeue("-o", "%A %r")[-1:] == ["TimeLimit"]


def is_requeued() -> bool:
    """Return whether SLURM has queued the job again since this run began, as it does for a lost node."""
    count = "".join(_squeue("-O", "JobID,RestartCnt")[1:])
    return count.isdecimal() and int(count) > restarts()


def was_preempted() -> bool | None:
    """Return whether SLURM has preempted the job; None if it does not answer."""
    preempt_time = "".join(_squeue("-O", "JobID,PreemptTime")[-1:])
    if preempt_time == "N/A":
        return False
    return True if re.match(r"\d{4}-\d\d-\d\dT", preempt_time) else None


def kill_wait_s() -> float:
    """Return the time between SLURM's SIGTERM and its SIGKILL."""
    setting = re.search(r"^KillWait *= *(\d+)", output_of("scontrol", "show", "config"), re.MULTILINE)
    return int(setting[1]) if setting else KILL_WAIT_S


def requeue(is_too_late: Callable[[], bool]) -> bool:
    """Queue the job again, and return whether SLURM has accepted that. A busy controller is tried until `is_too_late`.

    SLURM also requeues a job that was cancelled a moment ago, so that is checked before each try.
    """
    pause_s = 1
    while not is_too_late():
        # As it requeues a job, SLURM may send SIGTERM to all its processes. scontrol inherits the mask, and can answer.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        try:
            command = ["scontrol", "requeue", job_id()]
            done = subprocess.run(command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, errors="replace")
        except OSError:
            return False
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        if done.returncode == 0:
            return True
        warn(f"scontrol requeue has failed: {done.stderr.strip()}")
        if not re.search(BUSY, done.stderr, re.IGNORECASE):
            return False
        for _ in range(pause_s):
            if not is_too_late():
                time.sleep(1)
        pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
    return False


def default_margin(limit_s: float | None) -> float:
    """Return how long before its limit a job is asked to stop, without --stop-before."""
    return min(MARGIN_S, (limit_s or inf) / 4)


class Clock:
    """The job's end. SLURM is asked for it at the start, and again just before acting, as it may have been extended."""

    def __init__(self) -> None:
        self._started = time.monotonic()
        # SLURM sets this from 23.02 on, and does not update it.
        self._end = self._started + float(os.environ.get("SLURM_JOB_END_TIME") or inf) - time.time()

    @property
    def left_s(self) -> float:
        """The time until the end, as last heard of."""
        return self._end - time.monotonic()

    def read(self) -> Record:
        """Ask SLURM, and keep the end if it answers."""
        record = read_record()
        if record.left_s is not None:
            self._end = time.monotonic() + record.left_s
        return record

    def is_within(self, seconds: float) -> bool:
        """Return whether the end, as last heard of, is that near. SLURM is asked only to confirm that."""
        if self.left_s <= seconds:
            self.read()
        return self.left_s <= seconds

    def alarm(self, margin: Callable[[Record], float]) -> Callable[[], bool]:
        """Return a function to poll, which returns True once when the end is `margin` seconds away; never for 0.

        `margin` gets the job's first record. A thread does the waiting, since squeue may be slow.
        """
        alarm = threading.Semaphore(0)

        def wait() -> None:
            if self.wait(margin):
                alarm.release()

        threading.Thread(target=wait, daemon=True).start()
        return lambda: alarm.acquire(blocking=False)

    def wait(self, margin: Callable[[Record], float]) -> bool:
        """Sleep until `margin` seconds before the end. Return False at once if that moment will never come."""
        pause_s = 30
        while (record := self.read()).left_s is None and self._end == inf:
            if pause_s == 60:
                warn("squeue does not give the job's time limit, so the program may not be asked to stop before it")
            time.sleep(pause_s)
            pause_s *= 2
        margin_s = margin(record)
        while margin_s and self._end < inf:
            # Wait at least STARTUP_S from the start, or half of the time that was left then, if that is less.
            due = max(self._end - margin_s, self._started + min(STARTUP_S, (self._end - self._started) / 2))
            if due - time.monotonic() < 1:  # SLURM counts whole seconds
                return True
            time.sleep(due - time.monotonic())
            self.read()
        return False
