"""A rank's progress on a communicator, as counts that the watchdog compares between ranks."""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from hpcdl.diagnostics.record import copied
from hpcdl.diagnostics.server import Peer
from hpcdl.errors import HpcdlError

CLOSED_PLANS = 1000
"""How many closed plans keep their number of runs; the oldest are dropped."""


class Final(NamedTuple):
    """A rank's counts on a communicator that it has left. They travel as JSON, whose keys are strings."""

    last: int
    runs: dict[Any, int]
    sent: dict[Any, int]
    received: dict[Any, int]
    is_destroyed: bool
    """Whether it has destroyed the process group of this communicator."""

    def misses(self, number: int, run: int) -> bool:
        """Return whether the departed rank never did its part of operation `number`, or of that plan's run `run`.

        A persistent plan has the number of the operation that created it. `run` is 0 for a plain call. If the plan's
        count of runs is unknown, return False.
        """
        runs = self.runs.get(str(number))
        return not has_entered(self.last, runs, number, run) and (run == 0 or runs is not None)


class ChannelCounts:
    """The part of a channel that the watchdog uses: its peers, its counts of operations, and its error."""

    key: str
    """Identifies the communicator: equal on all its ranks, and unique in the job."""
    rank: int
    peers: Sequence[Peer]
    interrupted = False
    """Whether this rank has left a collective half-way."""
    cause = ""
    """The first error that interrupted a call, as text. It may have struck on another thread, unseen by the program."""
    verdict: HpcdlError | None = None
    """The error that the watchdog has set for this rank's waits to raise."""
    last_number = 0
    """The number of the last operation: equal on all ranks, as they start their collectives in one order."""
    unfinished = 0
    """The number of an operation that this rank has given up, if any."""
    polls = False
    """Whether its waits poll, and so can raise `verdict`. A blocking MPI call cannot."""
    program: ChannelCounts | None = None
    """If a wrapper's reductions begin on this communicator, the one that the program has given to the wrapper."""
    may_be_derivative = False
    """Whether that wrapper's last backward pass has bypassed it, or was in evaluation mode."""

    def __init__(self) -> None:
        """Start with no pending messages, no persistent plans, and message counts of zero."""
        self.messages: weakref.WeakSet[Any] = weakref.WeakSet()  # of PendingMessage
        self.sent, self.received = Counter[int](), Counter[int]()
        """The completed messages of a process group, by peer."""
        self.plans: weakref.WeakSet[Any] = weakref.WeakSet()
        self._closed: dict[int, int] = {}  # how often each closed plan has run, by its number

    def check_errors(self) -> None:
        """Raise the watchdog's error for this communicator, if there is one. Call it regularly while waiting."""
        if self.verdict is not None:
            raise self.verdict

    def plan_runs(self) -> dict[int, int]:
        """Return each open or recently closed plan's count of runs, by the number of the operation that created it."""
        return self._closed | {plan.number: plan.runs for plan in copied(self.plans) if plan.about}

    def final(self, *, is_destroyed: bool = False) -> Final:
        """Return this rank's counts of operations, plan runs and messages, to announce when it leaves.

        The others learn from them whether they wait for it in vain. `is_destroyed` says that it leaves by destroying
        its process group.
        """
        # `last` is the sequence number of the last collective in which this rank does its part: the latest that it has
        # begun, or the one before number `unfinished`, which it has abandoned (0 if there is none).
        last = self.unfinished - 1 if self.unfinished else self.last_number
        return Final(last, self.plan_runs(), dict(self.sent), dict(self.received), is_destroyed)

    def order(self) -> dict[int, int]:
        """Return how many collectives of each kind this rank has begun, to detect ranks that call in different orders.

        Key 0 counts the ordinary calls. Any other key is the sequence number of a persistent plan, and
        counts its runs. If each of two ranks leads in some count, their orders differ. Left out are plans with no
        description (`about`), and those of gradient buckets, which another thread may run at any time.
        """
        plans = [plan for plan in copied(self.plans) if plan.about and plan.about.bucket is None]
        return {0: self.last_number} | {plan.number: plan.runs for plan in plans}

    def remember(self, number: int, runs: int) -> None:
        """Keep a closed plan's number of runs. If this rank exits, the others must learn that no further run comes."""
        self._closed[number] = runs
        if len(self._closed) > CLOSED_PLANS:
            del self._closed[next(iter(self._closed))]


def steady_order(channel: ChannelCounts) -> dict[int, int]:
    """Return a consistent snapshot of `channel.order()`.

    These are this rank's counts of collectives on a communicator. Other threads may advance them meanwhile, so they are
    read until two readings agree. The result is empty if they keep changing, or if this rank was interrupted, which is
    reported separately.
    """
    previous = channel.order()
    for _ in range(10):
        if (order := channel.order()) == previous:
            return {} if channel.interrupted else order
        previous = order
    return {}


def cross(local_counts: dict[int, int], peer_counts: dict[str, int]) -> bool:
    """Return whether each of two ranks leads in some count, which proves that they call in different orders.

    The counts are of collectives begun on one communicator: plain calls, and the runs of each persistent plan.
    `peer_counts` has come as JSON, so its keys are strings.
    """
    pairs = [(count, peer_counts[str(key)]) for key, count in local_counts.items() if str(key) in peer_counts]
    return any(local > remote for local, remote in pairs) and any(local < remote for local, remote in pairs)


def has_entered(last: int, runs: int | None, number: int, run: int) -> bool:
    """Return whether a rank has begun operation `number`, or, if `run` is not 0, that run of a persistent plan.

    `last` is the number of the rank's latest operation, and `runs` how often it has run the plan; None if unknown.
    """
    return last >= number if run == 0 else runs is not None and runs >= run


def name_of(channel: ChannelCounts, rank: int) -> str:
    """Return a rank's name for reports, such as "rank 2 (node7)".

    If it has another rank in COMM_WORLD, say 10, the name is "rank 2 (node7, of the job 10)".
    """
    peer = channel.peers[rank]
    return f"rank {rank} ({peer.host}{'' if peer.rank == rank else f', of the job {peer.rank}'})"
