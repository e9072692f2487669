"""The MPI tags of a communicator's non-blocking calls and persistent plans. No two live operations share one.

A call's tag follows from its number, so tags come round. A call whose tag an earlier one still has on this rank starts
its check, but no other message, until that one has ended. MPI keeps the order of messages with equal tags, so the ranks
need not agree on when that is. Plans live for any time, and have the other half of the tags.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable

from hpcdl.kernel.instructions import NUMBERED_TAGS


class Tags:
    """Divides `count` tags from NUMBERED_TAGS on. `live_calls` gives the numbers of the calls in flight."""

    def __init__(self, count: int, live_calls: Callable[[], Iterable[int]]) -> None:
        self.for_calls, self.for_plans = count - count // 2, count // 2
        self._live_calls = live_calls
        self._oldest_call = 1
        """All calls with lower numbers have ended."""
        self.next_place = 0
        """Where the search for a plan's tag begins; equal on all ranks. Places count on when the tags come round."""
        self._holders = weakref.WeakValueDictionary[int, object]()

    def of_call(self, number: int) -> int:
        """Return the tag of the call with this number."""
        return NUMBERED_TAGS + number % self.for_calls

    def is_free(self, number: int) -> bool:
        """Return whether the call with this number may use its tag, as all earlier calls with that tag have ended."""
        if number - self.for_calls >= self._oldest_call:
            self._oldest_call = min([number, *self._live_calls()])
        return number - self.for_calls < self._oldest_call

    def of_plan(self, place: int) -> int:
        """Return the plans' tag at this place."""
        return NUMBERED_TAGS + self.for_calls + place % self.for_plans

    def first_free_place(self, start: int) -> int:
        """Return the first place from `start` on whose tag no plan has on this rank, or the end of one full search."""
        end = self.next_place + self.for_plans
        return next((place for place in range(start, end) if self.of_plan(place) not in self._holders), end)

    def hold(self, tag: int, holder: object) -> None:
        """Keep a plan's tag from other plans for as long as `holder` exists."""
        self._holders[tag] = holder
