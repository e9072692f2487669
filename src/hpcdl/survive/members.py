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
from hpcdl.survive.control import Arrival, Control, Letter
from hpcdl.survive.exchange import Tested
from hpcdl.survive.pulse import PULSE, given_up_s
from hpcdl.survive.raft import Node

TELL_TAG = 3
POLL_S = 1e-3
"""Who waits looks after the consensus so often."""
DOZE_S = 0.5
"""Who was away for so long while it waited, as no rank that computes is, may have been taken for dead: it asks."""

JOIN_S = 60
"""A rank that was started to join, and by then has not, ends: those who have started it may be lost."""
PATIENT = "import os, signal, sys; signal.alarm(int(sys.argv[1])); os.execvp(sys.argv[2], sys.argv[2:])"

MATCHED, HOPE = 1, 2

Kind = TypeVar("Kind", bound=MPI.Comm)


class Welcome(NamedTuple):
    """What a rank that joins must know."""

    first: tuple[int, ...]
    """The members of the very beginning."""
    names: tuple[int, ...]
    """Of all that are to be members, by place."""
    hosts: tuple[str, ...]
    """Of all that ever were."""
    more: Any = None


class Members:
    """The ranks that are left, by their names in the order of their places in `wire`."""

    def __init__(self, wire: MPI.Intracomm, control: MPI.Intracomm, welcome: Welcome) -> None:
        self.wire = wire
        """The data communicator."""
        self.names, self.rank = welcome.names, welcome.names[wire.rank]
        self.generation = 0
        """How often the data communicator has been another one."""
        self.broken: HpcdlError | None = None
        """Why this rank cannot go on."""
        self._hosts = welcome.hosts
        self._control = Control(control, self.names, Node(self.rank, welcome.first, Random(self.rank)))
        self._kept: list[object] = []
        self._seen, self._dozed = 0.0, False
        self._given_up_s, self._was_given_up = given_up_s(), False

    @classmethod
    def begin(cls, comm: MPI.Intracomm) -> Members:
        """All ranks of a communicator, named by their numbers in it."""
        names = tuple(range(comm.size))
        with PULSE.mpi:
            welcome = Welcome(names, names, tuple(comm.allgather(os.uname().nodename)))
            return cls(raising(comm.Dup()), raising(comm.Dup()), welcome)

    @property
    def epoch(self) -> int:
        """How often the members have changed."""
        return self._control.node.committed.epoch

    @property
    def hosts(self) -> list[str]:
        """Of the members, in their order."""
        return [self._hosts[name] for name in self.names]

    def backups(self, rank: int) -> list[int]:
        """Who should hold a copy of what a rank puts in, and speak for it: who follows it, others' hosts first."""

        def order(other: int) -> tuple[bool, int]:
            return self._hosts[other] == self._hosts[rank], (other - rank) % len(self._hosts)

        return sorted((each for each in self.names if each != rank), key=order)

    # ---- waiting, agreeing, telling ----------------------------------------------------------------------------------

    @contextmanager
    def call(self) -> Iterator[None]:
        """A call in which ranks wait for each other."""
        with PULSE.mpi:
            self._seen, self._dozed = time.monotonic(), False
            yield

    def keep(self, what: object) -> None:
        """Never let go of it: MPI may read from it, or write to it, when a frozen rank wakes."""
        self._kept.append(what)

    def wait(self, request: Tested) -> Literal[True]:
        """Test one request until it is over; never several at once, where an error in one of them aborts Open MPI."""
        while not request.Test():
            self._look_after()
            os.sched_yield()  # the rank waited for may need this core; time.sleep(0) takes 70 us
        return True

    def agree(self, word: int, comm: MPI.Intracomm | None = None) -> tuple[int, bool]:
        """The bits that are set on all members that live, and whether one of them is missing."""
        bits = np.array([word], np.int32)
        try:
            self.wait(keep_alive((comm or self.wire).Iagree(bits)))
        except MPI.Exception as error:
            if error.Get_error_class() != MPI.ERR_PROC_FAILED:
                raise
            return int(bits[0]), True
        return int(bits[0]), False

    def tell(self, word: Any) -> dict[int, Any]:
        """What every member says, by its name; MPI.Exception if one of them is lost."""
        data, me = pickle.dumps(word), self.wire.rank
        others = [place for place in range(len(self.names)) if place != me]
        leaving = [Letter(self.wire, data, place, TELL_TAG) for place in others]
        coming = {place: Arrival(self.wire, place, TELL_TAG) for place in others}
        under_way: list[Tested] = [*coming.values(), *leaving]
        try:
            for each in under_way:
                self.wait(each)
        except BaseException:
            self.keep(under_way)
            raise
        return {rank: word if place == me else coming[place].word() for place, rank in enumerate(self.names)}

    def revoke(self) -> None:
        """Free all who wait on the data communicator: it cannot be used any more."""
        if not self.wire.Is_revoked():
            self.wire.Revoke()

    def free(self) -> None:
        """Give back what MPI holds; all members call it, where nobody was ever lost."""
        self.wire.Free()
        self._control.comm.Free()

    def _look_after(self) -> None:
        """While waiting: let the consensus go on."""
        now = time.monotonic()
        away = now - self._seen
        if away < POLL_S:
            return
        self._seen = now
        if away > DOZE_S:
            self._dozed = True
            self._control.inquire()
        self._control.poll()
        node = self._control.node
        # Who was frozen for longer than the detector waits was given up. To ask would take the time in which its own
        # detector, which has missed the others as well, tells them that one of them is dead.
        if away > self._given_up_s and PULSE.pause() > self._given_up_s / 2:
            self._was_given_up = True
        if self._was_given_up or (self._dozed and (node.excluded or node.lost_quorum)):
            raise self._no_quorum()

    # ---- losses ------------------------------------------------------------------------------------------------------

    def recover(self) -> None:
        """Go on with those who are left: a new data communicator, whose members are committed, and all know it."""
        # Whoever still makes a new communicator, in Shrink, crashes if it is revoked: all agree before the next round.
        while True:
            self.revoke()
            before, names = self.wire.Get_group(), self.names
            self.wire = self._shrunk()
            self._seen = time.monotonic()
            self.generation += 1
            self.names = tuple(names[place] for place in self.wire.Get_group().Translate_ranks(None, before))
            self._control.report(set(names) - set(self.names))
            if self._settled():
                return

    def _shrunk(self) -> MPI.Intracomm:
        done: list[Any] = []
        if not self._dozed:
            done.append(self.wire.Shrink())
        else:
            # Those who have excluded this rank might not answer it.
            threading.Thread(target=lambda: done.append(self.wire.Shrink()), daemon=True).start()
        while not done:
            self._look_after()
            time.sleep(POLL_S)
        wire: MPI.Intracomm = raising(done[0])
        return wire

    def _settled(self) -> bool:
        """Has the consensus committed just these members, and does each of them know it?"""
        node, members = self._control.node, set(self.names)
        word = HOPE
        while not members & (node.former | self._control.failed):
            if node.lost_quorum:
                word = 0
                break
            if members == set(node.committed.members):
                word |= MATCHED
                break
            self._control.poll()
            os.sched_yield()
        bits, missing = self.agree(word)
        if not bits & HOPE:
            raise self._no_quorum()
        return bool(bits & MATCHED) and not missing

    def _no_quorum(self) -> RankFailedError:
        """What is raised from now on."""
        node = self._control.node
        members = node.committed.members
        gone = [rank for rank in members if rank in self._control.failed]
        if node.excluded or self._was_given_up:
            reason = f"the others have continued without rank {self.rank}, which did not answer in time"
        else:
            here = listed([rank for rank in members if rank not in gone])
            reason = (
                f"of the last members, {listed(members)}, only {here} can be reached from here; continuing requires "
                "more than half of them, or half including the lowest"
            )
        self.broken = error = RankFailedError(f"no quorum: {reason}", gone)
        ending.lost()
        return error

    # ---- joins -------------------------------------------------------------------------------------------------------

    def grow(self, count: int, command: str, arguments: Sequence[str], more: Any) -> tuple[int, ...]:
        """Start so many ranks, which join, and are told `more`; their names, none if they could not be started."""
        ending.lost()  # MPI_Finalize would wait for them too
        merged = self._started(count, command, arguments)
        all_have, missing = self.agree(merged is not None)
        if merged is None or not all_have or missing:
            if merged is not None:
                merged.Revoke()
            self.recover()
            return ()
        new = tuple(range(len(self._hosts), len(self._hosts) + count))
        names = (*self.names, *new)
        welcome = Welcome(self._control.node.first, names, self._hosts, more)
        welcomed = _welcomed(merged, welcome)
        if welcomed is None:
            self.recover()
            return ()
        control, welcome = welcomed
        self.keep((self.wire, self._control))
        self.wire, self.names, self._hosts = merged, welcome.names, welcome.hosts
        self.generation += 1
        self._control = Control(control, self.names, self._control.node, self._control.failed)
        for name in new:
            self._control.join(name)
        self._settle()
        return new

    def _started(self, count: int, command: str, arguments: Sequence[str]) -> MPI.Intracomm | None:
        """The members and so many processes, on one communicator; None if that failed, or took too long."""
        found: list[MPI.Intracomm | None] = []

        def start() -> None:
            # The alarm outlives exec, and ends who waits in vain for those who have started it.
            words = ["-c", PATIENT, str(JOIN_S), command, *arguments]
            try:
                found.append(raising(raising(self.wire.Spawn(sys.executable, words, count)).Merge(high=False)))
            except MPI.Exception:
                found.append(None)

        # Where a member or a new rank dies in it, it may wait for ever.
        threading.Thread(target=start, daemon=True).start()
        end = time.monotonic() + JOIN_S
        while not found and not self.wire.Is_revoked():
            self._look_after()
            if time.monotonic() > end or self._control.failed.intersection(self.names):
                self.revoke()
            time.sleep(POLL_S)
        return found[0] if found else None

    @classmethod
    def join(cls) -> tuple[Members, Any]:
        """Become a member, in a process that `grow` has started; and what it was told."""
        ending.lost()
        with PULSE.mpi:
            merged = raising(raising(MPI.Comm.Get_parent()).Merge(high=True))
            welcomed = _welcomed(merged, None)
            if welcomed is None:
                raise RankFailedError("the ranks that started this one have continued without it", ())
            control, welcome = welcomed
            signal.alarm(0)
            members = cls(merged, control, welcome)
            with members.call():
                members._settle()
        return members, welcome.more

    def _settle(self) -> None:
        """Wait until the consensus has committed the new members, or those who are left of them."""
        while not self._settled():
            self.recover()


