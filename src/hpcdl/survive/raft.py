"""Consensus on membership: Raft as a pure state machine, whose log contains only memberships.

See D. Ongaro and J. Ousterhout, "In Search of an Understandable Consensus Algorithm", 2014. Numbers such as 5.3 refer
to its sections, and the terms follow its figure 2. This implementation differs as follows:

- There are no heartbeats. Failure reports drive the protocol, and an idle node needs no ticks.
- The lowest rank leads term 1 without an election, as if all had voted for it.
- Any number of ranks may leave or join at once. This generalises section 6's joint consensus: an election needs a
  quorum of *each* membership from the last one known to be committed to the end of the log. A commit needs the same up
  to the entry being committed.
- Exactly half of the members are a quorum if they include the lowest rank. Any two quorums still intersect.
- The commit index is persistent. Otherwise a restarted rank would need a quorum of every past membership.
- Before it gives up for lack of a quorum, a rank checks that no live peer knows of a later commit.

Safety argument: suppose that a leader commits entry e with commit index c, using quorums of the memberships c to e.
Suppose that a candidate of a later term has commit index c' and lacks e, so that c' < e. It needs quorums of the
memberships from c' to the end of its log. By induction it has every entry committed before e, and the leader had the
entry committed at c'. So both need a quorum of the membership at max(c, c'), one of whose members has both acknowledged
e and voted. The rest follows as in 5.4.3. The same argument rules out two leaders in one term.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterable, Mapping, Sequence
from random import Random
from typing import NamedTuple

from hpcdl.survive.raft_messages import (
    Append,
    Appended,
    Committed,
    Entry,
    Membership,
    Message,
    Outgoing,
    Report,
    RequestVote,
    Role,
    StandIns,
    State,
    Vote,
)
from hpcdl.survive.raft_timers import Timers


class View(NamedTuple):
    """Facts derived from the log and the reports. Cached, as they cost O(members) and few messages change them."""

    excluded: bool
    """This rank was a member, and its removal is committed."""
    is_voter: bool
    """This rank is in the last committed membership or a later one."""
    peers: frozenset[int]
    """The other voters that have not been reported as failed."""
    quorum_impossible: bool
    """The live voters are not a quorum of every membership that a decision needs."""
    log_outdated: bool
    """The log does not yet reflect a reported failure or join."""


def is_quorum(ranks: Collection[int], members: Sequence[int]) -> bool:
    """Return whether `ranks` contains more than half of `members`, or exactly half including the lowest."""
    twice = 2 * len(frozenset(ranks).intersection(members))
    return twice > len(members) or (twice == len(members) and min(members) in ranks)


def stand_ins(before: Iterable[int], now: Collection[int], backups: Mapping[int, Sequence[int]]) -> StandIns:
    """Map each rank of `before` that is not in `now` to its first surviving backup, or to None.

    A backup holds a copy of a rank's input, so it can contribute that input to the all-reduce after the rank has
    failed.
    """
    gone = sorted(set(before).difference(now))
    return tuple((rank, next((each for each in backups.get(rank, ()) if each in now), None)) for rank in gone)


class Node:
    """One rank's state machine in the Raft consensus on membership.

    Every input (`receive`, `tick`, `report`, `propose_join`, `inquire`) returns the messages to send. Messages may be
    lost, delayed, duplicated and reordered. Rank numbers are permanent identifiers, and are never reused.

    `members` is the initial membership. It must be the same on all ranks, including those that join later. `backups`
    maps each rank to its backups in order of preference; it may be replaced at any time, and only the leader's is used.
    Pass a result of `state()` as `state` to restart a node.
    """

    def __init__(
        self,
        rank: int,
        members: Iterable[int],
        random: Random,
        backups: Mapping[int, Sequence[int]] | None = None,
        state: State | None = None,
    ) -> None:
        """Start in term 1 with the lowest member as leader, or restart as a follower from a saved `state`.

        This is one rank's state machine in Raft, whose log entries are memberships. `members` is the initial one,
        `random` draws the time-outs, and `backups` lists for each rank those that may take over its input, best first.
        """
        first = Membership(0, tuple(sorted(set(members))))
        if not first.members:
            raise ValueError("a membership needs at least one rank, and members is empty")
        if state is not None and state.log[0].membership != first:
            began = state.log[0].membership.members
            raise ValueError(f"the state begins with the members {began}, not {first.members}")
        self.rank = rank
        self.backups = backups or {}
        self.role: Role = "follower"
        self.leader: int | None = None
        self.lost_quorum = False
        """Whether too many ranks have failed for a quorum to remain. The node then makes no more decisions."""
        if state is None:
            self.leader = first.members[0]
            self.role = "leader" if rank == self.leader else "follower"
            state = State(1, self.leader, (Entry(0, first),), 0)
        self.term, self._voted_for, self._commit = state.term, state.voted_for, state.commit
        self._log = list(state.log)
        self._failed: set[int] = set()
        self._joining: set[int] = set()
        self._decisions: list[Membership] = []
        self._outbox: Outgoing = []
        # Candidate state:
        self._votes: dict[int, Vote] = {}
        # Leader state:
        self._term_start = 1  # the index of this term's first entry
        self._next: dict[int, int] = {}  # nextIndex of figure 2
        self._match: dict[int, int] = {}  # matchIndex of figure 2
        self._known_commit: dict[int, int] = {}  # each follower's commit index
        self._has_uncommitted: set[int] = set()  # followers that have acknowledged an uncommitted entry
        self._lagging: set[int] = set()  # followers that lack an entry or the latest commit index
        self._cached_view: tuple[tuple[int, ...], View] | None = None
        self._timers = Timers(len(first.members), bisect_left(first.members, rank), random)
        self.wants_ticks = self._has_pending_work()
        """Whether the node has pending work, so that the caller must keep calling `tick`."""

    # ---- queries -----------------------------------------------------------------------------------------------------

    @property
    def committed(self) -> Membership:
        """The last membership that this rank knows to be committed."""
        return self._log[self._commit].membership

    @property
    def excluded(self) -> bool:
        """Whether this rank has been removed from the members. It then never acts again."""
        return self._view.excluded

    @property
    def first(self) -> tuple[int, ...]:
        """The initial members."""
        return self._log[0].membership.members

    @property
    def former(self) -> set[int]:
        """The ranks that were once members and have been removed, as far as this rank knows."""
        ever = {rank for entry in self._log[: self._commit] for rank in entry.membership.members}
        return ever.difference(self.committed.members)

    def decisions(self) -> list[Membership]:
        """Return the memberships committed since the last call."""
        taken, self._decisions = self._decisions, []
        return taken

    def state(self) -> State:
        """Return the state that must survive a crash."""
        return State(self.term, self._voted_for, tuple(self._log), self._commit)

    # ---- inputs ------------------------------------------------------------------------------------------------------

    def report(self, failed: Iterable[int]) -> Outgoing:
        """Report ranks as failed, and return the messages to send.

        A false report may remove a healthy member, but never makes the nodes disagree.
        """
        self._record_reports(failed, ())
        return self._finish_step()

    def propose_join(self, rank: int) -> Outgoing:
        """Propose `rank` as a new member, and return the messages to send.

        Its node must already exist. Raise ValueError if the rank is or was a member.
        """
        if any(rank in entry.membership.members for entry in self._log[: self._commit + 1]):
            raise ValueError(f"rank {rank} is or was a member: one that joins needs an unused number")
        self._record_reports((), (rank,))
        return self._finish_step()

    def inquire(self) -> Outgoing:
        """Start an election to refresh this rank's view, as after a suspension. Return the messages to send.

        The node learns the current leader, or that it has been excluded. The outcome is known once `wants_ticks` is
        False.
        """
        if not self.lost_quorum and not self.excluded and self._view.is_voter:
            self._start_election()
        return self._finish_step()

    def tick(self) -> Outgoing:
        """Advance the timers by one tick, and return the messages to send.

        An election time-out starts a new election. A retry time-out resends unanswered messages.
        """
        if self.wants_ticks:
            timers = self._timers
            timers.retry -= 1
            timers.election -= 1
            if self.role != "leader" and timers.election <= 0:
                timers.failed_elections += self.role == "candidate"
                self._start_election()
            elif timers.retry <= 0:
                timers.reset_retry()
                self._send_pending()
            elif self.role == "follower":
                return []
        return self._finish_step()

    def receive(self, source: int, message: Message) -> Outgoing:
        """Handle a Raft message from the rank `source`, and return the messages to send."""
        if self.excluded:
            return []
        if self.lost_quorum:
            # Only refuse votes: a candidate needs a reply from every live peer to conclude that the quorum is lost.
            refusal = (False, 0, self._log[0].term)
            return [(source, Vote(message.term, *refusal))] if isinstance(message, RequestVote) else []
        if isinstance(message, Committed):  # a peer's committed log: its reply to this rank's outdated candidacy
            self._merge_entries(0, message.log[1:])
            self._commit_up_to(len(message.log) - 1)
        elif isinstance(message, RequestVote) and self._is_outsider(source, message):
            # The candidate does not know that it is not a member. Ignore its term, which would depose the leader
            # (Raft, 6), and send it the committed log instead.
            self._send(source, Committed(tuple(self._log[: self._commit + 1])))
        elif isinstance(message, Report):  # news of failed or joining ranks
            self._record_reports(message.failed, message.joining)
            if self.role == "leader":
                self._send_entries(source)
                if refused := self._failed.intersection(message.joining):  # tell the sender which of them have failed
                    self._send(source, Report(tuple(sorted(refused)), ()))
        else:
            if message.term > self.term:  # figure 2, "all servers"
                self.term, self._voted_for = message.term, None
                self.role, self.leader = "follower", None
            match message:
                case RequestVote():
                    self._on_request_vote(source, message)
                case Vote():
                    self._on_vote(source, message)
                case Append():
                    self._on_append(source, message)
                case Appended():
                    self._on_appended(source, message)
        return self._finish_step()

    # ---- elections (5.2, 5.4.1) --------------------------------------------------------------------------------------

    def _start_election(self) -> None:
        """Become a candidate in the next term, vote for this rank, and request the peers' votes."""
        self.term += 1
        self._voted_for = self.rank
        self.role, self.leader = "candidate", None
        self._votes = {}
        self._timers.reset()
        self._send_pending()

    def _on_request_vote(self, candidate: int, request: RequestVote) -> None:
        """Reply to a vote request. Grant at most one vote per term, and only to a candidate with an up-to-date log."""
        granted = request.term == self.term and self._voted_for in (None, candidate) and self._is_up_to_date(request)
        if granted:
            self._voted_for = candidate
            self._timers.reset_election()
        self._send(candidate, Vote(self.term, granted, self._commit, self._log[self._commit].term))

    def _is_up_to_date(self, request: RequestVote) -> bool:
        """Return whether the candidate's log is at least as recent as this node's, by last term and then length."""
        return (request.last_term, request.last_index) >= (self._log[-1].term, self._last_index)

    def _on_vote(self, voter: int, vote: Vote) -> None:
        """Record a reply to this node's vote request, and adopt the voter's commit index if the logs match up to it."""
        if self.role != "candidate" or vote.term < self.term:
            return
        self._votes[voter] = vote
        # Entries with the same index and term imply identical logs up to that index (Raft, 5.3).
        if vote.commit_index <= self._last_index and self._log[vote.commit_index].term == vote.commit_term:
            self._commit_up_to(vote.commit_index)

    def _is_elected(self) -> bool:
        """Return whether the granted votes are a quorum of every membership from the committed one onwards.

        While a change of members is uncommitted, both the old and the new ones must agree (Raft's joint consensus).
        """
        if not self._may_be_quorum(len(self._votes)):
            return False
        votes = {self.rank, *(voter for voter, vote in self._votes.items() if vote.granted)}
        return self._is_quorum_of_each(votes, self._last_index)

    def _become_leader(self) -> None:
        """Take over as leader: reset the replication state, append an entry, and send it to the followers."""
        self.role, self.leader = "leader", self.rank
        self._next, self._match, self._known_commit, self._has_uncommitted = {}, {}, {}, set()
        self._term_start = len(self._log)
        # Entries of earlier terms can only be committed together with one of the current term (Raft, 5.4.2 and 8).
        self._log.append(Entry(self.term, self._proposal()))
        self._send_pending()

    # ---- replication (5.3, 5.4.2) ------------------------------------------------------------------------------------

    def _send_entries(self, peer: int) -> None:
        """Send a follower the log entries from its next index onwards, with the leader's commit index."""
        previous = self._next.get(peer, self._term_start) - 1
        entries = tuple(self._log[previous + 1 :])
        self._send(peer, Append(self.term, previous, self._log[previous].term, entries, self._commit))

    def _on_append(self, leader: int, append: Append) -> None:
        """Handle a leader's Append (Raft's AppendEntries): store its entries, advance the commit index, and reply.

        Reject it if its term is out of date, or if the log lacks the entry that precedes the new ones.
        """
        is_old = append.term < self.term
        if not is_old:
            self.role, self.leader = "follower", leader
            self._timers.reset_election()
        if is_old or not self._has_entry(append.previous_index, append.previous_term):
            self._send(leader, Appended(self.term, False, 0, self._commit))
            return
        self._merge_entries(append.previous_index, append.entries)
        match = append.previous_index + len(append.entries)
        self._commit_up_to(min(append.commit, match))
        self._send(leader, Appended(self.term, True, match, self._commit))

    def _has_entry(self, index: int, term: int) -> bool:
        """Return whether the log has an entry of this term at this index."""
        return index <= self._last_index and self._log[index].term == term

    def _merge_entries(self, previous_index: int, entries: Sequence[Entry]) -> None:
        """Add the entries that follow `previous_index` to the log, truncating it first at any conflicting entry."""
        for index, entry in enumerate(entries, previous_index + 1):
            if index <= self._last_index and self._log[index].term != entry.term:
                del self._log[index:]
            if index > self._last_index:
                self._log.append(entry)

    def _on_appended(self, follower: int, reply: Appended) -> None:
        """Handle a follower's reply to an Append: record its progress, or resend from an earlier index if it failed."""
        if self.role != "leader" or reply.term < self.term:
            return
        self._known_commit[follower] = max(self._known_commit.get(follower, 0), reply.commit)
        if reply.success:
            self._match[follower] = max(self._match.get(follower, 0), reply.match)
            self._next[follower] = self._match[follower] + 1
            if reply.match > self._commit:
                self._has_uncommitted.add(follower)
        else:
            # The logs agree up to the follower's commit index, since every leader has all committed entries.
            self._next[follower] = reply.commit + 1
            self._send_entries(follower)
        if not self._is_lagging(follower):
            self._lagging.discard(follower)

    def _committable_index(self) -> int:
        """Return the highest log index that the leader may commit, or the current commit index if none is higher.

        The entry must be from the current term (Raft, 5.4.2), and be stored by a quorum of every membership up to it.
        """
        if not self._may_be_quorum(len(self._has_uncommitted)):  # too few followers have acknowledged anything new
            return self._commit
        for index in range(self._last_index, self._commit, -1):
            holders = {self.rank, *(peer for peer, match in self._match.items() if match >= index)}
            if self._is_current_term(index) and self._is_quorum_of_each(holders, index):
                return index
        return self._commit

    def _is_current_term(self, index: int) -> bool:
        """Return whether the log entry at `index` was created in the current term."""
        return self._log[index].term == self.term

    def _commit_up_to(self, index: int) -> None:
        """Advance the commit index to `index`, recording each membership change. Stop if one excludes this rank."""
        while self._commit < index and not self.excluded:
            before = self.committed
            self._commit += 1
            if self.committed != before:
                self._decisions.append(self.committed)
            if self.role == "leader":
                self._lagging = set(self._view.peers)  # no follower has the new commit index yet

    # ---- memberships (6) ---------------------------------------------------------------------------------------------

    @property
    def _last_index(self) -> int:
        """The index of the last log entry."""
        return len(self._log) - 1

    @property
    def _latest(self) -> Membership:
        """The membership in the last log entry, which may not be committed yet."""
        return self._log[-1].membership

    def _active_memberships(self, index: int) -> list[Membership]:
        """Return the memberships from the last committed entry up to `index`. A decision needs a quorum of each."""
        return [entry.membership for entry in self._log[self._commit : index + 1]]

    def _is_quorum_of_each(self, ranks: Collection[int], index: int) -> bool:
        """Return whether `ranks` is a quorum of every membership from the last committed entry up to `index`."""
        return all(is_quorum(ranks, membership.members) for membership in self._active_memberships(index))

    def _may_be_quorum(self, peer_count: int) -> bool:
        """Return whether this rank and `peer_count` more ranks are at least half of the committed membership.

        This cheap necessary condition avoids an O(members) quorum check for most replies.
        """
        return 2 * (peer_count + 1) >= len(self._active_memberships(self._last_index)[0].members)

    @property
    def _view(self) -> View:
        """The `View` derived from the log and the reported failures and joins, recomputed only when they change.

        It says whether this rank is excluded or may vote, which other voters are alive, whether too few are alive for a
        quorum, and whether the log has yet to reflect a report. Each of these costs O(members), hence the cache.
        """
        # This key suffices: logs with the same last index and term are equal (Raft, 5.3), and both sets only grow.
        key = len(self._log), self._log[-1].term, self._commit, len(self._failed), len(self._joining)
        if self._cached_view is None or self._cached_view[0] != key:
            voters = frozenset[int]().union(
                *(membership.members for membership in self._active_memberships(self._last_index))
            )
            peers = voters - self._failed - {self.rank}
            view = View(
                excluded=self.rank not in self.committed.members and self.rank in self.former,
                is_voter=self.rank in voters,
                peers=peers,
                quorum_impossible=not self._is_quorum_of_each(peers | {self.rank}, self._last_index),
                log_outdated=self._desired_members() != self._latest.members,
            )
            self._cached_view = key, view
        return self._cached_view[1]

    def _is_outsider(self, candidate: int, request: RequestVote) -> bool:
        """Return whether the candidate is a non-member whose log lacks committed entries, so that it cannot win."""
        is_outdated = (request.last_term, request.last_index) < (self._log[self._commit].term, self._commit)
        return is_outdated and candidate not in self.committed.members

    def _desired_members(self) -> tuple[int, ...]:
        """Return the latest membership plus the ranks that are joining, minus those reported as failed."""
        # A rank that the log has ever named is not new: it is a member already, or was removed and may not return.
        new = {rank for rank in self._joining if not any(rank in entry.membership.members for entry in self._log)}
        return tuple(sorted((new | set(self._latest.members)) - self._failed))

    def _proposal(self) -> Membership:
        """Return the membership for the leader's next log entry.

        If ranks have failed or are joining, it has the next epoch number and names a stand-in for each rank that
        leaves. Otherwise it is the latest membership, and the entry is a no-op. A stand-in is the first surviving rank
        among those that back up the leaver's input.
        """
        members = self._desired_members()
        if members == self._latest.members:
            return self._latest
        stands_in = stand_ins(self.committed.members, members, self.backups)
        return Membership(self._latest.epoch + 1, members, stands_in)

    # ---- state transitions -------------------------------------------------------------------------------------------

    def _record_reports(self, failed: Iterable[int], joining: Iterable[int]) -> None:
        """Record failed and joining ranks, and react if any are new.

        A follower forwards the report to a live leader. If the leader is gone or no quorum remains, the lowest live
        rank starts an election at once. So does a leader without a quorum, to check for a later commit.
        """
        failed = set(failed) - self._failed - {self.rank}
        joining = set(joining) - self._joining
        self._failed |= failed
        self._lagging -= failed
        self._joining |= joining
        if not (failed or joining):
            return
        if self.lost_quorum or self.excluded or not self._view.is_voter:
            return
        if self.role == "leader" and self._view.quorum_impossible:
            self._start_election()
        elif self.role == "follower" and (self.leader in {None, *self._failed} or self._view.quorum_impossible):
            # The others wait for a random time-out, so this is usually the only candidate. Several are safe too (5.2).
            if self.rank < min(self._view.peers, default=self.rank + 1):
                self._start_election()
        elif self.role == "follower":
            self._send_pending()

    def _finish_step(self) -> Outgoing:
        """Apply the state transitions that the last input has made possible, and return the queued messages.

        A candidate becomes leader or concludes that the quorum is lost. A leader logs reported changes and commits what
        a quorum has stored. If no work is pending afterwards, the timers are reset.
        """
        if self.role == "candidate":
            if self._view.quorum_impossible:
                self.lost_quorum = self._no_peer_has_later_commit()
            elif self._is_elected():
                self._become_leader()
        if self.role == "leader":
            last, commit = self._last_index, self._commit
            if self._view.log_outdated:
                self._log.append(Entry(self.term, self._proposal()))
            self._commit_up_to(self._committable_index())
            if (last, commit) != (self._last_index, self._commit):
                self._has_uncommitted = {peer for peer, match in self._match.items() if match > self._commit}
                self._send_pending()
        if self.lost_quorum or self.excluded or (self.role == "candidate" and not self._view.is_voter):
            self.role, self.leader = "follower", None
        self.wants_ticks = self._has_pending_work()
        if not self.wants_ticks:
            self._timers.failed_elections = 0
            self._timers.reset()
        out, self._outbox = self._outbox, []
        return out

    def _has_pending_work(self) -> bool:
        """Return whether the node still needs clock ticks, for retries or an election.

        It does while a membership change is uncommitted, a follower lags, no live leader is known, or a loss of quorum
        is unconfirmed.
        """
        if self.lost_quorum or not self._view.is_voter or self.excluded:
            return False
        if self._commit < self._last_index or self._view.log_outdated or self._view.quorum_impossible:
            return True
        if self.role == "leader":
            return bool(self._lagging)
        return self.leader is None or self.leader in self._failed

    def _no_peer_has_later_commit(self) -> bool:
        """Return whether every live peer has replied to the vote request, and none has a higher commit index.

        Only then is the quorum certainly lost: a later commit may have shrunk the membership and thus the quorum.
        """
        votes = (self._votes.get(peer) for peer in self._view.peers)
        return all(vote is not None and vote.commit_index <= self._commit for vote in votes)

    def _is_lagging(self, peer: int) -> bool:
        """Return whether a follower has yet to acknowledge the leader's last entry or its commit index."""
        return self._match.get(peer, 0) < self._last_index or self._known_commit.get(peer, 0) < self._commit

    def _send_pending(self) -> None:
        """Send or resend the messages that this node's role requires.

        A leader sends log entries to all peers. A candidate requests the missing votes. A follower reports to the
        leader the failures and joins that are not in its log.
        """
        if self.role == "leader":
            self._lagging = set(filter(self._is_lagging, self._view.peers))
            for peer in sorted(self._view.peers):
                self._send_entries(peer)
        elif self.role == "candidate":
            for peer in sorted(self._view.peers - self._votes.keys()):
                self._send(peer, RequestVote(self.term, self._last_index, self._log[-1].term))
        elif self.leader is not None and self.leader not in self._failed:
            target = set(self._desired_members())
            latest = set(self._latest.members)
            if target != latest:
                self._send(self.leader, Report(tuple(sorted(latest - target)), tuple(sorted(target - latest))))

    def _send(self, rank: int, message: Message) -> None:
        """Queue a message for `rank`. `_finish_step` returns the queue to the caller, which does the sending."""
        self._outbox.append((rank, message))
