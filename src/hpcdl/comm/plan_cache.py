"""A communicator's compiled plans by signature, bounded by their memory."""

from __future__ import annotations

from random import Random
from typing import Any

FIRST_BYTES, MOST_BYTES = 16 << 20, 128 << 20
"""A cache has room for the first. It grows up to the second, but only by plans that were evicted and needed again."""
MOST_REMEMBERED = 1 << 15
"""Evicted signatures: about as many as the largest cache holds."""

_random = Random(0)


class PlanCache(dict[tuple[Any, ...], Any]):
    """A dictionary that the kernel's shortcut reads. A plan has a `signature`, `cached_bytes` and `free()`."""

    def __init__(self) -> None:
        self._plans: list[Any] = []
        self._free_bytes = self._room_bytes = FIRST_BYTES
        self._evicted_hashes: set[int] = set()

    def add(self, plan: Any) -> None:
        """Store a plan, and evict others if there is no room for it. Only one thread may call this at a time."""
        if self._evicted_hashes and hash(plan.signature) in self._evicted_hashes:
            growth_bytes = min(plan.cached_bytes, MOST_BYTES - self._room_bytes)
            self._room_bytes += growth_bytes
            self._free_bytes += growth_bytes
        while self._plans and self._free_bytes < plan.cached_bytes:
            self._evict()
        self._plans.append(plan)
        self._free_bytes -= plan.cached_bytes
        self[plan.signature] = plan

    def free(self) -> None:
        """Free all plans' MPI requests."""
        for plan in self._plans.copy():
            plan.free()

    def _evict(self) -> None:
        """Drop a random plan. If the oldest left, a loop over more signatures than fit would never find one."""
        plans = self._plans
        index = _random.randrange(len(plans))
        plans[index], plans[-1] = plans[-1], plans[index]
        plan = plans.pop()
        self._free_bytes += plan.cached_bytes
        self.pop(plan.signature, None)  # two threads may have compiled it
        if len(self._evicted_hashes) >= MOST_REMEMBERED:
            self._evicted_hashes.clear()
        self._evicted_hashes.add(hash(plan.signature))
        plan.free()
