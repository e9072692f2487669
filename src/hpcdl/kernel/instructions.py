"""What the kernel is told to do: routines of moves and barriers, and programs that combine those with messages.

A routine runs its instructions once for each chunk of the data, so its length does not depend on the data's.

Every rank of a node has two slots in shared memory, which swap at each barrier: what a rank writes to its slot before a
barrier, all can read from then until the next one. So a rank that is ahead never writes where another still reads.
Two ranks also trade their slots at every second barrier: writing to lines that this core has just read is faster.
"""

from __future__ import annotations

from typing import Any, NamedTuple

type Operand = tuple[int, int, bool]
"""A buffer, an offset in bytes, and whether it holds float32 in a routine of 16-bit floats.

Buffers from 0 up are the caller's, and the offset advances with each chunk. Buffer `~rank` is that rank's slot, which
holds one chunk at a time.
"""

PLAIN, PREFETCH, STREAM, EXPOSE, PULL, PUSH = range(6)
"""How a move copies. PREFETCH is a hint that the data is not in the cache, STREAM that the target is not read soon.

The others copy directly between two processes. EXPOSE writes the address of its source into a slot. After a barrier,
another rank names that slot as the source of a PULL or the target of a PUSH.
"""


class Move(NamedTuple):
    """Reduce `length` elements of the sources in their order, divide, and write the target, which may be a source.

    With one source this is a copy or a conversion. 16-bit floats are reduced in float32 and rounded once. Every NaN
    that is computed becomes the positive quiet NaN; of two equal numbers (0 and -0), min and max give the later one.
    """

    target: Operand
    sources: tuple[Operand, ...]
    length: int
    divisor: int = 1
    copy_mode: int = PLAIN


class Barrier(NamedTuple):
    """Wait for all ranks of the node: in one chunk, or in every chunk."""

    chunk: int = -1


type Instruction = Move | Barrier
BARRIER = Barrier()

PENDING, DONE, DIFFERENT = range(3)
"""The states of a run. If the ranks' codes are different, nothing after its first barrier was executed."""

# Each rank's part of the shared memory, in bytes; queue.c has the same numbers. Flags are 128 bytes apart, as
# processors fetch cache lines in pairs.
ARRIVED, COMPARED, POSTS, REFUSED, SLOTS = 0, 128, 256, 2560, 4096
ROOM = 64
"""How many runs a rank can announce before the slowest rank has compared the first of them."""
STAGE_BITS = 28
"""The flag ARRIVED holds a run's number and, in this many low bits, how many of its barriers the rank has reached."""
POST_BYTES = 32
"""An announcement: the run's number, and the lowest and the highest code that its rank knows of."""

WAIT, SEND, RECEIVE, MOVE, NODE, JOIN, ENTER, LEAVE, STAMP, MERGE, VERDICT, WATCH, CALL = range(13)
type EncodedLine = tuple[Any, ...]
"""A line as the kernel reads it: one of these kinds, and four or five values. lines.py encodes and explains them."""

INWARD, OUTWARD = range(2)
"""A node's two queues: for what goes to its first rank before the messages, and for all that comes after them."""
SCRATCH = 2
"""The buffer that a port keeps for later calls."""
SPARE_BUFFERS, SPARE_BYTES = 4, 32 << 20
"""How much scratch a port keeps: new memory costs a page fault every 4 KiB."""
HEADER_BYTES, GATES = 16, 16
WATCH_NS = 200_000
"""How often a transfer that waits looks at its watched messages. It also does before each CALL."""

PLAIN_TAG, CHECK_TAG, SILENT_TAG, NUMBERED_TAGS = 0, 13, 14, 16
"""Blocking calls share PLAIN_TAG, as a rank makes one after the other and messages between two ranks keep their order.
The other low tags are free for other kinds of messages. Nothing is ever sent with SILENT_TAG. From NUMBERED_TAGS on,
every operation has a tag of its own; see comm/tags.py."""
BY_NUMBER = -1
"""In place of a tag: the call's own."""
