"""Find the call of hpcdl's in which a rank waits in vain, because another rank has finished the test."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from hpcdl.diagnostics import watch
from hpcdl.diagnostics.counts import ChannelCounts, has_entered
from hpcdl.diagnostics.record import ABOUT, NUMBER, RUN, WAITS, Operation, copied, describe, in_flight, now

SETTLE_S = 3
"""How long a rank must have been finished, or waiting, to count as such. Its threads may still have calls to begin."""
UNEXAMINED = "a collective"  # how a call is recorded while it prepares itself, and waits for no rank
Counts = dict[str, tuple[int, dict[int, int]]]
"""By a communicator's key, the number of a rank's last collective, and the runs of its plans."""
WAITING = "waiting"
"""The state of a rank that waits in a call of hpcdl's. A finished rank has its `Counts`, and one at work None."""


class FutileWait(NamedTuple):
    """A call that cannot complete."""

    operation: Operation
    channel: ChannelCounts | None
    reason: str


def final_counts() -> Counts:
    """Return how far this rank has come on its communicators, also on those that it has freed."""
    if not (watchdog := watch.running()):
        return {}
    counts = {key: (final.last, final.runs) for key, final in watchdog.exits.freed.copy().items()}
    return counts | {each.key: (each.last_number, each.plan_runs()) for each in copied(watchdog.channels)}


def long_waits(test_s: float) -> list[Operation]:
    """Return the calls in which this rank has long been waiting, within the last `test_s` seconds."""
    waits = (each for each in in_flight() if each[WAITS] and each[ABOUT].call != UNEXAMINED)
    return [each for each in waits if SETTLE_S < (now() - each[WAITS]) / 1e9 < test_s]


def futile_wait(waits: list[Operation], states: Mapping[int, Any], size: int) -> FutileWait | None:
    """Return one of these calls that needs a finished rank. `size` is the job's."""
    idle = {rank: state for rank, state in states.items() if state is not None}
    finished = {rank: state for rank, state in idle.items() if state != WAITING}
    watchdog = watch.running()
    channels = {each.key: each for each in copied(watchdog.channels)} if watchdog else {}
    for operation in waits:
        channel = channels.get(operation[ABOUT].comm)
        members = {peer.rank for peer in channel.peers} if channel else range(size)
        for rank in sorted(finished.keys() & members):
            # A message, or the first collective on a communicator, has no number. It is futile if no rank is at work.
            is_counted = channel and operation[NUMBER]
            if _misses(finished[rank], operation) if is_counted else len(idle) == size:
                reason = f"rank {rank} has finished the test, and will not enter {describe(operation)}"
                return FutileWait(operation, channel, f"{reason}: all ranks must make the same calls")
    return None


def _misses(counts: Counts, operation: Operation) -> bool:
    """Return whether a rank with these counts is known not to have entered the operation."""
    last, runs_by_plan = counts.get(operation[ABOUT].comm, (operation[NUMBER], {}))
    runs = runs_by_plan.get(operation[NUMBER])
    is_known = not operation[RUN] or runs is not None
    return is_known and not has_entered(last, runs, operation[NUMBER], operation[RUN])
