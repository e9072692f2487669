"""The retry and election timers of a Raft node, counted in ticks."""

from __future__ import annotations

from random import Random

RETRY_TICKS = 3
"""The ticks after which an unanswered message is resent."""
ELECTION_TICKS = 12
"""A rank starts an election after a random time without a leader's message, between this many ticks and twice that."""
RANKS_PER_TICK = 32
"""A leader exchanges a message with about this many ranks in a tick of 1 ms. With more members all time-outs grow in
proportion, since a broadcast must be much quicker than the election time-out (Raft, section 5.6)."""
MAX_DOUBLINGS = 4


class Timers:
    """The ticks remaining until a node's next retry and its next election."""

    def __init__(self, members: int, position: int, random: Random) -> None:
        """Start Raft's resend and election timers for the rank at index `position` among `members` sorted ranks."""
        # All time-outs grow with the group, because the leader's broadcast takes longer.
        self._scale = -(-members // RANKS_PER_TICK)
        # With hundreds of ranks, many random time-outs would expire during one broadcast and split the vote. So the
        # time-out also grows with the logarithm of the position, and only a few ranks have the shortest ones.
        self._tier = 2 * position.bit_length() if self._scale > 1 else 0
        self._random = random
        self.failed_elections = 0
        """Each failed election doubles the next time-out, in case the network is slower than assumed."""
        self.retry = self.election = 0
        self.reset()

    def reset(self) -> None:
        """Restart the timer for resending messages and the timer for starting an election."""
        self.reset_retry()
        self.reset_election()

    def reset_retry(self) -> None:
        """Restart the timer after which unanswered messages are resent."""
        self.retry = RETRY_TICKS * self._scale

    def reset_election(self) -> None:
        """Restart Raft's election timer with a random time-out, which backs off exponentially after failed elections.

        Large groups get two adjustments. The factor `_scale` lengthens the time-out, as broadcasts take longer. And
        `_tier`, which grows with the logarithm of this rank's position, adds a fixed delay, so that only a few low
        ranks become candidates at once and the vote is not split. In small groups these are 1 and 0.
        """
        ticks = ELECTION_TICKS * self._scale
        spread = ticks << min(self.failed_elections, MAX_DOUBLINGS)
        self.election = ticks * self._tier + self._random.randrange(spread, 2 * spread)