def _welcomed(merged: MPI.Intracomm, welcome: Welcome | None) -> tuple[MPI.Intracomm, Welcome] | None:
    """On all, old and new, with the welcome of the first: the control communicator and the welcome; None if it failed.

    mpi4py's collectives, which would hang at a loss if whoever is told of it did not revoke the communicator.
    """
    found: tuple[MPI.Intracomm, Welcome] | None = None
    try:
        hosts = tuple(merged.allgather(os.uname().nodename))
        welcome = merged.bcast(welcome)
        assert welcome is not None
        new = sum(name >= len(welcome.hosts) for name in welcome.names)
        ever = (*welcome.hosts, *hosts[len(hosts) - new :])
        found = raising(merged.Dup()), welcome._replace(hosts=ever)
    except MPI.Exception:
        merged.Revoke()
    try:
        return found if merged.Agree(found is not None) else None
    except MPI.Exception:
        return None


def raising(comm: Kind) -> Kind:
    """The communicator, which tells of errors from now on."""
    comm.Set_errhandler(MPI.ERRORS_RETURN)  # which mpi4py raises
    return comm


def listed(ranks: Sequence[int]) -> str:
    """These ranks, in words."""
    return f"rank{'s' * (len(ranks) != 1)} {', '.join(map(str, ranks)) or 'none'}"
