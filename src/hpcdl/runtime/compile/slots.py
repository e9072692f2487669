"""A script as CUDA IPC executes it: one kernel writes a message into the receiver's slot, and another reads it there.

Each rank has a slot for each other rank of its node. A call's messages from that peer pass through it as through a ring
buffer, so a position counts their bytes from the start of the call. Ranks tell each other how far they have written and
read. All of that follows from the script, so it is compiled here.

The script's groups of messages become steps. A step is first written with plain copies out of the slots and into them.
fusion.py then lets its additions do without them.

A step holds at most half a slot, so it waits only for peers that have already come to the messages before. Thus it
cannot deadlock if the groups cannot. If a group has more for one peer, that travels beside the step, in plain copies.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from hpcdl.arrays.vector import segments
from hpcdl.collectives import Span
from hpcdl.kernel.instructions import SCRATCH
from hpcdl.kernel.lines import Irecv, Isend, Post
from hpcdl.runtime.compile import fusion, messages
from hpcdl.runtime.compile.groups import groups_of
from hpcdl.runtime.compile.launches import GpuMove
from hpcdl.runtime.compile.script import FIRST_EXTRA_BUFFER, NOT_WIDENED, Script

ROUND_BYTES = 32 << 20
"""Long vectors are reduced in stripes, so that a round sends a peer about this much."""
SLOT_BYTES = 66 << 20
"""Room for two rounds, whose messages are padded. CUDA allocates in units of 2 MiB."""
PADDING = 256
"""Each message begins at a multiple of this."""


class Positions(NamedTuple):
    """How many bytes a rank has written to a peer's slot, and read from its own slot for that peer. 0 says nothing."""

    written: int = 0
    read: int = 0


@dataclass
class SlotStep:
    """Wait for the peers' `awaited_positions`, launch the moves, and tell the peers the `reached_positions`.

    Then the `strands` and the `posts` run side by side, each in its order, until all have ended.
    """

    awaited_positions: dict[int, Positions] = field(default_factory=dict)
    moves: list[GpuMove] = field(default_factory=list)
    reached_positions: dict[int, Positions] = field(default_factory=dict)
    strands: list[list[SlotStep]] = field(default_factory=list)
    posts: list[Post] = field(default_factory=list)
    """The messages to and from other nodes."""


class _Piece(NamedTuple):
    """A part of a message that lies in one half of a slot."""

    sends: bool
    peer: int
    copy: GpuMove
    """Into the peer's slot, or out of this rank's."""
    end: int
    """The position after it."""


def inbox(index: int) -> int:
    """Return the buffer that stands for this rank's slot for the node's other rank with this index."""
    return FIRST_EXTRA_BUFFER + 2 * index


def outbox(index: int) -> int:
    """Return the buffer that stands for that rank's slot for this one."""
    return inbox(index) + 1


def steps_of(script: Script, peers: Sequence[int]) -> list[SlotStep]:
    """Translate a script that was written for groups. `peers` are the node's other ranks."""
    steps = _Writer(script, peers).steps()
    later_reads = fusion.LaterReads(script.itemsize)
    for step in reversed(steps):
        for post in step.posts:
            if isinstance(post, Isend):
                later_reads.add_bytes(post.buffer, post.lo, post.hi)
        for strand in step.strands:
            for part in strand:
                later_reads.add(*part.moves)
        step.moves = later_reads.fused(step.moves)
    return [step for step in steps if step != SlotStep()]


def uses_scratch(steps: Iterable[SlotStep]) -> bool:
    """Return whether any step still touches the script's scratch."""
    for step in steps:
        buffers = {operand[0] for move in step.moves for operand in (*move.sources, *move.targets)}
        if SCRATCH in buffers | {post.buffer for post in step.posts} or any(map(uses_scratch, step.strands)):
            return True
    return False


