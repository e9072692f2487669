"""How far a rank has come on a communicator: the counts that the watchdog compares."""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from hpcdl.diagnostics.record import copied
from hpcdl.diagnostics.server import Peer
from hpcdl.errors import HpcdlError

CLOSED_PLANS = 1000
"""So many are remembered, the latest."""


class Final(NamedTuple):
    """A rank's counts on a communicator that it has left. They travel as JSON, whose keys are strings."""

    last: int
    runs: dict[Any, int]
    sent: dict[Any, int]
    received: dict[Any, int]
    is_destroyed: bool
    """Whether it has destroyed the process group of this communicator."""

    def misses(self, number: int, run: int) -> bool:
        """Return whether that rank has left without doing its part of an operation, or of that run of a plan."""
        runs = self.runs.get(str(number))
        return not has_entered(self.last, runs, number, run) and (run == 0 or runs is not None)


class Counted:
    """A communicator's operations, counted: what the watch asks of a channel."""

    key: str
    """The same on all ranks of the communicator, and on no other one."""
    rank: int
    peers: Sequence[Peer]
    interrupted = False
    """Has this rank left a collective half-way?"""
    verdict: HpcdlError | None = None
    """What this rank is to raise while it waits: why the ranks cannot go on together."""
    begun = 0
    """The number of the last operation: equal on all ranks, as they start their collectives in one order."""
    unfinished = 0
    """The number of an operation that this rank has given up, if any."""
    polls = False
    """Whether its waits raise the verdict. A blocking call of MPI's cannot."""

    def __init__(self) -> None:
        self.messages: weakref.WeakSet[Any] = weakref.WeakSet()  # of PendingMessage
        self.sent, self.received = Counter[int](), Counter[int]()
        """The completed messages of a process group, by peer."""
        self.plans: weakref.WeakSet[Any] = weakref.WeakSet()
        self._closed: dict[int, int] = {}

    def check_errors(self) -> None:
        """Raise the watchdog's error for this communicator, if there is one. Call it regularly while waiting."""
        if self.verdict is not None:
            raise self.verdict

    def plan_runs(self) -> dict[int, int]:
        """How often each plan was run, by the number of the operation that made it."""
        return self._closed | {plan.number: plan.runs for plan in copied(self.plans) if plan.about}

    def final(self, *, is_destroyed: bool = False) -> Final:
        """Return the counts with which this rank leaves the communicator."""
        last = self.unfinished - 1 if self.unfinished else self.begun
        return Final(last, self.plan_runs(), dict(self.sent), dict(self.received), is_destroyed)

    def order(self) -> dict[int, int]:
        """How many operations have begun, at 0, and how often each plan was called: all ranks do so in one order.

        Only a thread that reduces buckets does not mind when the others begin theirs.
        """
        plans = [plan for plan in copied(self.plans) if plan.about and plan.about.bucket is None]
        return {0: self.begun} | {plan.number: plan.runs for plan in plans}

    def remember(self, number: int, runs: int) -> None:
        """A plan that has run so often is closed: if this rank ends, others must know that it runs no more."""
        self._closed[number] = runs
        if len(self._closed) > CLOSED_PLANS:
            del self._closed[next(iter(self._closed))]


def steady_order(channel: Counted) -> dict[int, int]:
    """Its numbers at one moment; none if they do not stand still, or this rank was interrupted: it says so itself."""
    before = channel.order()
    for _ in range(10):
        if (order := channel.order()) == before:
            return {} if channel.interrupted else order
        before = order
    return {}


def cross(mine: dict[int, int], theirs: dict[str, int]) -> bool:
    """Is each rank ahead of the other somewhere? Where all begin the same in one order, one is ahead everywhere."""
    pairs = [(count, theirs[str(key)]) for key, count in mine.items() if str(key) in theirs]
    return any(one > other for one, other in pairs) and any(one < other for one, other in pairs)


def has_entered(last: int, runs: int | None, number: int, run: int) -> bool:
    """Has a rank with these counts begun the operation, or that run of the plan?"""
    return last >= number if run == 0 else runs is not None and runs >= run


def name_of(channel: Counted, rank: int) -> str:
    """Return a rank as reports name it, with its host."""
    peer = channel.peers[rank]
    return f"rank {rank} ({peer.host}{'' if peer.rank == rank else f', of the job {peer.rank}'})"
