"""The lines of scripts and programs, one type for each kind, and their encoding for the kernel.

Buffers are numbered, and `lo`, `hi` and `offset` count bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

from hpcdl.kernel import Program, Routine
from hpcdl.kernel import instructions as kinds
from hpcdl.kernel.arithmetic import stored_as
from hpcdl.kernel.instructions import EncodedLine, Instruction, Move


class NodeRoutine(NamedTuple):
    """The moves and barriers of one rank in its node's shared memory. These are the arguments of a `Routine`."""

    instructions: Sequence[Instruction]
    dtype: str
    op: str
    chunk: int
    chunks: int
    direct: NodeRoutine | None = None

    def written_bytes(self) -> int:
        """Return how far into a slot it writes. A `direct` routine writes only addresses, at the start."""
        itemsize = stored_as(self.dtype).itemsize
        end = 0
        for move in self.instructions:
            if isinstance(move, Move) and move.length:
                buffer, offset, wide = move.target
                if buffer < 0:
                    end = max(end, offset + min(move.length, self.chunk) * (4 if wide else itemsize))
        return end

    def load(self) -> Routine:
        """Return the routine as the kernel holds it."""
        return Routine(
            self.instructions, self.dtype, self.op, self.chunk, self.chunks, self.direct and self.direct.load()
        )


@dataclass(slots=True)
class Post:
    """Start a message. A program's messages are numbered from 0, in the order of their starts."""

    kind: ClassVar[int]
    buffer: int
    lo: int
    hi: int
    peer: int
    coded_as: str = ""
    """The type of its floats, if the sender may code it losslessly. Both ends must name the same."""


class Isend(Post):
    """Start sending some bytes of a buffer to the peer."""

    __slots__ = ()
    kind = kinds.SEND


class Irecv(Post):
    """Start receiving from the peer into some bytes of a buffer."""

    __slots__ = ()
    kind = kinds.RECEIVE


@dataclass(slots=True)
class Wait:
    """Wait for the messages with these numbers, one after the other."""

    messages: Sequence[int]
    tests: int = 0
    """How many more times a poll tests each before it gives up."""


@dataclass(slots=True)
class InNode:
    """Start a routine with the node's other ranks, in the queue INWARD or OUTWARD. They also compare their codes."""

    routine: NodeRoutine | None
    queue: int


class Join:
    """Wait for the routines that `InNode` has started."""


@dataclass(slots=True)
class Enter:
    """Wait until all earlier calls of this rank have left the gate. Gates keep overlapping calls in order."""

    gate: int


class Leave:
    """Leave the gate. The end of a call does so too."""


@dataclass(slots=True)
class Stamp:
    """Write the lowest and the highest code known so far into the scratch, as the header of a message."""

    offset: int


@dataclass(slots=True)
class Merge:
    """Read the codes of a header that has arrived in the scratch."""

    offset: int


class Verdict:
    """End the call unless all codes are equal. While they are known to differ, only the check's messages start."""


@dataclass(slots=True)
class Watch:
    """Write two times into the scratch, as 8 bytes of nanoseconds each: now, and when the message is seen to end."""

    message: int
    offset: int


@dataclass(slots=True)
class Callback:
    """Call `function(transfer, buffers)` until it returns True, or a program in which to go on at the same line.

    That program has the same messages so far, and needs no more memory than this one, which has at least this scratch.
    """

    function: Callable[..., Any]
    scratch_bytes: int = 0


type Line = Post | Wait | Move | InNode | Join | Enter | Leave | Stamp | Merge | Verdict | Watch | Callback


class Listing(NamedTuple):
    """All lines of a program, with what the kernel must know to run them."""

    lines: Sequence[Line]
    dtype: str = "uint8"
    op: str = "sum"
    """The type and the reduction of its moves."""
    sent_bytes: int = 0
    scratch_bytes: int = 0
    checks: int = 0
    """How many of its messages, the first ones, belong to the check."""

    def load(self, *, persistent: bool = False) -> Program:
        """Return the program as the kernel holds it. A persistent one keeps its requests, and must be freed."""
        return Program(encode(self.lines, self.dtype, self.op), self.sent_bytes, self.checks, persistent)


def encode(lines: Iterable[Line], dtype: str, op: str) -> list[EncodedLine]:
    """Return the lines as the kernel reads them. The three kinds that make up a long script come first."""
    encoded: list[EncodedLine] = []
    append, wait = encoded.append, kinds.WAIT
    for line in lines:
        if type(line) is Isend or type(line) is Irecv:
            message = line.kind, line.buffer, line.lo, line.hi, line.peer
            append((*message, line.coded_as) if line.coded_as else message)
        elif type(line) is Wait:
            for number in line.messages:
                append((wait, number, line.tests, 0, 0))
        elif type(line) is Move:
            append((kinds.MOVE, Routine([line], dtype, op, line.length, 1), 0, 0, 0))
        else:
            append((*_ENCODERS[type(line)](line), 0, 0))
    return encoded


_ENCODERS: dict[type, Callable[[Any], tuple[int, Any, int]]] = {
    InNode: lambda line: (kinds.NODE, line.routine and line.routine.load(), line.queue),
    Join: lambda _: (kinds.JOIN, 0, 0),
    Enter: lambda line: (kinds.ENTER, line.gate, 0),
    Leave: lambda _: (kinds.LEAVE, 0, 0),
    Stamp: lambda line: (kinds.STAMP, kinds.SCRATCH, line.offset),
    Merge: lambda line: (kinds.MERGE, kinds.SCRATCH, line.offset),
    Verdict: lambda _: (kinds.VERDICT, 0, 0),
    Watch: lambda line: (kinds.WATCH, line.message, line.offset),
    Callback: lambda line: (kinds.CALL, line.function, line.scratch_bytes),
}
