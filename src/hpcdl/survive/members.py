"""Those who are left: the communicator they share, and the consensus on who they are.

Communicators come and go, with each loss and each join; the control communicator is never revoked, and the
names of the ranks stay what they were at the beginning.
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
from typing import Any, Literal, NamedTuple, TypeVar

import numpy as np
from mpi4py import MPI

from hpcdl.comm.pending import keep_alive
from hpcdl.errors import HpcdlError, RankFailedError
from hpcdl.survive import ending
from hpcdl.survive.control import Control, PendingReceive, PendingSend
from hpcdl.survive.exchange import Testable
from hpcdl.survive.pulse import PULSE, detection_time_s
from hpcdl.survive.raft import Node

ALLGATHER_TAG = 3
POLL_S = 1e-3
"""Who waits looks after the consensus so often."""
SUSPENDED_S = 0.5
"""Who was away for so long while it waited, as no rank that computes is, may have been taken for dead: it asks."""

JOIN_S = 60
"""A rank that was started to join, and by then has not, ends: those who have started it may be lost."""
EXEC_WITH_ALARM = "import os, signal, sys; signal.alarm(int(sys.argv[1])); os.execvp(sys.argv[2], sys.argv[2:])"

MEMBERS_COMMITTED, QUORUM_POSSIBLE = 1, 2

CommT = TypeVar("CommT", bound=MPI.Comm)


class JoinInfo(NamedTuple):
    """What a rank that joins must know."""

    initial_ranks: tuple[int, ...]
    """The members of the very beginning."""
    ranks: tuple[int, ...]
    """Of all that are to be members, by place."""
    hosts: tuple[str, ...]
    """Of all that ever were."""
    payload: Any = None


class Members:
    """The ranks that are left, by their names in the order of their places in `wire`."""

    def __init__(self, data_comm: MPI.Intracomm, control: MPI.Intracomm, info: JoinInfo) -> None:
        self.data_comm = data_comm
        """The data communicator."""
        self.ranks, self.rank = info.ranks, info.ranks[data_comm.rank]
        self.generation = 0
        """How often the data communicator has been another one."""
        self.fatal_error: HpcdlError | None = None
        """Why this rank cannot go on."""
        self._hosts = info.hosts
        self._control = Control(control, self.ranks, Node(self.rank, info.initial_ranks, Random(self.rank)))
        self._retained: list[object] = []
        self._last_poll, self._was_suspended = 0.0, False
        self._detection_time_s, self._declared_dead = detection_time_s(), False

    @classmethod
    def from_comm(cls, comm: MPI.Intracomm) -> Members:
        """All ranks of a communicator, named by their numbers in it."""
        ranks = tuple(range(comm.size))
        with PULSE.mpi_lock:
            info = JoinInfo(ranks, ranks, tuple(comm.allgather(os.uname().nodename)))
            return cls(with_exceptions(comm.Dup()), with_exceptions(comm.Dup()), info)

    @property
    def epoch(self) -> int:
        """How often the members have changed."""
        return self._control.node.committed.epoch

    @property
    def hosts(self) -> list[str]:
        """Of the members, in their order."""
        return [self._hosts[rank] for rank in self.ranks]

    def backups(self, rank: int) -> list[int]:
        """Who should hold a copy of what a rank puts in, and speak for it: who follows it, others' hosts first."""

        def order(other: int) -> tuple[bool, int]:
            return self._hosts[other] == self._hosts[rank], (other - rank) % len(self._hosts)

        return sorted((each for each in self.ranks if each != rank), key=order)

    # ---- waiting, agreeing, telling ----------------------------------------------------------------------------------

    @contextmanager
    def collective_call(self) -> Iterator[None]:
        """A call in which ranks wait for each other."""
        with PULSE.mpi_lock:
            self._last_poll, self._was_suspended = time.monotonic(), False
            yield

    def retain(self, owner: object) -> None:
        """Never let go of it: MPI may read from it, or write to it, when a frozen rank wakes."""
        self._retained.append(owner)

    def wait(self, request: Testable) -> Literal[True]:
        """Test one request until it is over; never several at once, where an error in one of them aborts Open MPI."""
        while not request.Test():
            self._poll_consensus()
            os.sched_yield()  # the rank waited for may need this core; time.sleep(0) takes 70 us
        return True

    def agree(self, flags: int, comm: MPI.Intracomm | None = None) -> tuple[int, bool]:
        """The bits that are set on all members that live, and whether one of them is missing."""
        bits = np.array([flags], np.int32)
        try:
            self.wait(keep_alive((comm or self.data_comm).Iagree(bits)))
        except MPI.Exception as error:
            if error.Get_error_class() != MPI.ERR_PROC_FAILED:
                raise
            return int(bits[0]), True
        return int(bits[0]), False

    def allgather(self, value: Any) -> dict[int, Any]:
        """What every member says, by its name; MPI.Exception if one of them is lost."""
        data, me = pickle.dumps(value), self.data_comm.rank
        others = [comm_rank for comm_rank in range(len(self.ranks)) if comm_rank != me]
        sends = [PendingSend(self.data_comm, data, comm_rank, ALLGATHER_TAG) for comm_rank in others]
        receives = {comm_rank: PendingReceive(self.data_comm, comm_rank, ALLGATHER_TAG) for comm_rank in others}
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
        """Free all who wait on the data communicator: it cannot be used any more."""
        if not self.data_comm.Is_revoked():
            self.data_comm.Revoke()

    def free(self) -> None:
        """Give back what MPI holds; all members call it, where nobody was ever lost."""
        self.data_comm.Free()
        self._control.comm.Free()

    def _poll_consensus(self) -> None:
        """While waiting: let the consensus go on."""
        now = time.monotonic()
        elapsed = now - self._last_poll
        if elapsed < POLL_S:
            return
        self._last_poll = now
        if elapsed > SUSPENDED_S:
            self._was_suspended = True
            self._control.inquire()
        self._control.poll()
        node = self._control.node
        # Who was frozen for longer than the detector waits was given up. To ask would take the time in which its own
        # detector, which has missed the others as well, tells them that one of them is dead.
        if elapsed > self._detection_time_s and PULSE.longest_pause() > self._detection_time_s / 2:
            self._declared_dead = True
        if self._declared_dead or (self._was_suspended and (node.excluded or node.lost_quorum)):
            raise self._quorum_error()

    # ---- losses ------------------------------------------------------------------------------------------------------

    def recover(self) -> None:
        """Go on with those who are left: a new data communicator, whose members are committed, and all know it."""
        # Whoever still makes a new communicator, in Shrink, crashes if it is revoked: all agree before the next round.
        while True:
            self.revoke()
            old_group, old_ranks = self.data_comm.Get_group(), self.ranks
            self.data_comm = self._shrink()
            self._last_poll = time.monotonic()
            self.generation += 1
            self.ranks = tuple(
                old_ranks[comm_rank] for comm_rank in self.data_comm.Get_group().Translate_ranks(None, old_group)
            )
            self._control.report(set(old_ranks) - set(self.ranks))
            if self._agree_on_members():
                return

    def _shrink(self) -> MPI.Intracomm:
        done: list[Any] = []
        if not self._was_suspended:
            done.append(self.data_comm.Shrink())
        else:
            # Those who have excluded this rank might not answer it.
            threading.Thread(target=lambda: done.append(self.data_comm.Shrink()), daemon=True).start()
        while not done:
            self._poll_consensus()
            time.sleep(POLL_S)
        data_comm: MPI.Intracomm = with_exceptions(done[0])
        return data_comm

    def _agree_on_members(self) -> bool:
        """Has the consensus committed just these members, and does each of them know it?"""
        node, members = self._control.node, set(self.ranks)
        flags = QUORUM_POSSIBLE
        while not members & (node.former | self._control.failed):
            if node.lost_quorum:
                flags = 0
                break
            if members == set(node.committed.members):
                flags |= MEMBERS_COMMITTED
                break
            self._control.poll()
            os.sched_yield()
        bits, any_failed = self.agree(flags)
        if not bits & QUORUM_POSSIBLE:
            raise self._quorum_error()
        return bool(bits & MEMBERS_COMMITTED) and not any_failed

    def _quorum_error(self) -> RankFailedError:
        """What is raised from now on."""
        node = self._control.node
        members = node.committed.members
        failed = [rank for rank in members if rank in self._control.failed]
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
        """Start so many ranks, which join, and are told `more`; their names, none if they could not be started."""
        ending.skip_finalize()  # MPI_Finalize would wait for them too
        merged = self._spawn(count, command, arguments)
        all_merged, any_failed = self.agree(merged is not None)
        if merged is None or not all_merged or any_failed:
            if merged is not None:
                merged.Revoke()
            self.recover()
            return ()
        new = tuple(range(len(self._hosts), len(self._hosts) + count))
        ranks = (*self.ranks, *new)
        info = JoinInfo(self._control.node.first, ranks, self._hosts, payload)
        shared = _share_join_info(merged, info)
        if shared is None:
            self.recover()
            return ()
        control, info = shared
        self.retain((self.data_comm, self._control))
        self.data_comm, self.ranks, self._hosts = merged, info.ranks, info.hosts
        self.generation += 1
        self._control = Control(control, self.ranks, self._control.node, self._control.failed)
        for rank in new:
            self._control.join(rank)
        self._await_new_members()
        return new

    def _spawn(self, count: int, command: str, arguments: Sequence[str]) -> MPI.Intracomm | None:
        """The members and so many processes, on one communicator; None if that failed, or took too long."""
        result: list[MPI.Intracomm | None] = []

        def start() -> None:
            # The alarm outlives exec, and ends who waits in vain for those who have started it.
            argv = ["-c", EXEC_WITH_ALARM, str(JOIN_S), command, *arguments]
            try:
                result.append(
                    with_exceptions(
                        with_exceptions(self.data_comm.Spawn(sys.executable, argv, count)).Merge(high=False)
                    )
                )
            except MPI.Exception:
                result.append(None)

        # Where a member or a new rank dies in it, it may wait for ever.
        threading.Thread(target=start, daemon=True).start()
        end = time.monotonic() + JOIN_S
        while not result and not self.data_comm.Is_revoked():
            self._poll_consensus()
            if time.monotonic() > end or self._control.failed.intersection(self.ranks):
                self.revoke()
            time.sleep(POLL_S)
        return result[0] if result else None

    @classmethod
    def join(cls) -> tuple[Members, Any]:
        """Become a member, in a process that `grow` has started; and what it was told."""
        ending.skip_finalize()
        with PULSE.mpi_lock:
            merged = with_exceptions(with_exceptions(MPI.Comm.Get_parent()).Merge(high=True))
            shared = _share_join_info(merged, None)
            if shared is None:
                raise RankFailedError("the ranks that started this one have continued without it", ())
            control, info = shared
            signal.alarm(0)
            members = cls(merged, control, info)
            with members.collective_call():
                members._await_new_members()
        return members, info.payload

    def _await_new_members(self) -> None:
        """Wait until the consensus has committed the new members, or those who are left of them."""
        while not self._agree_on_members():
            self.recover()


def _share_join_info(merged: MPI.Intracomm, info: JoinInfo | None) -> tuple[MPI.Intracomm, JoinInfo] | None:
    """On all, old and new, with the welcome of the first: the control communicator and the welcome; None if it failed.

    mpi4py's collectives, which would hang at a loss if whoever is told of it did not revoke the communicator.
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


def with_exceptions(comm: CommT) -> CommT:
    """The communicator, which tells of errors from now on."""
    comm.Set_errhandler(MPI.ERRORS_RETURN)  # which mpi4py raises
    return comm


def format_ranks(ranks: Sequence[int]) -> str:
    """These ranks, in words."""
    return f"rank{'s' * (len(ranks) != 1)} {', '.join(map(str, ranks)) or 'none'}"
