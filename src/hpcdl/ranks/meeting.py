"""How ranks meet: gates and a board in the memory of their node, the question ahead of every call, and what they then
know alike.

Fences. Ranks meet by counters in shared memory: a rank writes its data, then its counter; another sees the counter,
then reads the data. That order must hold for the compiler (each access is a call into the interpreter, which it cannot
look through) and for the processor: where that needs one, a fence stands before every counter that is written, and
behind every wait.
"""

from __future__ import annotations

import os
import threading
import time
import zlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np
from mpi4py import MPI

from hpcdl.ranks.memory import Memory
from hpcdl.watching.record import CAME, NUMBER, Operation, now

# Counters are words; two ranks' never stand in one cache line, or the ranks would fight for it.
WORD, LINE = 8, 8

WEAK = os.uname().machine not in ("x86_64", "i686")
"""May writes overtake writes on this processor, or reads reads? Not on x86, where a fence costs half a microsecond."""


def fence(lock: threading.Lock = threading.Lock()) -> None:  # noqa: B008  # one for all
    """No read or write crosses the line, in either direction.

    POSIX (Base Definitions 4.12) has taking and releasing a lock synchronise memory between threads of control, in one
    process or in several; on every processor that CPython runs on that takes a barrier instruction.
    """
    with lock:
        pass


LOOKS = 30
"""How often to look before giving the core away between looks. With a core for every rank more looks gain nothing;
where ranks share cores, with each other or with anything else, they hold up those they wait for."""

PATIENCE_S, NAP_S = 3e-4, 5e-5
"""How long to yield before sleeping between looks. A rank that yields is ready to run, so where ranks outnumber cores
the system leaves two that wait on one core and two that compute on the other."""


class Awaited(Protocol):
    """What a collective waits for: an MPI request, or a gate or check of our own that behaves like one."""

    @property
    def Start(self) -> Callable[[], object]: ...

    @property
    def soon(self) -> Callable[[], bool]: ...  # is it there at a first look, or a few? Asked once, ahead of the others

    def Test(self) -> bool: ...

    def Wait(self) -> object: ...


class Message:
    """A request of MPI's, persistent or not. Who waits for it hears of Ctrl-C, and of what the watch has found out."""

    def __init__(self, request: Any, look: Callable[[], object]) -> None:
        self._request, self._look = request, look
        self.soon: Callable[[], bool] = request.Test
        self.Start: Callable[[], object] = getattr(request, "Start", self.soon)

    def Test(self) -> bool:
        """Is it there?"""
        if self._request.Test():
            return True
        self._look()
        return False

    def Wait(self) -> None:
        """Wait, but not in MPI, which would hold off all else that this rank must hear of."""
        looks, test = 0, self._request.Test
        while not test():
            looks += 1
            if looks > LOOKS:
                self._look()
                os.sched_yield()


class Meeting:
    """What behaves like a request and is in shared memory: other ranks' words, which are looked at."""

    poke: Callable[[], object]
    """Lets MPI work on its messages: it does so only when it is called, and another rank may wait for one from here.
    Raises what the watch has been told."""

    def there(self) -> bool:
        """Have all come?"""
        raise NotImplementedError

    def soon(self) -> bool:
        """Have all come, or do they while one looks a few times?"""
        for _ in range(LOOKS):  # noqa: SIM110  # any() takes longer
            if self.there():
                return True
        return False

    def Test(self) -> bool:
        """Have all come? Else MPI gets its turn."""
        if self.there():
            return True
        self.poke()
        return False

    def Wait(self) -> None:
        """Wait until all have come."""
        looks, began, patient = 0, 0.0, True
        while not self.there():
            looks += 1
            if looks <= LOOKS:
                continue
            if patient:
                os.sched_yield()
            else:
                time.sleep(NAP_S)
            if looks % 16 == 0 or not patient:
                self.poke()
                now = time.monotonic()
                began = began or now
                patient = now - began < PATIENCE_S


