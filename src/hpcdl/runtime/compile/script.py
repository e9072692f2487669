"""Scripts: what one rank sends, receives, waits for and adds, in offsets into whichever buffers a call brings."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from hpcdl.arrays.host import ITEMSIZES
from hpcdl.collectives import Span
from hpcdl.kernel.instructions import OUTWARD, PLAIN, SCRATCH, Move, Operand
from hpcdl.kernel.lines import InNode, Isend, Join, Line, NodeRoutine, Post, Wait

X, OUT, FIRST_EXTRA_BUFFER = 0, 1, SCRATCH + 1
"""The buffers of a call. The extra ones are every rank's array in node-shared memory, or an all-to-all's pieces."""

NOT_WIDENED = False
"""The last field of an operand whose elements have the call's type, and are not float32 sums of 16-bit floats."""

LINE_BYTES = 64


class Region(NamedTuple):
    """Where the elements of the collective's vector lie in a buffer, which may hold only some of them."""

    buffer: int
    origin: int
    """The byte at which element 0 is, or would be."""
    itemsize: int
    wide: bool = False
    """Whether it holds float32 sums of 16-bit floats."""

    def operand(self, element: int) -> Operand:
        """Return the operand for an element of the vector: (buffer, byte offset, wide)."""
        return self.buffer, self.origin + element * self.itemsize, self.wide


class Vectors(NamedTuple):
    """Where a rank's numbers come from, and where its result goes."""

    n: int
    source: Region
    target: Region
    target_span: Span
    """The elements that the target has room for."""
    summed: bool = False
    """Whether the source is a partial sum, which may be added to."""


Piece = tuple[Operand, int]
"""Where some elements begin, and how many they are."""


class Script:
    """The lines that a rank executes in order. Writers append to it, and it counts their scratch and messages."""

    def __init__(self, dtype: str, op: str | None) -> None:
        self.dtype = dtype
        self.op = op
        self.itemsize = ITEMSIZES[dtype]
        self.lines: list[Line] = []
        self.rounds: set[int] = set()
        """The numbers of the messages with which a round begins."""
        self.lookahead = 0
        """How many rounds before its own a host message may be posted, if its data is ready; see pipeline.py."""
        self.lookahead_if_fast = 0
        """A smaller `lookahead` to use if the network proves fast, or 0. The peers need not make the same choice."""
        self.lockstep: list[tuple[int, int]] = []
        """The start and the end, alternately, of each section that is not pipelined: (line index, message number)."""
        self.early: set[int] = set()
        """The messages that may be posted before the check has ended. The sender and the receiver must both list
        one."""
        self.watched: dict[int, int] = {}
        """The messages whose arrival is timed to find slow nodes, each with the scratch offset for its time."""
        self.messages = self.scratch_bytes = self.sent_bytes = self._waits = 0

    @property
    def length(self) -> int:
        """The number of lines once loaded into the kernel, where a wait for k messages becomes k lines."""
        return len(self.lines) - self._waits + self.messages

    def reserve(self, length: int, *, first: int = 0, wide: bool = False) -> Region:
        """Reserve a scratch region for `length` elements of the vector, from index `first` on, and return it."""
        itemsize = 4 if wide else self.itemsize
        start = self.scratch_bytes
        self.scratch_bytes += whole_lines(length * itemsize)
        return Region(SCRATCH, start - first * itemsize, itemsize, wide)

    def begin_round(self) -> None:
        """Mark that the next message begins a round. All earlier messages must have been waited for.

        The marks limit how early pipeline.py starts a message, and size the pinned memory of GPU transfers.
        """
        self.rounds.add(self.messages)

    @contextmanager
    def in_lockstep(self) -> Iterator[None]:
        """Exempt the rounds written in this block from pipelining: each starts only when the one before has ended."""
        self.lockstep.append((len(self.lines), self.messages))
        yield
        self.lockstep.append((len(self.lines), self.messages))

    def post(self, kind: type[Post], place: Operand, length: int, peer: int, *, codable: bool = False) -> int:
        """Append an Isend or Irecv, and return its number. The sender may compress a `codable` one losslessly."""
        buffer, lo, wide = place
        nbytes = length * (4 if wide else self.itemsize)
        coded_as = ("float32" if wide else self.dtype) if codable else ""
        self.lines.append(kind(buffer, lo, lo + nbytes, peer, coded_as))
        self.sent_bytes += nbytes if kind is Isend else 0
        self.messages += 1
        return self.messages - 1

    def post_all(self, kind: type[Post], pieces: Iterable[tuple[int, Piece]], longest: int) -> None:
        """Append an Isend or Irecv of each peer's piece, in messages of up to `longest` elements. None may be wide."""
        lines = self.lines
        lines_before = len(self.lines)
        itemsize = self.itemsize
        total_elements = 0
        for peer, ((buffer, lo, _), length) in pieces:
            total_elements += length
            while length > longest:
                hi = lo + longest * itemsize
                lines.append(kind(buffer, lo, hi, peer))
                lo = hi
                length -= longest
            if length > 0:
                lines.append(kind(buffer, lo, lo + length * itemsize, peer))
        self.sent_bytes += total_elements * itemsize if kind is Isend else 0
        self.messages += len(lines) - lines_before

    def wait(self, messages: Sequence[int]) -> None:
        """Append a wait for the messages with these numbers, if there are any."""
        if messages:
            self.lines.append(Wait(messages))
            self._waits += 1

    def move(
        self, target: Operand, sources: tuple[Operand, ...], length: int, divisor: int = 1, copy_mode: int = PLAIN
    ) -> None:
        """Append a copy of one source, or a reduction of several, into `target`, unless it would change nothing.

        The result is divided by `divisor`. `copy_mode` selects the kernel's way of copying, such as with prefetching.
        """
        if length and (sources != (target,) or divisor != 1):
            self.lines.append(Move(target, sources, length, divisor, copy_mode))

    def in_node(self, routine: NodeRoutine, queue: int = OUTWARD) -> None:
        """Append lines that start a routine and wait for its end.

        `queue` orders it with the routines before (INWARD) or after (OUTWARD) the messages between nodes.
        """
        self.lines += [InNode(routine, queue), Join()]


def whole_lines(nbytes: int) -> int:
    """Return `nbytes` rounded up to whole cache lines."""
    return -(-nbytes // LINE_BYTES) * LINE_BYTES


def kernel_op(op: str | None) -> str:
    """Return the name of the kernel's reduction for an op: "sum" for a mean, which divides later, and for None."""
    return "sum" if op is None or op == "mean" else op
