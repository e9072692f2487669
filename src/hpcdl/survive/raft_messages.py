"""The data of the consensus: memberships, the log, and the messages. Section numbers are those of the Raft paper."""

from __future__ import annotations

from typing import Any, Literal, NamedTuple


class _Members(NamedTuple):
    epoch: int
    members: tuple[int, ...]


class Membership(_Members):
    """The members of the group, as the pair (epoch, members). The epoch counts the membership changes.

    The attribute `stands_in` pairs each rank that has left since the last committed membership with its first surviving
    backup, or with None. It is not an item of the tuple, and comparisons ignore it.
    """

    stands_in: StandIns = ()

    def __new__(cls, epoch: int, members: tuple[int, ...], stands_in: StandIns = ()) -> Membership:
        """Create the pair (epoch, members), and attach `stands_in` as an attribute outside the tuple.

        `stands_in` pairs each rank that has left with its first surviving backup, or None. Comparisons ignore it.
        """
        membership = super().__new__(cls, epoch, members)
        membership.stands_in = stands_in
        return membership

    def _replace(self, **changes: Any) -> Membership:
        """Return a copy with some fields changed.

        Unlike NamedTuple's method, this preserves `stands_in`, the backups of the ranks that have left, which is an
        attribute outside the tuple.
        """
        return Membership(**{**self._asdict(), "stands_in": self.stands_in, **changes})


class Entry(NamedTuple):
    """A log entry. One that repeats the previous membership is the no-op of section 8."""

    term: int
    membership: Membership


class State(NamedTuple):
    """A rank's persistent Raft state, to be stored before the messages of the same step are sent (figure 2)."""

    term: int
    voted_for: int | None
    log: tuple[Entry, ...]
    commit: int


class RequestVote(NamedTuple):
    """A candidate's request for a vote (5.2)."""

    term: int
    last_index: int
    last_term: int


class Vote(NamedTuple):
    """The reply to RequestVote, with the last entry that the voter knows to be committed."""

    term: int
    granted: bool
    commit_index: int
    commit_term: int


class Append(NamedTuple):
    """The leader's AppendEntries: the entries that follow `previous_index`, and its commit index (5.3)."""

    term: int
    previous_index: int
    previous_term: int
    entries: tuple[Entry, ...]
    commit: int


class Appended(NamedTuple):
    """The reply to Append, with the follower's commit index. On success, the logs are equal up to `match`."""

    term: int
    success: bool
    match: int
    commit: int


class Report(NamedTuple):
    """A follower's report of failed and joining ranks. The leader sends one back if a joining rank has failed."""

    failed: tuple[int, ...]
    joining: tuple[int, ...]


class Committed(NamedTuple):
    """The committed log, sent to an outdated non-member that requests a vote. Valid in any term, from any sender."""

    log: tuple[Entry, ...]


type Message = RequestVote | Vote | Append | Appended | Report | Committed
type Outgoing = list[tuple[int, Message]]
"""The messages to send, as (destination rank, message) pairs."""
type Role = Literal["follower", "candidate", "leader"]
type StandIns = tuple[tuple[int, int | None], ...]
