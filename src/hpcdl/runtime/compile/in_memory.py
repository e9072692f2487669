"""The collectives among the ranks of one node, as routines for the kernel.

Private arrays pass chunk by chunk through the ranks' slots, which stay in the cache. Arrays that lie in node-shared
memory are summed in place. Either way numbers are added in the order of the ranks, so all ranks get the same bits.
Rank r's slot is the buffer `~r`.
No routine writes to a caller's array before its first barrier, which it passes only if all ranks make the same call.
"""

from __future__ import annotations

from collections.abc import Sequence

from hpcdl.arrays.host import HALVES, ITEMSIZES
from hpcdl.collectives import Span, cut
from hpcdl.kernel.instructions import (
    BARRIER,
    EXPOSE,
    PLAIN,
    PREFETCH,
    PULL,
    PUSH,
    Barrier,
    Instruction,
    Move,
    Operand,
)
from hpcdl.kernel.lines import NodeRoutine
from hpcdl.runtime.compile.script import (
    FIRST_EXTRA_BUFFER,
    LINE_BYTES,
    NOT_WIDENED,
    Piece,
    Region,
    kernel_op,
    whole_lines,
)
from hpcdl.tuning.model import CHUNK_BYTES, WHOLE_BYTES

TILE_BYTES = 16 << 10
"""In place, a tile of the sum is copied to the other ranks while it is in the first-level cache."""

PREFETCH_BYTES = 1 << 20
"""From this length on a piece is not in a core's own cache. Prefetching it was faster than stores that bypass that."""

DIRECT_BYTES = 64 << 10
"""From this length on two ranks copy straight between their arrays: one copy less pays for a system call."""

UNCACHED_BYTES = 8 << 20
"""Where both ranks gather this much, the slots win again: each reads its own piece from main memory only once."""


