"""A parameter server's scheduling policies: which gradients to accept, when to update, and which workers to answer.

The policies send no messages and read no clock. The server feeds in events (`push`, `ask`, `leave`, `hear`) and queries
decisions (`full`, `ready`, `silent`).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable


class Order:
    """The base policy: update after every gradient, and answer every request for parameters immediately."""

    def __init__(self, workers: Iterable[int]) -> None:
        """Start a parameter server's scheduling policy for these worker ranks. Raise ValueError if there are none."""
        self.version = 0
        """The number of updates applied to the parameters."""
        self.workers = sorted(workers)
        """The ranks of the active workers."""
        self.waiting: list[int] = []
        """The workers with an unanswered request for parameters, oldest first."""
        self.staleness: Counter[int] = Counter()
        """A histogram of the accepted gradients by staleness: the updates made since their parameters were fetched."""
        self.late: Counter[int] = Counter()
        """The number of discarded gradients of each worker."""
        self.taken = 0
        """The number of gradients accepted since the last update."""
        self._last_contact: dict[int, float] = {}
        if not self.workers:
            raise ValueError("a server needs at least one worker")

    def push(self, worker: int, version: int) -> bool:
        """Record a gradient that `worker` computed from this version of the parameters. Return whether to accept it.

        It is discarded if the worker has left. Otherwise its staleness is counted, and it counts towards the next
        update.
        """
        if worker not in self.workers:
            self.late[worker] += 1
            return False
        self.staleness[self.version - version] += 1
        self.taken += 1
        return True

    @property
    def full(self) -> bool:
        """Whether enough gradients have been accepted for an update."""
        return self.taken > 0

    def update(self) -> None:
        """Record that the accepted gradients have been applied, and advance the parameters' version."""
        self.version, self.taken = self.version + 1, 0

    def ask(self, worker: int) -> None:
        """Queue a worker's request for parameters. Ignore it if the worker has left."""
        if worker in self.workers:
            self.waiting.append(worker)

    def ready(self) -> list[int]:
        """Return the waiting workers that may be sent parameters now."""
        return list(self.waiting)

    def answer(self, worker: int) -> None:
        """Record that a waiting worker has been sent the parameters."""
        self.waiting.remove(worker)

    def leave(self, worker: int) -> None:
        """Remove a worker that has finished or been dropped, so that no decision waits for it."""
        self.workers = [other for other in self.workers if other != worker]
        self.waiting = [other for other in self.waiting if other != worker]

    def hear(self, worker: int, now: float) -> None:
        """Record a message from or to `worker` at the time `now`, which restarts its time-out."""
        self._last_contact[worker] = now

    def silent(self, now: float, timeout_s: float) -> list[int]:
        """Return the workers without contact for more than `timeout_s`, except those waiting for the server's reply."""
        waiting = set(self.waiting)
        return [
            worker
            for worker in self.workers
            if worker not in waiting and now - self._last_contact.get(worker, now) > timeout_s
        ]


class Asynchronous(Order):
    """The asynchronous server policy: apply each gradient as it arrives, or every `group` gradients together.

    - Downpour (Dean et al. 2012, "Large scale distributed deep networks", section 4.1) has `group=1`. With a warm
      start, the lowest worker alone computes the first `warm` gradients, and only then do the others get parameters.
    - n-softsync (Zhang et al. 2015, arXiv 1511.05950, section 3) has groups of floor(workers / n) gradients, from any
      workers.
    - Stale synchronous parallel (Ho et al. 2013, "More effective distributed ML via a stale synchronous parallel
      parameter server", section 2) sets `bound`. A worker's clock counts how often it has returned for new parameters.
      A worker more than `bound` clocks ahead of the slowest one waits.
    """

    def __init__(self, workers: Iterable[int], *, bound: float = math.inf, group: int = 1, warm: int = 0) -> None:
        """Raise ValueError if `bound`, `group` or `warm` is out of range."""
        super().__init__(workers)
        if not bound >= 0:
            raise ValueError(f"the staleness bound must be at least 0, got {bound}")
        if not 1 <= group <= len(self.workers):
            raise ValueError(f"group must be from 1 to the number of workers ({len(self.workers)}), got {group}")
        if warm < 0:
            raise ValueError(f"the warm start must be at least 0 gradients, got {warm}")
        self.bound, self.group, self.warm = bound, group, warm
        self.clocks = dict.fromkeys(self.workers, 0)
        """The clock of each active worker. Clocks start after the warm start."""
        self._computing: set[int] = set()
        """The workers that have been sent parameters and have not yet requested new ones."""

    @property
    def full(self) -> bool:
        """Whether enough gradients have been accepted for an update: `group`, or one during the warm start."""
        return self.taken >= (1 if self.warm else self.group)

    def update(self) -> None:
        """Record an update, and count down the warm start."""
        super().update()
        if self.warm > 0:
            self.warm -= 1

    def ask(self, worker: int) -> None:
        """Queue a worker's request for parameters, and advance its clock unless the warm start is running."""
        super().ask(worker)
        # An iteration has ended only if the worker was sent parameters before, and has not left the run since.
        if worker in self._computing and worker in self.clocks:
            self._computing.discard(worker)
            if not self.warm:
                self.clocks[worker] += 1

    def ready(self) -> list[int]:
        """Return the waiting workers within `bound` clocks of the slowest; in the warm start, only the lowest."""
        if self.warm:
            return [worker for worker in self.waiting if worker == self.workers[0]]
        slowest = min(self.clocks.values(), default=0)
        return [worker for worker in self.waiting if self.clocks[worker] - slowest <= self.bound]

    def answer(self, worker: int) -> None:
        """Record that a waiting worker has been sent the parameters, and is now computing a gradient."""
        super().answer(worker)
        self._computing.add(worker)

    def leave(self, worker: int) -> None:
        """Remove a worker and its clock, so that it no longer holds back faster workers."""
        super().leave(worker)
        self.clocks.pop(worker, None)


