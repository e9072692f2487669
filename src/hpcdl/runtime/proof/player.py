"""Play the programs of all ranks on symbols, as the kernel would execute them.

No send is buffered: a message ends only when both its ranks have started it. One run stands for every timing, because
messages match in a fixed order, bytes in flight must not be touched, and a barrier must lie between a rank's write and
another's use.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from hpcdl.arrays.host import ITEMSIZES
from hpcdl.comm.position import Position
from hpcdl.kernel.instructions import (
    EXPOSE,
    HEADER_BYTES,
    INWARD,
    PULL,
    PUSH,
    SCRATCH,
    Barrier,
    Move,
    Operand,
)
from hpcdl.kernel.lines import (
    Enter,
    InNode,
    Irecv,
    Isend,
    Join,
    Leave,
    Line,
    Listing,
    Merge,
    NodeRoutine,
    Post,
    Stamp,
    Verdict,
    Wait,
    Watch,
)
from hpcdl.runtime.proof.memory import Access, Arriving, JobMemory, Location, RankMemory
from hpcdl.runtime.proof.symbols import Buffer, Extent, ProofError, members, shifted
from hpcdl.tuning import short

EXPOSED_BYTES, WATCH_BYTES = 24, 16
"""What EXPOSE writes into a slot, and `Watch` into the scratch."""


class Header(NamedTuple):
    """The header of a message of the check: the ranks whose codes it sums up, as a set of bits."""

    ranks: int


class Exposed(NamedTuple):
    """What a slot holds after EXPOSE: some bytes of a rank's array."""

    location: Location
    length: int


@dataclass(eq=False)
class Posted:
    """A send or a receive that has been started."""

    line: Post
    time: int
    contents: list[Extent]
    """What a send carries."""
    precedes_verdict: bool
    """Whether it was started before the verdict of the check."""
    partner: Posted | None = None


@dataclass
class Meeting:
    """One barrier of a node: each rank that has arrived, with the slot that it has filled, and the codes they know."""

    slots: dict[int, Buffer] = field(default_factory=dict)
    compared_ranks: int = 0


class Job:
    """What the players of one call share: unmatched messages, and the barriers of their nodes."""

    def __init__(self, memory: JobMemory, dtype: str, op: str | None) -> None:
        self.memory = memory
        self._dtype, self._op = dtype, "sum" if op == "mean" else op  # a mean's division is the move's divisor
        self.unmatched = defaultdict[tuple[int, int, bool], deque[Posted]](deque)
        """By sender, receiver and whether they belong to the check: either sends or receives, the oldest first."""
        self.meetings = defaultdict[tuple[int, ...], Meeting](Meeting)
        self.progress = 0
        """Counts all that may unblock another rank."""

    def check_arithmetic(self, move: Move, code: Listing | NodeRoutine) -> None:
        """Raise ProofError unless a move of this listing or routine has the call's type and, if it reduces, its op."""
        if code.dtype != self._dtype:
            raise ProofError(f"it takes the elements for {code.dtype}, not {self._dtype}")
        if len(move.sources) > 1 and code.op != self._op:
            raise ProofError(f"it reduces by {code.op}, not {self._op}")

    def run_all(self, players: Sequence[Player]) -> None:
        """Run the simulated ranks in turn to their end. Raise ProofError for a deadlock, a race or a rank's error."""
        running = {player: player.run() for player in players}
        while running:
            previous_progress = self.progress
            for player, steps in [*running.items()]:
                try:
                    if next(steps, True):
                        del running[player]
                except ProofError as error:
                    raise ProofError(f"{player.where()}: {error}") from None
            if running and self.progress == previous_progress:
                stuck = "; ".join(player.where() for player in [*running][:3])
                raise ProofError(f"{len(running)} ranks are deadlocked, unless sends are buffered: {stuck}")
        self.memory.check_races()


