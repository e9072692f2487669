"""Which nodes of a streamed all-reduce own nothing, because they are slow or late.

Each owner times the arrival of its peers' messages, and reports that in a vote. All ranks get all votes, and count them
the same way.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from statistics import median, median_low
from typing import NamedTuple

CALLS, MOST_CALLS = 3, 192
"""A node loses its share, or gets it back, after 3 calls in a row that say so. Each time that it is spared and no call
confirms the reason, it takes twice as many to spare it again."""
NOISE_US = 2000
"""Smaller differences are not counted: the operating system causes those."""
BEHIND = 2.5
"""In a narrow window, all wait for the slowest link, and the other links' queues run empty. A node is slow if its
segments are awaited this many times as long as the others'."""
SLOW = 1.5
"""In a wide window every link runs at its own rate. A node is slow if it takes this many times as long as the others
for the same bytes."""
STILL_SLOW = 1.1
"""Either of them for a node that is spared. Once its link has recovered, it is ahead of the others."""
LATE, STILL_LATE = 0.35, 0.25
"""The same for its lateness, as a part of the time that the call takes after its arrival. Sparing a node adds up to an
eighth to what the others send, which they make up for while they wait."""


class Vote(NamedTuple):
    """An owner's view of one call."""

    veto: bool
    """Whether rebalancing is switched off on this rank."""
    narrow: bool
    """Whether the window was narrow."""
    late: int
    """The places that were late, as a set of bits."""
    took_us: Sequence[int]
    """For each place, how long its terms took; 0 where that is not known."""


def late_places(entered_ns: Mapping[int, int], now_ns: int, spared: Container[int]) -> int:
    """Return a vote's `late`, from the times of the other places' first messages."""
    typical = median_low(entered_ns.values())
    late = 0
    for place, entered in entered_ns.items():
        if entered - typical > max(1000 * NOISE_US, (now_ns - entered) * (STILL_LATE if place in spared else LATE)):
            late |= 1 << place
    return late


class Tally:
    """Counts the votes of call after call among `size` nodes."""

    def __init__(self, size: int) -> None:
        self.spared: dict[int, str] = {}
        """The places that own nothing, each with the reason: "slow" or "late"."""
        self._size, self._streaks, self._required_streaks = size, [0] * size, [CALLS] * size

    def count(self, votes: Mapping[int, Vote]) -> None:
        """Take one call's votes, by the places of its owners. At most a quarter of the nodes is spared, or one."""
        reasons = {} if any(each.veto for each in votes.values()) else self._reasons(votes)
        for place in range(self._size):
            reason = reasons.get(place)
            is_spared = place in self.spared
            self._streaks[place] = self._streaks[place] + 1 if bool(reason) != is_spared else 0
            if is_spared and reason and place not in votes:
                self.spared[place], self._required_streaks[place] = reason, CALLS
            elif is_spared and self._streaks[place] >= CALLS:
                del self.spared[place]
                self._streaks[place] = 0
            elif (
                reason
                and self._streaks[place] >= self._required_streaks[place]
                and len(self.spared) < max(1, self._size // 4)
            ):
                self.spared[place], self._streaks[place] = reason, 0
                self._required_streaks[place] = min(2 * self._required_streaks[place], MOST_CALLS)

    def _reasons(self, votes: Mapping[int, Vote]) -> dict[int, str]:
        """Return the places that were slow or late in one call."""
        reasons = {}
        narrow = all(each.narrow for each in votes.values())
        # TCP shares a link unevenly between its connections, so only the mean over a sender's receivers says much.
        totals = [sum(column) for column in zip(*(each.took_us for each in votes.values()), strict=True)]
        for place, total in enumerate(totals):
            voters = len(votes) - (place in votes)
            if 2 * sum(each.late >> place & 1 for each in votes.values()) > voters:
                reasons[place] = "late"
            elif total > NOISE_US * voters and voters > 1:
                # A slow node also receives slowly, so its own view is left out.
                place_times_us = votes[place].took_us if place in votes else [0] * self._size
                typical = median([totals[other] - place_times_us[other] for other in votes if other != place]) / (
                    voters - 1
                )
                factor = STILL_SLOW if place not in votes else BEHIND if narrow else SLOW
                if total / voters > max(factor * typical, typical + NOISE_US):
                    reasons[place] = "slow"
        return reasons
