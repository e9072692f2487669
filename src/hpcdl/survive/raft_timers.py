"""When a rank of the consensus sends again, and when it starts an election; counted in ticks."""

from __future__ import annotations

from random import Random

RETRY_TICKS = 3
"""Ticks after which what was not answered is sent again."""
ELECTION_TICKS = 12
"""A rank starts an election when it has heard from no leader for this many ticks to twice as many, at random."""
RANKS_PER_TICK = 32
"""A leader exchanges a message with about this many ranks in a tick of 1 ms. With more members all time-outs grow in
proportion, since a broadcast must be much quicker than the election time-out (Raft, section 5.6)."""
MAX_DOUBLINGS = 4


class Timers:
    """The ticks that are left until a retry and until an election, for a rank at `position` among `members` ranks."""

    def __init__(self, members: int, position: int, random: Random) -> None:
        self._scale = -(-members // RANKS_PER_TICK)
        # Among hundreds, random time-outs alone leave many candidates within one broadcast, who split the vote. So the
        # time-out also grows with the logarithm of the position: few ranks share the earliest ones.
        self._tier = 2 * position.bit_length() if self._scale > 1 else 0
        self._random = random
        self.failed_elections = 0
        """Each doubles the next time-out, in case the network is slower than assumed."""
        self.retry = self.election = 0
        self.reset()

    def reset(self) -> None:
        """Restart both timers."""
        self.reset_retry()
        self.reset_election()

    def reset_retry(self) -> None:
        """Restart the timer for sending again."""
        self.retry = RETRY_TICKS * self._scale

    def reset_election(self) -> None:
        """Restart the election timer, with a new random time-out."""
        ticks = ELECTION_TICKS * self._scale
        spread = ticks << min(self.failed_elections, MAX_DOUBLINGS)
        self.election = ticks * self._tier + self._random.randrange(spread, 2 * spread)