class Player:
    """One rank on its way through a listing. `buffers` are numbered as in its lines."""

    def __init__(
        self, job: Job, position: Position, listing: Listing, buffers: Sequence[Buffer], *, checked: bool
    ) -> None:
        """If the call is `checked`, the rank must not change an array before the check has ended."""
        self._job, self._position, self._listing, self._buffers = job, position, listing, buffers
        self._memory = RankMemory(job.memory, position.rank)
        self._all_ranks = (1 << position.size) - 1
        self._compared_ranks = 1 << position.rank if checked else self._all_ranks
        self._memory.may_write_arrays = not checked
        self._in_flight: dict[int, Posted] = {}
        self._routines: list[tuple[InNode, int]] = []
        """Those that have been started, each with the ranks whose codes were known then."""
        self._runs = Counter[int]()
        self._messages = 0
        self._line_index = 0
        self._gates, self._in_gate = 0, False

    def where(self) -> str:
        """Describe the rank and the line that it has reached, for an error message."""
        lines = self._listing.lines
        if self._line_index == len(lines):
            return f"rank {self._position.rank}, at its end"
        line = lines[self._line_index]
        text = f"{line}" if isinstance(line, Post | Wait | Move) else type(line).__name__
        return f"rank {self._position.rank}, line {self._line_index + 1}, {text[:200]}"

    def run(self) -> Iterator[None]:
        """Simulate the rank's lines in order, and yield whenever it has to wait for another rank."""
        self._record_user_access()
        for line in self._listing.lines:
            if isinstance(line, Wait):
                for message in line.messages:
                    yield from self._wait(message)
            elif isinstance(line, Join):
                yield from self._join()
            else:
                self._execute(line)
            self._line_index += 1
        if self._in_flight or self._routines:
            raise ProofError(
                f"it has not waited for {f'the messages {[*self._in_flight]}' if self._in_flight else 'a routine'}"
            )
        self._record_user_access()

    def _record_user_access(self) -> None:
        """Record a write to all of this rank's input and result, as the user's code may do before and after the call.

        The race check then catches a peer that accesses those arrays too early or too late.
        """
        for array in self._buffers[:SCRATCH]:
            self._job.memory.record_access(
                array, self._memory.barriers, Access(0, array.nbytes, self._position.rank, True)
            )

    def _execute(self, line: Line) -> None:
        """Simulate one non-blocking line: a message's or routine's start, a move, or a step of the check.

        `Stamp` writes a header of the ranks compared so far, `Merge` reads a peer's, and `Verdict` requires all ranks.
        """
        scratch = self._buffers[SCRATCH]
        if self._routines and isinstance(line, Move | Stamp | Merge | Verdict):
            raise ProofError("a routine may still be running")
        self._check_gates(line)
        if isinstance(line, Post):
            self._post(line)
        elif isinstance(line, Move):
            self._move(line)
        elif isinstance(line, InNode):
            self._routines.append((line, self._compared_ranks))
        elif isinstance(line, Stamp):
            self._memory.write(scratch, [Extent(line.offset, line.offset + HEADER_BYTES, Header(self._compared_ranks))])
        elif isinstance(line, Merge):
            header, *rest = self._memory.read(scratch, line.offset, line.offset + HEADER_BYTES)
            if rest or not isinstance(header.value, Header):
                raise ProofError(f"byte {line.offset} of the scratch holds no header")
            self._compared_ranks |= header.value.ranks
        elif isinstance(line, Watch):
            self._memory.write(scratch, [Extent(line.offset, line.offset + WATCH_BYTES)])
        elif isinstance(line, Verdict):
            if missing := self._all_ranks & ~self._compared_ranks:
                raise ProofError(f"the check has not heard of the ranks {members(missing)}")
            self._memory.may_write_arrays = True

    def _check_gates(self, line: Line) -> None:
        """Raise ProofError unless the check sends inside its gates, which keep overlapping calls in order."""
        if isinstance(line, Enter):
            if line.gate != self._gates:
                raise ProofError(f"it enters gate {line.gate}, but gate {self._gates} is next")
            self._gates, self._in_gate = self._gates + 1, True
        elif isinstance(line, Leave):
            self._in_gate = False
        elif not self._in_gate and not self._memory.may_write_arrays:
            is_send = isinstance(line, Isend) and self._messages < self._listing.checks
            if is_send or (isinstance(line, InNode) and line.queue != INWARD):
                raise ProofError("the check sends outside a gate, so a later call could overtake it")

    def _post(self, line: Post) -> None:
        """Simulate the start of a send or receive, and match it with the peer's oldest unmatched counterpart."""
        rank = self._position.rank
        buffer = self._buffers[line.buffer]
        receives = isinstance(line, Irecv)
        if line.peer == rank or not 0 <= line.peer < self._position.size:
            raise ProofError("there is no such peer")
        if receives:
            self._memory.write(buffer, [Extent(line.lo, line.hi, Arriving(self._messages))])
        contents = [] if receives else self._memory.read(buffer, line.lo, line.hi)
        self._in_flight[self._messages] = posted = Posted(
            line, next(self._job.memory.clock), contents, not self._memory.may_write_arrays
        )
        sender, receiver = (line.peer, rank) if receives else (rank, line.peer)
        unmatched = self._job.unmatched[sender, receiver, self._messages < self._listing.checks]
        if unmatched and type(unmatched[0].line) is not type(line):
            posted.partner = unmatched.popleft()
            posted.partner.partner = posted
        else:
            unmatched.append(posted)
        self._messages += 1
        self._job.progress += 1

    def _wait(self, message: int) -> Iterator[None]:
        """Yield until the peer has started the message too. Then store what was received, or release what was sent.

        Raise ProofError if the lengths differ, the bytes changed during a send, or only this end preceded the verdict.
        """
        if message not in self._in_flight:
            raise ProofError(f"message {message} is not in flight")
        posted = self._in_flight[message]
        while posted.partner is None:
            yield
        del self._in_flight[message]
        if posted.precedes_verdict and not posted.partner.precedes_verdict:
            raise ProofError(
                f"message {message} starts before the verdict and its peer's after it, or never if calls differ"
            )
        line = posted.line
        sent = posted.partner.line
        buffer = self._buffers[posted.line.buffer]
        if not isinstance(line, Irecv):
            if changed := [extent.lo for extent in buffer.read(line.lo, line.hi) if extent.time > posted.time]:
                raise ProofError(
                    f"byte {changed[0]} of {buffer.name} was written while message {message} was sending it"
                )
            self._memory.read(buffer, line.lo, line.hi)
            return
        nbytes, capacity_bytes = sent.hi - sent.lo, line.hi - line.lo
        # A receive of the check has room for the data of any short call.
        if nbytes > capacity_bytes or (nbytes < capacity_bytes and message >= self._listing.checks):
            raise ProofError(f"message {message} expects {capacity_bytes} bytes, but rank {line.peer} sends {nbytes}")
        if line.coded_as != sent.coded_as:
            raise ProofError(f"message {message} is coded differently here and on rank {line.peer}")
        buffer.write([Extent(line.lo, line.hi)])
        self._memory.write(buffer, shifted(posted.partner.contents, line.lo - sent.lo, 0))

    def _move(self, move: Move) -> None:
        """Simulate a local copy or elementwise sum."""
        self._job.check_arithmetic(move, self._listing)
        self._memory.move(self._locate(move.target), [*map(self._locate, move.sources)], move.length, move.divisor)

    def _locate(self, operand: Operand, first: int = 0) -> Location:
        """Return the buffer, byte offset and item size of an operand's element `first`; float32 sums have 4 bytes."""
        buffer, lo, wide = operand
        if not 0 <= buffer < len(self._buffers):
            raise ProofError(f"the call has no buffer {buffer}")
        itemsize = 4 if wide else ITEMSIZES[self._listing.dtype]
        return Location(self._buffers[buffer], lo + first * itemsize, itemsize)

    def _join(self) -> Iterator[None]:
        """Simulate the shared-memory routines that have been started, one after the other.

        The kernel may run them concurrently, so raise ProofError if the copies or sums of two could overlap in time.
        """
        routines, self._routines = self._routines, []
        for number, (line, compared_ranks) in enumerate(routines):
            instructions = line.routine.instructions if line.routine else [Barrier()]
            overlaps_previous = number > 0 and isinstance(instructions[0], Move)
            overlaps_next = line is not routines[-1][0] and isinstance(instructions[-1], Move)
            if overlaps_previous or overlaps_next:
                raise ProofError("the moves of two routines may run at the same time")
            yield from self._run_routine(line, compared_ranks)

    def _run_routine(self, line: InNode, compared_ranks: int) -> Iterator[None]:
        """Simulate a routine chunk by chunk, yielding at each barrier until the whole node is there.

        What a rank writes to its slot can be read between the next two barriers. A barrier also merges the node's bit
        sets of `compared_ranks`.
        """
        position, routine, may_write = self._position, line.routine, self._memory.may_write_arrays
        on_one_node = len(position.nodes) == 1
        queue = INWARD if on_one_node else line.queue
        slot_bytes = (
            short.slot_bytes(len(position.nodes)) if queue == INWARD and not on_one_node else position.slot_bytes
        )
        self._runs[queue] += 1
        slot = Buffer("its slot", slot_bytes)
        readable = dict[int, Buffer]()
        stage = 0
        for chunk in range(routine.chunks if routine else 1):
            for instruction in routine.instructions if routine else [Barrier()]:
                if isinstance(instruction, Move):
                    assert routine is not None
                    self._job.check_arithmetic(instruction, routine)
                    self._move_chunk(instruction, chunk * routine.chunk, routine.chunk, slot, readable)
                elif instruction.chunk in (-1, chunk):
                    meeting = self._job.meetings[position.node[0], queue, self._runs[queue], stage, routine is None]
                    meeting.slots[position.node.index(position.rank)], meeting.compared_ranks = (
                        slot,
                        meeting.compared_ranks | compared_ranks,
                    )
                    self._job.progress += 1
                    while len(meeting.slots) < len(position.node):
                        yield
                    slot = Buffer("its slot", slot_bytes)
                    readable = meeting.slots
                    stage = stage + 1
                    self._compared_ranks |= meeting.compared_ranks
                    self._memory.barriers += 1
                    # The kernel passes a routine's first barrier only if all codes known to the node are equal.
                    self._memory.may_write_arrays = may_write or meeting.compared_ranks == self._all_ranks
        self._memory.may_write_arrays = may_write

    def _move_chunk(self, move: Move, first: int, chunk: int, slot: Buffer, readable: dict[int, Buffer]) -> None:
        """Simulate a routine's move for `chunk` elements from `first` on. It may write `slot`, and read `readable`.

        EXPOSE publishes an array's address in the slot, from which the peer reads by PULL, or to which it writes by
        PUSH.
        """
        length = min(chunk, move.length - first)
        me = self._position.node.index(self._position.rank)
        if length <= 0:
            return

        def locate(operand: Operand, slots: dict[int, Buffer]) -> Location:
            """Return where an operand lies: in a buffer of the call or, for the number `~r`, in `slots[r]`."""
            buffer, lo, wide = operand
            if buffer >= 0:
                return self._locate(operand, first)
            if ~buffer not in slots:
                raise ProofError(f"it uses the slot of the node's rank {~buffer} when it has no right to")
            return Location(slots[~buffer], lo, 4 if wide else ITEMSIZES[self._listing.dtype])

        target = locate(move.target, readable if move.copy_mode == PUSH else {me: slot})
        sources = [locate(source, readable) for source in move.sources]
        if move.copy_mode == EXPOSE:
            self._memory.write(slot, [Extent(target.lo, target.lo + EXPOSED_BYTES, Exposed(sources[0], length))])
            return
        target = _follow_exposed(target, length) if move.copy_mode == PUSH else target
        self._memory.move(
            target, [_follow_exposed(sources[0], length)] if move.copy_mode == PULL else sources, length, move.divisor
        )


def _follow_exposed(place: Location, length: int) -> Location:
    """Return the array location that a peer has exposed at `place`. Raise ProofError unless it is `length` long."""
    exposed = place.buffer.read(place.lo, place.lo + EXPOSED_BYTES)[0].value
    if not isinstance(exposed, Exposed) or exposed.length != length:
        raise ProofError(f"it copies {length} elements directly, which the other rank has not exposed")
    return exposed.location
