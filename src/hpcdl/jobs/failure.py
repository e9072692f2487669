"""Describe a rank's failure. Under srun a killed rank has no reporter, but srun names it in the job's log."""

from __future__ import annotations

import os
import re
import signal
from contextlib import suppress

SRUN_ERROR = re.compile(r"srun: error: (\S+): tasks? (\d\S*): (.+?)(?: \(core dumped\))?$", re.MULTILINE)
"""Such as "srun: error: h2: task 3: Killed". Tasks that end together share a line, as in "tasks 2-3"."""
TAIL_BYTES = 4 << 20
"""How much of the log is searched. The tracebacks of many ranks may follow srun's first error."""


def death_by(number: int) -> str:
    """Describe a death by this signal, in words that follow a rank's name."""
    names = {int(each): each.name for each in signal.Signals}
    cause = ", which usually comes from the out-of-memory killer" if number == signal.SIGKILL else ""
    return f"was killed by {names.get(number, f'signal {number}')}{cause}"


class SrunLog:
    """What this process's standard error receives from now on. It can be read only if it is a file."""

    def __init__(self) -> None:
        self._start = 0
        with suppress(OSError):
            self._start = os.fstat(2).st_size

    def first_failure(self) -> str:
        """Return the first failure that srun has logged; empty if there is none."""
        with suppress(OSError):
            if os.path.isfile("/dev/stderr"):
                with open("/dev/stderr", "rb") as log:
                    log.seek(max(self._start, os.fstat(2).st_size - TAIL_BYTES))
                    return failure_in(log.read().decode(errors="replace"))
        return ""


def failure_in(log: str) -> str:
    """Return the first failure that srun's lines in this text name; empty if there is none."""
    endings = {signal.strsignal(number): death_by(number) for number in signal.valid_signals()}
    endings["Out Of Memory"] = "ran out of memory"
    for hosts, ranks, message in SRUN_ERROR.findall(log):
        ending = endings.get(message) or message.replace("Exited with exit code", "exited with status")
        if ending != message:
            who = f"rank {ranks}" if ranks.isdecimal() else f"one of the ranks {ranks}"
            return f"{who} on {hosts} {ending}"
    return ""