class NodeWriter:
    """Writes the routines of rank `me` among the `size` ranks of a node, for elements of one type."""

    def __init__(self, me: int, size: int, slot_bytes: int, dtype: str, op: str | None, *, native: bool = True) -> None:
        """Choose the chunk lengths. They are longer for the kernel's Python twin, where each instruction costs more."""
        self._native = native
        chunk_bytes = CHUNK_BYTES * (1 if native else 8)
        self.me = me
        self.size = size
        self._dtype = dtype
        self._op = kernel_op(op)
        self._itemsize = itemsize = ITEMSIZES[dtype]
        self._per_rank_chunk = min(chunk_bytes, slot_bytes // size // LINE_BYTES * LINE_BYTES) // itemsize
        """The elements of a chunk where a slot holds one for each rank."""
        self._chunk = min(slot_bytes, chunk_bytes * (1 if size == 2 else size)) // itemsize
        """The elements of a chunk where a slot holds only one."""
        slots = [(~rank, 0, NOT_WIDENED) for rank in range(size)]
        self._lower_slots = slots[:me]
        self._slot = slots[me]
        self._higher_slots = slots[me + 1 :]

    def allreduce(self, n: int, source: Region, target: Region, divisor: int) -> NodeRoutine:
        """Return the routine of an all-reduce of n elements.

        If the vector is short, or there are two ranks, each rank usually adds up all of it, which saves a barrier.
        """
        if self._should_split(n):
            return self._split_reduction(n, source, target, divisor)
        local_input = source.operand(0)
        terms = (*self._lower_slots, local_input, *self._higher_slots)
        moves = Move(self._slot, (local_input,), n), BARRIER, Move(target.operand(0), terms, n, divisor)
        return self._routine(moves, self._chunk, n)

    def reduce(self, n: int, root: int, source: Region, target: Region, divisor: int) -> NodeRoutine:
        """Return the routine after which the root has the sum of all ranks' n elements."""
        if self._should_split(n):
            return self._split_reduction(n, source, target if self.me == root else None, divisor)
        return self.reduce_scatter(self.all_at(root, n), source, target, divisor)

    def reduce_scatter(self, spans: Sequence[Span], source: Region, target: Region, divisor: int = 1) -> NodeRoutine:
        """Return the routine after which each rank r has the sum of `spans[r]` over all ranks."""
        moves = self._reduce_scatter_moves(spans, source, target.operand(spans[self.me].lo), divisor)
        return self._routine(moves, self._per_rank_chunk, max([hi - lo for lo, hi in spans]))

    def scan(self, n: int, term_count: int, source: Region, target: Region, divisor: int) -> NodeRoutine:
        """Return the routine of a scan, in which this rank reduces the inputs of the first `term_count` ranks."""
        local_input = source.operand(0)
        moves: list[Instruction] = [Move(self._slot, (local_input,), n if self._higher_slots else 0), BARRIER]
        if term_count:
            moves.append(Move(target.operand(0), (*self._lower_slots, local_input)[:term_count], n, divisor))
        return self._routine(moves, self._chunk, n)

    def allgather(self, spans: Sequence[Span], source: Region, target: Region) -> NodeRoutine:
        """Return the routine after which each rank has every rank's span.

        Two ranks with long spans also get a variant that copies straight between their arrays.
        """
        (lo, hi), lengths = spans[self.me], [hi - lo for lo, hi in spans]
        longest = max(lengths)
        local_input = source.operand(lo)
        copy_mode = self._copy_mode(longest)
        direct = None
        local = [Move(target.operand(lo), (local_input,), hi - lo, 1, copy_mode)] if source != target else []
        moves: list[Instruction] = [Move(self._slot, (local_input,), hi - lo, 1, copy_mode), BARRIER, *local]
        for rank in self._peers():
            if lengths[rank]:
                moves.append(
                    Move(target.operand(spans[rank].lo), ((~rank, 0, NOT_WIDENED),), lengths[rank], 1, copy_mode)
                )
        if (
            self.size == 2
            and longest * self._itemsize >= DIRECT_BYTES
            and min(lengths) * self._itemsize < UNCACHED_BYTES
        ):
            peer_span = spans[1 - self.me]
            pushed = (longest - min(lengths)) // 2  # of the longer span, so that both ranks copy as much
            pushes = (pushed, 0) if hi - lo == longest else (0, pushed)
            direct = self._direct_copy(
                (local_input, hi - lo), (target.operand(peer_span.lo), peer_span.size), *pushes, local, longest
            )
        return self._routine(moves, self._chunk, longest, direct)

    def pairwise(
        self, sent: Sequence[Piece], received: Sequence[Piece], longest: int, *, push: bool = False
    ) -> NodeRoutine:
        """Return the routine that sends `sent[r]` to each rank r, and receives `received[r]` from it.

        Pieces of at most `longest` elements pass through the sender's slot. Two ranks with long pieces also get a
        variant that copies straight between their arrays: by the sender if `push`, else by the receiver.
        """
        me = self.me
        cell_bytes = self._cell_bytes(longest)
        copy_mode = self._copy_mode(longest)
        direct = None
        local = Move(received[me][0], sent[me][:1], sent[me][1], 1, copy_mode)
        moves: list[Instruction] = [
            *(
                Move((~me, peer * cell_bytes, NOT_WIDENED), sent[peer][:1], sent[peer][1], 1, copy_mode)
                for peer in self._peers()
            ),
            BARRIER,
            local,
            *(
                Move(received[peer][0], ((~peer, me * cell_bytes, NOT_WIDENED),), received[peer][1], 1, copy_mode)
                for peer in self._peers()
            ),
        ]
        if self.size == 2 and longest * self._itemsize >= DIRECT_BYTES:
            outgoing, incoming = sent[1 - me], received[1 - me]
            direct = self._direct_copy(outgoing, incoming, push * outgoing[1], push * incoming[1], [local], longest)
        return self._routine(moves, self._per_rank_chunk, longest, direct)

    def in_place(
        self, span: Span, total: Region, divisor: int = 1, *, add: bool = True, copy: bool = True
    ) -> NodeRoutine:
        """Return a routine that works directly on all ranks' arrays in shared memory, the extra buffers.

        With `add` it sums their `span` into `total`; with `copy` it copies that to the other arrays.
        """
        arrays = tuple((FIRST_EXTRA_BUFFER + rank, span.lo * self._itemsize, NOT_WIDENED) for rank in range(self.size))
        tile = TILE_BYTES * (1 if self._native else 32) // self._itemsize
        place = total.operand(span.lo)
        moves: list[Instruction] = [Barrier(0), Move(place, arrays, span.size, divisor)] if add else []
        if copy:
            moves += [Move(arrays[rank], (place,), span.size) for rank in self._peers()]
            moves.append(Barrier(max(0, span.size - 1) // tile))
        return self._routine(moves, tile, span.size)

    def all_at(self, root: int, n: int) -> list[Span]:
        """Return a span for each rank: all n elements for the root, and an empty one for the others."""
        spans = [Span(0, 0)] * self.size
        spans[root] = Span(0, n)
        return spans

    def _should_split(self, n: int) -> bool:
        """Return whether splitting a reduction of n elements among the ranks is faster than adding it up whole."""
        return n * self._itemsize > WHOLE_BYTES and (self.size > 2 or (not self._native and self._dtype in HALVES))

    def _split_reduction(self, n: int, source: Region, target: Region | None, divisor: int) -> NodeRoutine:
        """Return a reduction in which each rank adds up one share in its slot, and those with a `target` copy all."""
        spans = cut(Span(0, n), self.size)
        moves = [*self._reduce_scatter_moves(spans, source, self._slot, divisor), BARRIER]
        if target is not None:
            for rank in (self.me, *self._peers()):
                moves.append(Move(target.operand(spans[rank].lo), ((~rank, 0, NOT_WIDENED),), spans[rank].size))
        return self._routine(moves, self._per_rank_chunk, spans[0].size)

    def _reduce_scatter_moves(
        self, spans: Sequence[Span], source: Region, total: Operand, divisor: int
    ) -> list[Instruction]:
        """Return instructions that copy the peers' spans to this rank's slot, and then sum its own into `total`."""
        me = self.me
        cell_bytes = self._cell_bytes(max([hi - lo for lo, hi in spans]))
        moves = [
            Move((~me, peer * cell_bytes, NOT_WIDENED), (source.operand(spans[peer].lo),), spans[peer].size)
            for peer in self._peers()
        ]
        terms = self._ordered_terms(source.operand(spans[me].lo), me * cell_bytes)
        return [*moves, BARRIER, Move(total, terms, spans[me].size, divisor)]

    def _direct_copy(
        self,
        sent: Piece,
        received: Piece,
        push_length: int,
        peer_push_length: int,
        local_moves: list[Move],
        longest: int,
    ) -> NodeRoutine:
        """Return the routine by which two processes publish their arrays' addresses, and copy straight between them.

        This rank writes the first `push_length` elements of `sent` into its peer. It reads all of `received` but the
        first `peer_push_length`, which the peer writes.
        """
        my_slot, peer_slot = ~self.me, ~(1 - self.me)
        source, target = (Region(*place[:2], self._itemsize) for place, _ in (sent, received))
        moves: list[Instruction] = [
            Move((my_slot, 0, NOT_WIDENED), (source.operand(push_length),), sent[1] - push_length, 1, EXPOSE),
            Move((my_slot, LINE_BYTES, NOT_WIDENED), (target.operand(0),), peer_push_length, 1, EXPOSE),
            BARRIER,
            *local_moves,
            Move(
                target.operand(peer_push_length),
                ((peer_slot, 0, NOT_WIDENED),),
                received[1] - peer_push_length,
                1,
                PULL,
            ),
            Move((peer_slot, LINE_BYTES, NOT_WIDENED), (source.operand(0),), push_length, 1, PUSH),
            BARRIER,
        ]
        return self._routine(moves, longest, longest)

    def _cell_bytes(self, longest: int) -> int:
        """Return the bytes of a slot to set aside for each peer, for pieces of up to `longest` elements."""
        return whole_lines(min(self._per_rank_chunk, longest) * self._itemsize)

    def _copy_mode(self, length: int) -> int:
        """Return how a piece of this length is copied: long ones with prefetching."""
        return PREFETCH if length * self._itemsize >= PREFETCH_BYTES else PLAIN

    def _ordered_terms(self, local_term: Operand, offset: int) -> tuple[Operand, ...]:
        """Return a sum's operands in rank order: `local_term`, and what is at `offset` in each other rank's slot."""
        terms = [(~rank, offset, NOT_WIDENED) for rank in range(self.size)]
        terms[self.me] = local_term
        return tuple(terms)

    def _peers(self) -> list[int]:
        """Return the node's other ranks, starting after this one, so that not all ranks turn to the same one first."""
        return [*range(self.me + 1, self.size), *range(self.me)]

    def _routine(
        self, instructions: Sequence[Instruction], chunk: int, longest: int, direct: NodeRoutine | None = None
    ) -> NodeRoutine:
        """Return a routine that repeats the instructions, `chunk` elements at a time, until `longest` are done."""
        return NodeRoutine(instructions, self._dtype, self._op, chunk, -(-longest // chunk) or 1, direct)
