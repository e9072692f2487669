"""How much communication a rank stopped for (exposed), and how much ran while it computed (hidden)."""

from __future__ import annotations

import math
from collections.abc import Iterable
from threading import get_ident
from typing import NamedTuple

from hpcdl.diagnostics.record import ABOUT, ENDED, STARTED, THREAD, WAIT_STARTED, Operation, copied, now, operations

SHORT_BYTES = 4096
"""A shorter call hides nothing: it is in flight for as long as other ranks take to start it, not for its data."""


class Call(NamedTuple):
    """The times of one operation on one rank."""

    started: float
    wait_started: float
    """When the rank stopped to wait for it: `started` if it is blocking, `ended` or later if it never did."""
    ended: float
    nbytes: int


class Exposure(NamedTuple):
    """Times in the unit of the calls'. Whatever is in flight at once counts once."""

    exposed: float
    hidden: float


def exposure(calls: Iterable[Call]) -> Exposure:
    """Split the time for which calls were in flight."""
    calls = list(calls)
    waits = [(max(each.started, each.wait_started), each.ended) for each in calls if each.wait_started < each.ended]
    exposed = length(waits)
    flights = [(each.started, each.ended) for each in calls if each.nbytes >= SHORT_BYTES]
    return Exposure(exposed, max(0.0, length(waits + flights) - exposed))


def length(spans: Iterable[tuple[float, float]]) -> float:
    """How long they are together, where they overlap counted once."""
    total, reached = 0.0, -math.inf
    for start, end in sorted(spans):
        total += max(0.0, end - max(start, reached))
        reached = max(reached, end)
    return total


class Meter:
    """Reads the flight recorder after each step of a loop."""

    def __init__(self) -> None:
        self._read_at = now()
        self._open: list[Operation] = []

    def read(self, seconds: float) -> Exposure:
        """Return the seconds of this thread's communication in the step that has just taken so long."""
        end = now()
        recent = self._open
        thread = get_ident()
        for operation in reversed(copied(operations)):
            if operation[STARTED] < self._read_at:
                break
            recent.append(operation)
        self._read_at, self._open = end, [each for each in recent if not each[ENDED]]
        start, calls = end - seconds * 1e9, []
        for each in recent:
            wait_started = each[STARTED] if each[THREAD] == thread else end
            if len(each) > WAIT_STARTED:
                wait_started = each[WAIT_STARTED] or end
            if (ended := min(each[ENDED] or end, end)) > start:
                calls.append(Call(max(start, each[STARTED]) / 1e9, wait_started / 1e9, ended / 1e9, each[ABOUT].nbytes))
        return exposure(calls)