class Backup(Order):
    """The synchronous server policy with backup workers (Chen et al. 2016, arXiv 1604.00981, algorithms 3 and 4).

    Each step uses the first `len(workers) - backups` gradients, and does not wait for the stragglers. A gradient
    carries the version of the parameters that it was computed from, and is discarded if that step is over. If too few
    workers remain, a step uses the gradients of all that do.
    """

    def __init__(self, workers: Iterable[int], *, backups: int) -> None:
        """Require gradients from all but `backups` of the workers in each step. Raise ValueError if none is left."""
        super().__init__(workers)
        if backups < 0:
            raise ValueError(f"backups must be at least 0, got {backups}")
        if backups >= len(self.workers):
            raise ValueError(f"backups must be less than the number of workers ({len(self.workers)}), got {backups}")
        self.needed = len(self.workers) - backups
        """The number of gradients per step."""
        self._contributed: set[int] = set()
        """The workers whose gradients have been accepted in the current step."""

    def push(self, worker: int, version: int) -> bool:
        """Record a gradient, and return whether to accept it: only a worker's first one for the current step counts."""
        if version != self.version or worker in self._contributed:
            self.late[worker] += 1
            return False
        accepted = super().push(worker, version)
        if accepted:
            self._contributed.add(worker)
        return accepted

    @property
    def full(self) -> bool:
        """Whether the step has `needed` gradients, or one from every remaining worker if there are fewer."""
        possible = len(self._contributed.union(self.workers))
        return self.taken > 0 and self.taken >= min(self.needed, possible)

    def update(self) -> None:
        """Record an update and begin the next step, to which every worker may contribute again."""
        super().update()
        self._contributed.clear()

    def ready(self) -> list[int]:
        """Return the waiting workers that have not contributed to this step. The others must wait for the update."""
        return [worker for worker in self.waiting if worker not in self._contributed]


def softsync_group(softsync: int | None, workers: int) -> int:
    """Return the number of gradients per update for n-softsync: workers // softsync, or 1 if `softsync` is None.

    Raise ValueError unless 1 <= softsync <= workers.
    """
    if softsync is not None and not 1 <= softsync <= workers:
        raise ValueError(f"softsync must be from 1 to the number of workers ({workers}), got {softsync}")
    return workers // (softsync or workers)


def asynchronous(bound: float, softsync: int | None, warm: int) -> Callable[[range, bool], Order]:
    """Return a factory of `Asynchronous` policies, which takes the workers and whether the server is the first.

    They apply gradients as these arrive. See `parameter_server` for the staleness `bound`, `softsync` and `warm`.
    """

    def make_policy(workers: range, is_first: bool) -> Order:
        """Create the policy of one parameter server."""
        group = softsync_group(softsync, len(workers))
        # Only the first server enforces the staleness bound, because workers fetch from it before the others.
        return Asynchronous(workers, group=group, bound=bound if is_first else math.inf, warm=warm)

    return make_policy


def with_backups(backups: int) -> Callable[[range, bool], Order]:
    """Return a factory of `Backup` policies, which takes the workers and whether the server is the first.

    Such a parameter server updates synchronously, but does not wait for the `backups` slowest workers of a step.
    """
    return lambda workers, is_first: Backup(workers, backups=backups)
