"""Consensus on who is a member: Raft as a pure state machine, whose log holds nothing but memberships.

After D. Ongaro and J. Ousterhout, "In Search of an Understandable Consensus Algorithm", 2014; "5.3" below is a section
of that paper, and the names are those of its figure 2. What is different here:

- No heartbeats. Reports of failures drive it, and while all is quiet it asks for no ticks.
- The lowest rank leads term 1 without an election, as if all had voted for it.
- Any number of ranks may leave or join at once. Section 6's joint consensus, generalised: an election needs a quorum of
  *each* membership from the last one known to be committed to the last of the log, a commit up to what is committed.
- Half of the members are a quorum too if the lowest rank is among them: any two quorums still share a member.
- The commit index is kept as well: without it a restarted rank would need a quorum of every membership of the past.
- Before it gives up for want of a quorum, a rank asks all who live whether they know of a later commit.

Why this is safe. Let a leader commit entry e while it knows c to be committed; it asked the memberships c to e. Let a
candidate of a later term know c', and lack e, so that c' < e. It asks those from c' to the last of its log. What was
committed before e it holds, by induction, and the leader held what is committed at c'. So both asked the membership at
max(c, c'), of whose members one has acknowledged e and voted; the rest is 5.4.3. Two candidates of one term likewise.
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
    """What follows from the log and the reports. It takes O(members) to compute, and few messages change it."""

    excluded: bool
    is_voter: bool
    peers: frozenset[int]
    """All others that have a say and live, as far as is known."""
    quorum_impossible: bool
    """No quorum of each membership that has a say is alive."""
    log_outdated: bool
    """The log lacks a failure or a join that was reported."""


def is_quorum(ranks: Collection[int], members: Sequence[int]) -> bool:
    """Are these ranks more than half of the members, or half with the lowest?"""
    twice = 2 * len(frozenset(ranks).intersection(members))
    return twice > len(members) or (twice == len(members) and min(members) in ranks)


def stand_ins(before: Iterable[int], now: Collection[int], backups: Mapping[int, Sequence[int]]) -> StandIns:
    """Map each rank of `before` that is not in `now` to its first surviving backup, or to None."""
    gone = sorted(set(before).difference(now))
    return tuple((rank, next((each for each in backups.get(rank, ()) if each in now), None)) for rank in gone)


class Node:
    """One rank's state machine in the Raft consensus on membership.

    Every input (`receive`, `tick`, `report`, `propose_join`, `inquire`) returns the messages to send. Messages may be
    lost, delayed, duplicated and reordered. Ranks are names: one that has gone never comes back under the same number.
    `members` are those at the very beginning, the same on all ranks, also on one that is about to join; `backups` may
    be replaced at any time, and only the leader's counts. `state` restarts a node from what `state()` returned.
    """

    def __init__(
        self,
        rank: int,
        members: Iterable[int],
        random: Random,
        backups: Mapping[int, Sequence[int]] | None = None,
        state: State | None = None,
    ) -> None:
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
        """No quorum lives, as far as was reported: this rank decides nothing any more."""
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
        # Of a candidate: who has answered what. Of a leader: figure 2's nextIndex and matchIndex, and who knows of
        # which commit.
        self._votes: dict[int, Vote] = {}
        self._term_start = 1
        self._next: dict[int, int] = {}
        self._match: dict[int, int] = {}
        self._known_commit: dict[int, int] = {}
        self._has_uncommitted: set[int] = set()  # who holds an entry that is not committed
        self._lagging: set[int] = set()  # who lacks an entry, or the commit
        self._cached_view: tuple[tuple[int, ...], View] | None = None
        self._timers = Timers(len(first.members), bisect_left(first.members, rank), random)
        self.wants_ticks = self._has_pending_work()
        """Is something outstanding, that time must drive?"""

    # ---- what one may ask --------------------------------------------------------------------------------------------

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

    # ---- the inputs --------------------------------------------------------------------------------------------------

    def report(self, failed: Iterable[int]) -> Outgoing:
        """Report ranks as failed. A false report is safe: it may cost a member, but not the agreement."""
        self._record_reports(failed, ())
        return self._finish_step()

    def propose_join(self, rank: int) -> Outgoing:
        """Propose a rank, whose node must exist, as a new member."""
        if any(rank in entry.membership.members for entry in self._log[: self._commit + 1]):
            raise ValueError(f"rank {rank} is or was a member: one that joins needs an unused number")
        self._record_reports((), (rank,))
        return self._finish_step()

    def inquire(self) -> Outgoing:
        """Find out where this rank stands, for instance after a long sleep: it stands for election.

        Whoever wins, it learns of it; and if it has been excluded, of that. Known when `wants_ticks` is False.
        """
        if not self.lost_quorum and not self.excluded and self._view.is_voter:
            self._start_election()
        return self._finish_step()

    def tick(self) -> Outgoing:
        """Advance the timers by one tick."""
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
        """Handle a message from the rank `source`."""
        if self.excluded:
            return []
        if self.lost_quorum:
            # Nothing but what helps others to come to the same conclusion.
            refusal = (False, 0, self._log[0].term)
            return [(source, Vote(message.term, *refusal))] if isinstance(message, RequestVote) else []
        if isinstance(message, Committed):
            self._merge_entries(0, message.log[1:])
            self._commit_up_to(len(message.log) - 1)
        elif isinstance(message, RequestVote) and self._is_outsider(source, message):
            # It was excluded, or never got in, and does not know it. Its terms must not disturb those inside (6).
            self._send(source, Committed(tuple(self._log[: self._commit + 1])))
        elif isinstance(message, Report):
            self._record_reports(message.failed, message.joining)
            if self.role == "leader":
                self._send_entries(source)
                if refused := self._failed.intersection(message.joining):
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
        self.term += 1
        self._voted_for = self.rank
        self.role, self.leader = "candidate", None
        self._votes = {}
        self._timers.reset()
        self._send_pending()

    def _on_request_vote(self, candidate: int, request: RequestVote) -> None:
        granted = request.term == self.term and self._voted_for in (None, candidate) and self._is_up_to_date(request)
        if granted:
            self._voted_for = candidate
            self._timers.reset_election()
        self._send(candidate, Vote(self.term, granted, self._commit, self._log[self._commit].term))

    def _is_up_to_date(self, request: RequestVote) -> bool:
        return (request.last_term, request.last_index) >= (self._log[-1].term, self._last_index)

    def _on_vote(self, voter: int, vote: Vote) -> None:
        if self.role != "candidate" or vote.term < self.term:
            return
        self._votes[voter] = vote
        # Index and term are the same: so is all before (5.3), and what is committed there is committed here.
        if vote.commit_index <= self._last_index and self._log[vote.commit_index].term == vote.commit_term:
            self._commit_up_to(vote.commit_index)

    def _is_elected(self) -> bool:
        if not self._may_be_quorum(len(self._votes)):
            return False
        votes = {self.rank, *(voter for voter, vote in self._votes.items() if vote.granted)}
        return self._is_quorum_of_each(votes, self._last_index)

    def _become_leader(self) -> None:
        self.role, self.leader = "leader", self.rank
        self._next, self._match, self._known_commit, self._has_uncommitted = {}, {}, {}, set()
        self._term_start = len(self._log)
        # An entry of its own term, by which older ones become committed too (5.4.2, 8).
        self._log.append(Entry(self.term, self._proposal()))
        self._send_pending()

    # ---- replication (5.3, 5.4.2) ------------------------------------------------------------------------------------

    def _send_entries(self, peer: int) -> None:
        previous = self._next.get(peer, self._term_start) - 1
        entries = tuple(self._log[previous + 1 :])
        self._send(peer, Append(self.term, previous, self._log[previous].term, entries, self._commit))

    def _on_append(self, leader: int, append: Append) -> None:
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
        return index <= self._last_index and self._log[index].term == term

    def _merge_entries(self, previous_index: int, entries: Sequence[Entry]) -> None:
        for index, entry in enumerate(entries, previous_index + 1):
            if index <= self._last_index and self._log[index].term != entry.term:
                del self._log[index:]
            if index > self._last_index:
                self._log.append(entry)

    def _on_appended(self, follower: int, reply: Appended) -> None:
        if self.role != "leader" or reply.term < self.term:
            return
        self._known_commit[follower] = max(self._known_commit.get(follower, 0), reply.commit)
        if reply.success:
            self._match[follower] = max(self._match.get(follower, 0), reply.match)
            self._next[follower] = self._match[follower] + 1
            if reply.match > self._commit:
                self._has_uncommitted.add(follower)
        else:
            # What it knows to be committed is in the log of every leader.
            self._next[follower] = reply.commit + 1
            self._send_entries(follower)
        if not self._is_lagging(follower):
            self._lagging.discard(follower)

    def _committable_index(self) -> int:
        """The last index that is committed by now: only entries of my term count (5.4.2)."""
        if not self._may_be_quorum(len(self._has_uncommitted)):
            return self._commit
        for index in range(self._last_index, self._commit, -1):
            holders = {self.rank, *(peer for peer, match in self._match.items() if match >= index)}
            if self._is_current_term(index) and self._is_quorum_of_each(holders, index):
                return index
        return self._commit

    def _is_current_term(self, index: int) -> bool:
        return self._log[index].term == self.term

    def _commit_up_to(self, index: int) -> None:
        while self._commit < index and not self.excluded:
            before = self.committed
            self._commit += 1
            if self.committed != before:
                self._decisions.append(self.committed)
            if self.role == "leader":
                self._lagging = set(self._view.peers)

    # ---- memberships (6) ---------------------------------------------------------------------------------------------

    @property
    def _last_index(self) -> int:
        return len(self._log) - 1

    @property
    def _latest(self) -> Membership:
        return self._log[-1].membership

    def _active_memberships(self, index: int) -> list[Membership]:
        """All memberships that may have a say in what is decided up to this index."""
        return [entry.membership for entry in self._log[self._commit : index + 1]]

    def _is_quorum_of_each(self, ranks: Collection[int], index: int) -> bool:
        return all(is_quorum(ranks, membership.members) for membership in self._active_memberships(index))

    def _may_be_quorum(self, others: int) -> bool:
        """Are this rank and so many others enough in number? It spares most answers the O(members) of a count."""
        return 2 * (others + 1) >= len(self._active_memberships(self._last_index)[0].members)

    @property
    def _view(self) -> View:
        # Logs with the same last index and term are equal (5.3), and the two sets only grow.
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
        """Is it no member, and without a chance to be elected?"""
        is_outdated = (request.last_term, request.last_index) < (self._log[self._commit].term, self._commit)
        return is_outdated and candidate not in self.committed.members

    def _desired_members(self) -> tuple[int, ...]:
        """Who should be a member, as far as this rank has heard."""
        new = {rank for rank in self._joining if not any(rank in entry.membership.members for entry in self._log)}
        return tuple(sorted((new | set(self._latest.members)) - self._failed))

    def _proposal(self) -> Membership:
        members = self._desired_members()
        if members == self._latest.members:
            return self._latest
        stands_in = stand_ins(self.committed.members, members, self.backups)
        return Membership(self._latest.epoch + 1, members, stands_in)

    # ---- what drives it ----------------------------------------------------------------------------------------------

    def _record_reports(self, failed: Iterable[int], joining: Iterable[int]) -> None:
        failed, joining = set(failed) - self._failed - {self.rank}, set(joining) - self._joining
        self._failed |= failed
        self._lagging -= failed
        self._joining |= joining
        if self.lost_quorum or self.excluded or not (failed or joining) or not self._view.is_voter:
            return
        if self.role == "leader" and self._view.quorum_impossible:
            self._start_election()
        elif self.role == "follower" and (self.leader in {None, *self._failed} or self._view.quorum_impossible):
            # The others wait for a random time: the lowest is likely to be alone. It need not be (5.2).
            if self.rank < min(self._view.peers, default=self.rank + 1):
                self._start_election()
        elif self.role == "follower":
            self._send_pending()

    def _finish_step(self) -> Outgoing:
        """What follows from all that is known now; the messages of this step."""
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
        if self.lost_quorum or not self._view.is_voter or self.excluded:
            return False
        if self._commit < self._last_index or self._view.log_outdated or self._view.quorum_impossible:
            return True
        if self.role == "leader":
            return bool(self._lagging)
        return self.leader is None or self.leader in self._failed

    def _no_peer_has_later_commit(self) -> bool:
        """Have all who live answered, and none knows of a later commit, by which fewer would be needed?"""
        votes = (self._votes.get(peer) for peer in self._view.peers)
        return all(vote is not None and vote.commit_index <= self._commit for vote in votes)

    def _is_lagging(self, peer: int) -> bool:
        return self._match.get(peer, 0) < self._last_index or self._known_commit.get(peer, 0) < self._commit

    def _send_pending(self) -> None:
        """Say what is still to be said in this role."""
        if self.role == "leader":
            self._lagging = set(filter(self._is_lagging, self._view.peers))
            for peer in sorted(self._view.peers):
                self._send_entries(peer)
        elif self.role == "candidate":
            for peer in sorted(self._view.peers - self._votes.keys()):
                self._send(peer, RequestVote(self.term, self._last_index, self._log[-1].term))
        elif self.leader is not None and self.leader not in self._failed:
            target, latest = set(self._desired_members()), set(self._latest.members)
            if target != latest:
                self._send(self.leader, Report(tuple(sorted(latest - target)), tuple(sorted(target - latest))))

    def _send(self, rank: int, message: Message) -> None:
        self._outbox.append((rank, message))
