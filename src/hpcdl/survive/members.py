"""Group membership: the surviving ranks, their communicator, and the consensus that commits each change.

The data communicator is replaced after every failure and join. The control communicator carries the Raft messages and
is never revoked. A member keeps its original number (`rank`), while its position in the current communicator
(`comm_rank`) may change.
"""

from __future__ import annotations

import os
import pickle
import signal
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from random import Random
from typing import Any, Literal, NamedTuple

import numpy as np
from mpi4py import MPI

from hpcdl.comm.pending import keep_alive
from hpcdl.errors import HpcdlError, RankFailedError
from hpcdl.survive import ending
from hpcdl.survive.control import Control, PendingReceive, PendingSend
from hpcdl.survive.exchange import Testable
from hpcdl.survive.pulse import PULSE, detection_time_s
from hpcdl.survive.raft import Node
from hpcdl.utils.listing import format_ranks

ALLGATHER_TAG = 3
POLL_S = 1e-3
"""The interval at which a waiting rank polls the consensus."""
SUSPENDED_S = 0.5
"""A longer gap between two polls within one call suggests that the process was suspended. The others may have declared
it dead, so it checks whether it is still a member."""

JOIN_S = 60
"""The time limit for a join. A spawned process that has not joined by then exits, since its parents may have failed."""
EXEC_WITH_ALARM = "import os, signal, sys; signal.alarm(int(sys.argv[1])); os.execvp(sys.argv[2], sys.argv[2:])"

MEMBERS_COMMITTED, QUORUM_POSSIBLE = 1, 2
"""The flags on which the members agree in `Members._agree_on_members`."""


class JoinInfo(NamedTuple):
    """The state of the group that a joining rank needs."""

    initial_ranks: tuple[int, ...]
    """The members when the group was created."""
    ranks: tuple[int, ...]
    """The members after the join, in communicator order."""
    hosts: tuple[str, ...]
    """The host of every past and present member, indexed by rank."""
    payload: Any = None
    """The caller's data for the new ranks."""


