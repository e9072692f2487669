"""Whether long blocking calls between two nodes send short or long segments over TCP: whichever has been faster.

Short segments are sent eagerly, and keep a slow link busy in both directions: at 1 Gbit/s long ones take up to 90 %
longer. Where the processor is the limit, short ones take a third longer. No bit of a result depends on the choice.
Times here are nanoseconds per byte, and a call's number counts all calls of its communicator.
"""

from __future__ import annotations

from itertools import pairwise

from hpcdl.tuning.coding import FAST_LINK_NS

LONG_SEGMENT_BYTES = 1 << 20
LEAST_BYTES = 512 << 10
"""In a shorter vector, the rendezvous of long segments costs more than their smaller number saves."""
TRIAL_CALLS = 3
"""On a fast link a trial times this many calls with each length. On a slow one it times one, in short segments."""
FIRST_PAUSE, LONGEST_PAUSE = 16, 512
"""About this many calls pass between two trials on a fast link. The pauses double from the first to the second."""


class Contest:
    """Chooses the segments of similar calls by trials. Ranks that pass the same numbers and times choose alike."""

    def __init__(self) -> None:
        """Begin with a trial in short segments, which shows whether the link is fast enough to try long ones."""
        self.next_trial = 0
        """The number from which calls belong to a trial."""
        self.long_wins = self._is_fast = False
        self._numbers: list[int] = []
        """Of the calls of this trial so far."""
        self._pause, self._spacing = 1, 1
        self._lead = 0.0
        """By what fraction long segments have been faster. Before they have been timed, they are presumed to win."""

    def is_long(self, number: int) -> bool:
        """Return whether the call with this number, the next of this contest, sends long segments."""
        if number < self.next_trial or not self._is_fast:
            return self.long_wins
        return self.long_wins == (len(self._numbers) < TRIAL_CALLS)  # the winner goes first

    def count(self, number: int) -> bool:
        """Count a call of a trial, and return whether it was the last. Then `decide` must follow."""
        self._numbers.append(number)
        return len(self._numbers) == (2 * TRIAL_CALLS if self._is_fast else 1)

    def decide(self, short_ns: float, long_ns: float) -> None:
        """End a trial, given its times. `long_ns` counts only if it had calls in long segments."""
        was_fast, self._is_fast = self._is_fast, short_ns < FAST_LINK_NS
        if self._is_fast and was_fast:  # earlier trials count too, as a single one is noisy
            self._lead = self._lead / 2 + (short_ns - long_ns) / max(short_ns, long_ns, 1e-9)
        else:
            self._lead = 0.0
        self.long_wins = self._is_fast and self._lead >= 0
        self._pause = FIRST_PAUSE if self._is_fast and not was_fast else min(2 * self._pause, LONGEST_PAUSE)
        numbers, self._numbers = self._numbers, []
        # Other calls take numbers too. The smallest gap is safe from a program's other phases.
        self._spacing = min((later - earlier for earlier, later in pairwise(numbers)), default=self._spacing)
        self.next_trial = numbers[-1] + self._pause * self._spacing