class _Writer:
    """Writes the steps with a copy for each piece, and lets moves read the pieces where they have arrived."""

    def __init__(self, script: Script, peers: Sequence[int]) -> None:
        self._script = script
        self._index = {peer: index for index, peer in enumerate(peers)}
        self._totals = _padded_bytes([line for line in script.lines if isinstance(line, Post)], peers)
        self._positions = Counter[tuple[type, int]]()
        """By the kind of message and the peer, where the next one begins."""
        self._read = Counter[int]()

    def steps(self) -> list[SlotStep]:
        """Return a step for each group. The last group has no messages."""
        steps = []
        arrived: list[_Piece] = []
        for moves, posts in groups_of(self._script):
            step = SlotStep()
            for piece in arrived:
                self._append(step, piece)
            step.moves += fusion.reading_in_place(map(GpuMove.from_move, moves), step.moves, self._script.itemsize)
            arrived = []
            for (kind, peer), nbytes in _padded_bytes(posts, self._index).items():
                pieces = self._pieces([post for post in posts if (type(post), post.peer) == (kind, peer)])
                if nbytes > SLOT_BYTES // 2:
                    step.strands.append([self._append(SlotStep(), piece) for piece in pieces])
                elif kind is Irecv:
                    arrived += pieces
                else:
                    for piece in pieces:
                        self._append(step, piece)
            step.posts = [part for post in posts if post.peer not in self._index for part in _for_mpi(post)]
            steps.append(step)
        return steps

    def _pieces(self, posts: Iterable[Post]) -> list[_Piece]:
        """Give messages their positions, and cut them at the middle and the end of the slot."""
        half = SLOT_BYTES // 2
        pieces = []
        for post in posts:
            sends = isinstance(post, Isend)
            slot = (outbox if sends else inbox)(self._index[post.peer])
            position = self._positions[type(post), post.peer]
            lo = post.lo
            while lo < post.hi:
                nbytes = min(post.hi - lo, half - position % half)
                mine = (post.buffer, lo, NOT_WIDENED)
                in_slot = (slot, position % SLOT_BYTES, NOT_WIDENED)
                target, source = (in_slot, mine) if sends else (mine, in_slot)
                lo += nbytes
                position += _padded(nbytes)
                copy = GpuMove((target,), (source,), nbytes // self._script.itemsize)
                pieces.append(_Piece(sends, post.peer, copy, position))
            self._positions[type(post), post.peer] = position
        return pieces

    def _append(self, step: SlotStep, piece: _Piece) -> SlotStep:
        """Add a piece's copy to a step, with what that must wait for and tell. Return the step."""
        peer = piece.peer
        step.moves.append(piece.copy)
        if piece.sends:
            _raise_to(step.reached_positions, peer, written=piece.end)
            if piece.end > SLOT_BYTES:
                _raise_to(step.awaited_positions, peer, read=piece.end - SLOT_BYTES)
            return step
        _raise_to(step.awaited_positions, peer, written=piece.end)
        if self._read[peer] < self._totals[Irecv, peer] - SLOT_BYTES:  # else the peer has room for all the rest
            _raise_to(step.reached_positions, peer, read=piece.end)
        self._read[peer] = piece.end
        return step


def _raise_to(positions: dict[int, Positions], peer: int, **later: int) -> None:
    positions[peer] = positions.get(peer, Positions())._replace(**later)


def _padded(nbytes: int) -> int:
    return -(-nbytes // PADDING) * PADDING


def _padded_bytes(posts: Iterable[Post], peers: Collection[int]) -> Counter[tuple[type, int]]:
    """Return the room that the messages of these peers take in the slots, by their kind and peer."""
    nbytes = Counter[tuple[type, int]]()
    for post in posts:
        if post.peer in peers:
            nbytes[type(post), post.peer] += _padded(post.hi - post.lo)
    return nbytes


def _for_mpi(post: Post) -> list[Post]:
    """Cut a message to or from another node."""
    return [replace(post, lo=lo, hi=hi) for lo, hi in segments(Span(post.lo, post.hi), messages.MESSAGE_BYTES)]