class Members:
    """This rank's view of the group, with the operations that stay safe when members fail.

    `ranks[i]` is the original rank number of process i in `data_comm`.
    """

    def __init__(self, data_comm: MPI.Intracomm, control: MPI.Intracomm, info: JoinInfo) -> None:
        """Start this rank's Raft node. `control` is a separate communicator with the same processes as `data_comm`.

        It carries the Raft messages by which the ranks agree on who is alive, and is never revoked. `info` gives the
        members' permanent rank numbers and their hosts.
        """
        self.data_comm = data_comm
        """The communicator for all-reduces and votes."""
        self.ranks, self.rank = info.ranks, info.ranks[data_comm.rank]
        self.generation = 0
        """How many times the data communicator has been replaced."""
        self.fatal_error: HpcdlError | None = None
        """The error that prevents this rank from continuing, if any."""
        self._hosts = info.hosts
        self.control = Control(control, self.ranks, Node(self.rank, info.initial_ranks, Random(self.rank)))
        """The transport of the consensus. Its communicator has all members, is never revoked, and has no votes."""
        self._retained: list[object] = []  # owners of buffers that MPI may still access
        # For noticing that this process was frozen for so long that the others may have declared it dead.
        self._last_poll, self._was_suspended = 0.0, False
        self._detection_time_s, self._declared_dead = detection_time_s(), False

    @classmethod
    def from_comm(cls, comm: MPI.Intracomm) -> Members:
        """Create a group of all processes in `comm`, on two duplicates of it. This is a collective call."""
        ranks = tuple(range(comm.size))
        with PULSE.mpi_lock:
            info = JoinInfo(ranks, ranks, tuple(comm.allgather(os.uname().nodename)))
            return cls(with_exceptions(comm.Dup()), with_exceptions(comm.Dup()), info)

    @property
    def epoch(self) -> int:
        """The number of membership changes that the consensus has committed."""
        return self.control.node.committed.epoch

    @property
    def hosts(self) -> list[str]:
        """The host name of each current member, in communicator order."""
        return [self._hosts[rank] for rank in self.ranks]

    def backups(self, rank: int) -> list[int]:
        """Return the other members in order of preference for holding a backup copy of the input of `rank`.

        Members on other hosts come first, so that a copy outlives a host failure. Ties go to the members that follow
        `rank` in cyclic order.
        """

        def order(other: int) -> tuple[bool, int]:
            """Return a sort key: whether `other` shares a host with `rank`, then its cyclic distance from `rank`."""
            return self._hosts[other] == self._hosts[rank], (other - rank) % len(self._hosts)

        return sorted((each for each in self.ranks if each != rank), key=order)

    # ---- communication -----------------------------------------------------------------------------------------------

    @contextmanager
    def collective_call(self) -> Iterator[None]:
        """Enter a section of MPI calls: lock out the heartbeat thread, and reset the detection of suspensions.

        Without the reset, the time spent computing since the last call would count as a suspension.
        """
        with PULSE.mpi_lock:
            self._last_poll, self._was_suspended = time.monotonic(), False
            yield

    def retain(self, owner: object) -> None:
        """Keep an object that owns message buffers alive: MPI may still access them when a frozen peer resumes."""
        self._retained.append(owner)

    def wait(self, request: Testable) -> Literal[True]:
        """Wait for one request while polling the consensus, and return True.

        Requests are tested one at a time, because Open MPI aborts if one of several that are tested together fails.
        """
        while not request.Test():
            self._poll_consensus()
            os.sched_yield()  # the rank waited for may need this core; time.sleep(0) takes 70 us
        return True

    def agree(self, flags: int, comm: MPI.Intracomm | None = None) -> tuple[int, bool]:
        """Run ULFM's fault-tolerant agreement on `comm`, by default the data communicator.

        Return the bitwise AND of the live members' `flags`, and whether any member has failed.
        """
        bits = np.array([flags], np.int32)
        try:
            self.wait(keep_alive((comm or self.data_comm).Iagree(bits)))
        except MPI.Exception as error:
            if error.Get_error_class() != MPI.ERR_PROC_FAILED:
                raise
            return int(bits[0]), True
        return int(bits[0]), False

    def allgather(self, value: Any) -> dict[int, Any]:
        """Exchange a picklable value among all members, and return the values by rank.

        Point-to-point messages let the consensus be polled meanwhile. Raise MPI.Exception if a member fails.
        """
        data = pickle.dumps(value)
        me = self.data_comm.rank
        peers = [comm_rank for comm_rank in range(len(self.ranks)) if comm_rank != me]
        sends = [PendingSend(self.data_comm, data, comm_rank, ALLGATHER_TAG) for comm_rank in peers]
        receives = {comm_rank: PendingReceive(self.data_comm, comm_rank, ALLGATHER_TAG) for comm_rank in peers}
        requests: list[Testable] = [*receives.values(), *sends]
        try:
            for each in requests:
                self.wait(each)
        except BaseException:
            self.retain(requests)
            raise
        return {
            rank: value if comm_rank == me else receives[comm_rank].payload()
            for comm_rank, rank in enumerate(self.ranks)
        }

    def revoke(self) -> None:
        """Revoke the data communicator, so that all pending and future operations on it fail instead of hanging."""
        if not self.data_comm.Is_revoked():
            self.data_comm.Revoke()

    def free(self) -> None:
        """Free both communicators. All members must call this, and only if no rank has ever failed."""
        self.data_comm.Free()
        self.control.comm.Free()

    def _poll_consensus(self) -> None:
        """Advance Raft, by which the ranks agree on the group's members, from a wait loop; at most once per POLL_S.

        A long gap since the last poll suggests that this process was suspended. It then starts an election (`inquire`)
        to learn whether it is still a member, and raises RankFailedError if it has been excluded or has no quorum.
        """
        now = time.monotonic()
        elapsed = now - self._last_poll
        if elapsed < POLL_S:
            return
        self._last_poll = now
        if elapsed > SUSPENDED_S:
            self._was_suspended = True
            self.control.inquire()
        self.control.poll()
        node = self.control.node
        # A process frozen for longer than the detection time has certainly been declared dead. Do not wait for the
        # peers to confirm it: meanwhile its detector, which missed their heartbeats, would report a live rank as dead.
        # PULSE is the heartbeat thread. A long pause there too shows that the whole process was frozen, and not merely
        # this thread busy.
        if elapsed > self._detection_time_s and PULSE.longest_pause() > self._detection_time_s / 2:
            self._declared_dead = True
        if self._declared_dead or (self._was_suspended and (node.excluded or node.lost_quorum)):
            raise self._quorum_error()

    # ---- failures ----------------------------------------------------------------------------------------------------

    def recover(self) -> None:
        """Replace the data communicator by one without the failed ranks. All survivors must call this.

        Revoke and shrink it until Raft has committed exactly its members and all of them know that. Raise
        RankFailedError if the survivors are not a quorum.
        """
        # Each round ends with an agreement, because a rank still inside Shrink crashes if the result is revoked.
        while True:
            self.revoke()
            old_group = self.data_comm.Get_group()
            old_ranks = self.ranks
            self.data_comm = self._shrink()
            self._last_poll = time.monotonic()
            self.generation += 1
            old_positions = self.data_comm.Get_group().Translate_ranks(None, old_group)
            self.ranks = tuple(old_ranks[position] for position in old_positions)
            self.control.report(set(old_ranks) - set(self.ranks))
            if self._agree_on_members():
                return

    def _shrink(self) -> MPI.Intracomm:
        """Return a new communicator of the live processes in the data communicator, by ULFM's blocking Shrink."""
        done: list[Any] = []
        if not self._was_suspended:
            done.append(self.data_comm.Shrink())
        else:
            # If the others have excluded this rank, Shrink may never return. Run it in a thread, so that polling
            # the consensus can detect the exclusion and raise.
            threading.Thread(target=lambda: done.append(self.data_comm.Shrink()), daemon=True).start()
        while not done:
            self._poll_consensus()
            time.sleep(POLL_S)
        data_comm: MPI.Intracomm = with_exceptions(done[0])
        return data_comm

    def _agree_on_members(self) -> bool:
        """Wait for Raft to commit the current members, then vote on the outcome.

        Return True if every member saw the commit, and False if a further failure requires another recovery. Raise
        RankFailedError on all members if any has lost the quorum.
        """
        node = self.control.node
        members = set(self.ranks)
        flags = QUORUM_POSSIBLE
        # Stop waiting if a current member has since been removed or has failed.
        while not members & (node.former | self.control.failed):
            if node.lost_quorum:
                flags = 0
                break
            if members == set(node.committed.members):
                flags |= MEMBERS_COMMITTED
                break
            self.control.poll()
            os.sched_yield()
        bits, any_failed = self.agree(flags)  # the bitwise AND over the live members
        if not bits & QUORUM_POSSIBLE:
            raise self._quorum_error()
        return bool(bits & MEMBERS_COMMITTED) and not any_failed

    def _quorum_error(self) -> RankFailedError:
        """Mark this rank as unable to continue, and return the error that this and every later call will raise."""
        node = self.control.node
        members = node.committed.members
        failed = [rank for rank in members if rank in self.control.failed]
        if node.excluded or self._declared_dead:
            reason = f"the others have continued without rank {self.rank}, which did not answer in time"
        else:
            reachable = format_ranks([rank for rank in members if rank not in failed])
            reason = (
                f"of the last members, {format_ranks(members)}, only {reachable} can be reached from here; "
                "continuing requires more than half of them, or half including the lowest"
            )
        self.fatal_error = error = RankFailedError(f"no quorum: {reason}", failed)
        ending.skip_finalize()
        return error

    # ---- joins -------------------------------------------------------------------------------------------------------

    def grow(self, count: int, command: str, arguments: Sequence[str], payload: Any) -> tuple[int, ...]:
        """Spawn `count` processes and add them to the group. They receive `payload` from `join`.

        All members must call this. Return the new ranks, or () if spawning or merging failed, in which case the
        existing members have recovered and can continue.
        """
        ending.skip_finalize()  # MPI_Finalize would also wait for the spawned processes
        merged = self._spawn(count, command, arguments)
        all_merged, any_failed = self.agree(merged is not None)
        if merged is None or not all_merged or any_failed:
            if merged is not None:
                merged.Revoke()
            self.recover()
            return ()
        # Give the new processes rank numbers that were never used, and send them the group's state.
        new = tuple(range(len(self._hosts), len(self._hosts) + count))
        ranks = (*self.ranks, *new)
        info = JoinInfo(self.control.node.first, ranks, self._hosts, payload)
        shared = _share_join_info(merged, info)
        if shared is None:
            self.recover()
            return ()
        control, info = shared
        # Switch to the enlarged communicators, and have Raft commit the new members. The old ones stay alive, as they
        # may have messages pending.
        self.retain((self.data_comm, self.control))
        self.data_comm, self.ranks, self._hosts = merged, info.ranks, info.hosts
        self.generation += 1
        self.control = Control(control, self.ranks, self.control.node, self.control.failed)
        for rank in new:
            self.control.join(rank)
        self._await_new_members()
        return new

    def _spawn(self, count: int, command: str, arguments: Sequence[str]) -> MPI.Intracomm | None:
        """Spawn `count` processes, and return a communicator of the members followed by the new processes.

        Return None if MPI reports an error, a member fails, or it takes longer than JOIN_S.
        """
        result: list[MPI.Intracomm | None] = []

        def start() -> None:
            """Spawn and merge, and append the merged communicator to `result`, or None after an MPI error."""
            # The wrapper sets an alarm that survives exec, and kills a child whose parents never complete the join.
            argv = ["-c", EXEC_WITH_ALARM, str(JOIN_S), command, *arguments]
            try:
                children = with_exceptions(self.data_comm.Spawn(sys.executable, argv, count))
                result.append(with_exceptions(children.Merge(high=False)))
            except MPI.Exception:
                result.append(None)

        # Use a thread, because Spawn and Merge may hang forever if a member or a new process dies during them.
        threading.Thread(target=start, daemon=True).start()
        end = time.monotonic() + JOIN_S
        while not result and not self.data_comm.Is_revoked():
            self._poll_consensus()
            if time.monotonic() > end or self.control.failed.intersection(self.ranks):
                self.revoke()
            time.sleep(POLL_S)
        return result[0] if result else None

    @classmethod
    def join(cls) -> tuple[Members, Any]:
        """Join the group from a process that `grow` has spawned. Return the group and the payload passed to `grow`."""
        ending.skip_finalize()
        with PULSE.mpi_lock:
            parents = with_exceptions(MPI.Comm.Get_parent())
            merged = with_exceptions(parents.Merge(high=True))
            shared = _share_join_info(merged, None)
            if shared is None:
                raise RankFailedError("the ranks that started this one have continued without it", ())
            control, info = shared
            signal.alarm(0)  # cancel the time limit that _spawn has set
            members = cls(merged, control, info)
            with members.collective_call():
                members._await_new_members()
        return members, info.payload

    def _await_new_members(self) -> None:
        """Wait until Raft has committed the enlarged membership, recovering from any failures in the meantime."""
        while not self._agree_on_members():
            self.recover()