class Gate(Meeting):
    """A barrier of a node's ranks, at counters in memory that all map.

    A counter only grows, so a rank may come for the next time before another has seen that all came for this one.
    """

    def __init__(self, memory: Memory, offset: int, rank: int, poke: Callable[[], object]) -> None:
        self._words = memoryview(memory).cast("q")
        self._mine = (memory.places[rank] + offset) // WORD
        self._others = [(memory.places[other] + offset) // WORD for other in memory.ranks if other != rank]
        self.poke = poke
        self._count = 0

    def Start(self) -> None:
        """Arrive: who finds the gate open sees what this rank has written."""
        self._count += 1
        if WEAK:
            fence()
        self._words[self._mine] = self._count

    def there(self) -> bool:
        """Have all arrived?"""
        words, count = self._words, self._count
        for other in self._others:
            if words[other] < count:
                return False
        if WEAK:
            fence()
        return True


class Board:
    """Where a node's ranks post what they call, by the number of the operation, and how far they have come in it.

    It has room for so many operations; an older one gives way when all ranks have done with it.
    """

    ROOM = 64
    # In words, in each rank's part. The first line is left to the gate of plain calls.
    DONE, POSTS, STAGES, END = LINE, 2 * LINE, 2 * LINE + 2 * ROOM, 2 * LINE + 3 * ROOM
    MOST_STAGES = 4

    def __init__(self, memory: Memory, rank: int, poke: Callable[[], object], lock: threading.Lock) -> None:
        self._words = memoryview(memory).cast("q")
        self._mine = memory.places[rank] // WORD
        self._others = [memory.places[other] // WORD for other in memory.ranks if other != rank]
        self.poke = poke
        self._begun = self._done_by_all = 0
        self._open: set[int] = set()
        self._lock = lock  # works and plans of other threads begin and end here, too

    def begin(self, number: int) -> None:
        """An operation has its number; not yet posted. Who calls this holds the lock."""
        self._begun = number
        self._open.add(number)

    def post(self, number: int, code: int) -> bool:
        """Post what this rank calls, if the operation before it in its place has been done with by all."""
        words = self._words
        if number - self.ROOM > self._done_by_all:
            self._done_by_all = min(words[other + self.DONE] for other in self._others)
            if number - self.ROOM > self._done_by_all:
                return False
        word = self._mine + self.POSTS + 2 * (number % self.ROOM)
        words[word + 1] = code
        if WEAK:
            fence()
        words[word] = number
        return True

    def codes(self, number: int) -> list[int] | None:
        """What the other ranks have posted; None if one has not yet."""
        words, word = self._words, self.POSTS + 2 * (number % self.ROOM)
        for other in self._others:
            if words[other + word] != number:
                return None
        if WEAK:
            fence()
        return [words[other + word + 1] for other in self._others]

    def arrive(self, number: int, stage: int) -> None:
        """This rank has come so far in the operation."""
        if WEAK:
            fence()
        self._words[self._mine + self.STAGES + number % self.ROOM] = number * self.MOST_STAGES + stage

    def arrived(self, number: int, stage: int) -> bool:
        """Have all come so far?"""
        words, word = self._words, self.STAGES + number % self.ROOM
        for other in self._others:
            if words[other + word] < number * self.MOST_STAGES + stage:
                return False
        if WEAK:
            fence()
        return True

    def end(self, number: int) -> None:
        """This rank has done with the operation."""
        with self._lock:
            self._open.discard(number)
            self._words[self._mine + self.DONE] = min(self._open) - 1 if self._open else self._begun


class OneGate(Meeting):
    """The gate of one operation, which may overlap with others: at the board."""

    def __init__(self, board: Board, number: int) -> None:
        self._board, self._number, self._stage = board, number, 0
        self.poke = board.poke

    def Start(self) -> None:
        """Arrive."""
        self._stage += 1
        self._board.arrive(self._number, self._stage)

    def there(self) -> bool:
        """Have all arrived?"""
        return self._board.arrived(self._number, self._stage)


BOUND, DEVICE, HANDED, PRIVATE, MOVABLE, IN_NODE = range(6)
"""Where a call's array lies: each rank posts one of these, or for an array in node-shared memory a number from IN_NODE
on that names the memory and the place in it. What is movable is private, and may be moved to such memory. On a device
are those up to DEVICE, BOUND with all memory that the call takes: to get that is something that all ranks do together.
HANDED is a private array whose numbers the other ranks of the node have been handed already.
"""


class Check(Meeting):
    """One question to all ranks, started, tested and waited for like a request: do you make this call too?

    16 bytes of every rank: the number of the operation, and a hash of the call with where its array lies. On one node
    they are posted on a board in shared memory; else MPI's own all-reduce takes the maximum of (hash, -hash), in its
    non-blocking form whichever of ours was called, so that ours match each other.
    """

    number = 0
    equal = alike = True
    """Do all ranks make the same call? On arrays in the same place?"""
    handed = False
    """Have all ranks handed in their numbers ahead?"""
    lowest = highest = PRIVATE
    """Of all ranks' places."""

    def __init__(self, channel: Any, call: str, where: int = PRIVATE, ahead: Sequence[Any] = ()) -> None:
        """`ahead` has for each of two turns, first, what hands in this rank's numbers."""
        self.channel, self.call, self.where, self._ahead = channel, call, where, ahead
        self.poke = channel.poke
        self._code = zlib.crc32(call.encode()) << 31 | where
        self._request: Message | None = None
        self._posted = False

    def ask(self, operation: Operation) -> Check:
        """Ask, as the communicator's next operation; gives this to wait for."""
        self._operation = operation
        self.Start()
        operation[NUMBER] = self.number
        return self

    def Start(self) -> None:
        """Ask."""
        channel, board = self.channel, self.channel.board
        if self._ahead:
            for action in self._ahead[channel.turn][0]:
                action()
        with channel.lock:  # with two threads, the number and the place in MPI's order must go together
            self.number = channel.begun = channel.begun + 1
            if board is not None:
                board.begin(self.number)
            elif channel.size > 1:
                # mpi4py keeps no reference to the buffers of Iallreduce.
                self._mine, self._largest = np.array([self._code, -self._code]), np.empty(2, np.int64)
                request = channel.wire.Iallreduce([self._mine, MPI.INT64_T], [self._largest, MPI.INT64_T], MPI.MAX)
                self._request = Message(request, channel.look)
        self._posted = board is not None and board.post(self.number, self._code)

    def there(self) -> bool:
        """Have all ranks asked?"""
        board = self.channel.board
        if board is not None:
            if not self._posted:
                self._posted = board.post(self.number, self._code)
            codes = board.codes(self.number) if self._posted else None
            if codes is None:
                return False
            self._compare(codes)
        elif self._request is not None:
            if not self._request.Test():
                return False
            self._compare([int(self._largest[0]), -int(self._largest[1])])
        self._operation[CAME] = now()
        return True

    def Wait(self) -> None:
        """Wait until all ranks have asked."""
        if self._request is not None:
            self._request.Wait()
        super().Wait()

    def _compare(self, codes: list[int]) -> None:
        self.equal = self.alike = True
        self.handed = self.where == HANDED
        self.lowest = self.highest = self.where
        for code in codes:
            if code != self._code:
                where = code & (1 << 31) - 1
                self.lowest, self.highest = min(self.lowest, where), max(self.highest, where)
                self.equal &= code >> 31 == self._code >> 31
                self.handed = False
                self.alike = self.lowest == self.highest or (self.lowest, self.highest) == (HANDED, PRIVATE)

    def end(self) -> None:
        """This rank has done with the operation: its place on the board is free."""
        if self.channel.board is not None:
            self.channel.board.end(self.number)


class Call(NamedTuple):
    """What all ranks must call alike."""

    form: str
    """Empty for the plain one, else "i" or "plan_"."""
    collective: str
    op: str | None
    dtype: str
    shape: tuple[int, ...]
    nbytes: int
    algorithm: str | Callable[..., Any]
    mark: str
    """What a user's own algorithm is called, and what tells it from another of the same name; else empty."""
    root: int

    def __str__(self) -> str:
        shape, op = "x".join(map(str, self.shape)) or "()", f"{self.op} " if self.op else ""
        root = f", root {self.root}" if self.collective in ("reduce", "broadcast") else ""
        return f"{self.form}{self.collective} {op}of {self.dtype} {shape} by {self.mark or self.algorithm}{root}"


class Agreed(NamedTuple):
    """All that every rank knows alike of a call.

    A choice may look at this and at nothing else: one that looked at this rank's own array could differ from rank to
    rank, and a difference is a hang. What differs between ranks is "mixed" here, which is slower and never wrong.
    """

    call: Call
    number: int
    """Of the operation."""
    where: str
    """Where the arrays lie: "private", "shared" (all at the same place of node-shared memory), "device" or "mixed"."""
    devices: bool
    """Is any rank's array on a device?"""

    @classmethod
    def by(cls, check: Check, call: Call) -> Agreed:
        """What the ranks have found out by asking each other."""
        where = "shared" if check.where >= IN_NODE else "private"
        if check.highest <= DEVICE:
            where = "device"
        elif not check.alike:
            where = "mixed"
        return cls(call, check.number, where, check.lowest <= DEVICE)