def _share_join_info(merged: MPI.Intracomm, info: JoinInfo | None) -> tuple[MPI.Intracomm, JoinInfo] | None:
    """Broadcast `info` from the first member to all processes in `merged`, and create their control communicator.

    Joining processes pass None. Return the control communicator and `info` with the new ranks' hosts added, or None on
    all processes if any step failed. A process that sees an error revokes `merged`, since the others would hang in
    these blocking collectives.
    """
    result: tuple[MPI.Intracomm, JoinInfo] | None = None
    try:
        hosts = tuple(merged.allgather(os.uname().nodename))
        info = merged.bcast(info)
        assert info is not None
        new_count = sum(rank >= len(info.hosts) for rank in info.ranks)
        all_hosts = (*info.hosts, *hosts[len(hosts) - new_count :])
        result = with_exceptions(merged.Dup()), info._replace(hosts=all_hosts)
    except MPI.Exception:
        merged.Revoke()
    try:
        return result if merged.Agree(result is not None) else None
    except MPI.Exception:
        return None


def with_exceptions[CommT: MPI.Comm](comm: CommT) -> CommT:
    """Make MPI errors on `comm` raise MPI.Exception instead of aborting the job, and return `comm`."""
    comm.Set_errhandler(MPI.ERRORS_RETURN)
    return comm
