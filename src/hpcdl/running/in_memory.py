"""The collectives among the ranks of one node, as routines for the kernel.

Private arrays pass chunk by chunk through the ranks' slots, which stay in the cache. Arrays that lie in node-shared
memory are summed in place. Either way numbers are added in the order of the ranks, so all ranks get the same bits.
No routine writes to a caller's array before its first barrier, which it passes only if all ranks make the same call.
"""

from __future__ import annotations

from collections.abc import Sequence

from hpcdl.arrays.host import ITEMSIZES
from hpcdl.choosing.model import CHUNK_BYTES, WHOLE_BYTES
from hpcdl.collectives import Span, cut
from hpcdl.kernel import Routine
from hpcdl.kernel.instructions import BARRIER, Barrier, Instruction, Move, Operand
from hpcdl.running.script import LINE_BYTES, MORE, Piece, Region, kernel_op

TILE_BYTES = 16 << 10
"""In place, a tile of the sum is copied to the other ranks while it is in the first-level cache."""

STREAM_BYTES = 4 << 20
"""From this length on a result that is only written bypasses the cache, in which it would not stay anyway."""


class Node:
    """Writes the routines of rank `me` among the `size` ranks of a node, for elements of one type."""

    def __init__(self, me: int, size: int, slot_bytes: int, dtype: str, op: str | None) -> None:
        self.me, self.size, self._dtype, self._op = me, size, dtype, kernel_op(op)
        self._itemsize = itemsize = ITEMSIZES[dtype]
        self._cell = min(CHUNK_BYTES, slot_bytes // size // LINE_BYTES * LINE_BYTES) // itemsize
        """The elements of a chunk where a slot holds one for each rank."""
        self._chunk = (CHUNK_BYTES if size == 2 else min(slot_bytes, CHUNK_BYTES * size)) // itemsize
        """The same where it holds only one."""

    def allreduce(self, n: int, source: Region, target: Region, divisor: int) -> Routine:
        """Short vectors, and any of two ranks, each rank adds up whole: that takes one barrier instead of two."""
        if self.size > 2 and n * self._itemsize > WHOLE_BYTES:
            return self._by_owners(n, source, target, divisor)
        mine = source.at(0)
        total = Move(target.at(0), self._terms(mine, 0), n, divisor)
        return self._routine([Move((~self.me, 0, False), (mine,), n), BARRIER, total], self._chunk, n)

    def reduce(self, n: int, root: int, source: Region, target: Region, divisor: int) -> Routine:
        """As `allreduce`, but only the root takes the result."""
        if self.size > 2 and n * self._itemsize > WHOLE_BYTES:
            return self._by_owners(n, source, target if self.me == root else None, divisor)
        return self.reduce_scatter(self.all_at(root, n), source, target, divisor)

    def reduce_scatter(self, spans: Sequence[Span], source: Region, target: Region, divisor: int = 1) -> Routine:
        """Each rank gets the sum of its span."""
        moves = self._to_owners(spans, source, target.at(spans[self.me].lo), divisor)
        return self._routine(moves, self._cell, max([hi - lo for lo, hi in spans]))

    def allgather(self, spans: Sequence[Span], source: Region, target: Region) -> Routine:
        """Each rank gets every rank's span."""
        (lo, hi), lengths = spans[self.me], [hi - lo for lo, hi in spans]
        stream = sum(lengths) * self._itemsize >= STREAM_BYTES
        moves: list[Instruction] = [Move((~self.me, 0, False), (source.at(lo),), hi - lo), BARRIER]
        if source != target:
            moves.append(Move(target.at(lo), (source.at(lo),), hi - lo, 1, stream))
        for rank in self._others():
            if lengths[rank]:
                moves.append(Move(target.at(spans[rank].lo), ((~rank, 0, False),), lengths[rank], 1, stream))
        return self._routine(moves, self._chunk, max(lengths))

    def pairwise(self, sent: Sequence[Piece], received: Sequence[Piece], longest: int) -> Routine:
        """A piece goes to each rank, and one comes from each; none between any two ranks is longer than `longest`."""
        me, cell_bytes, others = self.me, self._cell * self._itemsize, self._others()
        stream = sum(length for _, length in received) * self._itemsize >= STREAM_BYTES
        moves: list[Instruction] = [Move((~me, to * cell_bytes, False), sent[to][:1], sent[to][1]) for to in others]
        moves.append(BARRIER)
        for rank in (me, *others):
            place, length = received[rank]
            moves.append(
                Move(place, (sent[me][0] if rank == me else (~rank, me * cell_bytes, False),), length, 1, stream)
            )
        return self._routine(moves, self._cell, longest)

    def in_place(self, mine: Span, total: Region, divisor: int = 1, *, add: bool = True, copy: bool = True) -> Routine:
        """Add up my span of all ranks' arrays in `total`, and copy that into the other ranks' arrays."""
        parts = tuple((MORE + rank, mine.lo * self._itemsize, False) for rank in range(self.size))
        tile, place = TILE_BYTES // self._itemsize, total.at(mine.lo)
        moves: list[Instruction] = [Barrier(0), Move(place, parts, mine.size, divisor)] if add else []
        if copy:
            moves += [Move(parts[rank], (place,), mine.size) for rank in self._others()]
            moves.append(Barrier(max(0, mine.size - 1) // tile))
        return self._routine(moves, tile, mine.size)

    def all_at(self, root: int, n: int) -> list[Span]:
        """Return the ranks' spans where the root has everything."""
        spans = [Span(0, 0)] * self.size
        spans[root] = Span(0, n)
        return spans

    def _by_owners(self, n: int, source: Region, target: Region | None, divisor: int) -> Routine:
        """Each rank adds up its share into its slot, from which those with a target copy it."""
        spans = cut(Span(0, n), self.size)
        moves = [*self._to_owners(spans, source, (~self.me, 0, False), divisor), BARRIER]
        if target is not None:
            for rank in (self.me, *self._others()):
                moves.append(Move(target.at(spans[rank].lo), ((~rank, 0, False),), spans[rank].size))
        return self._routine(moves, self._cell, spans[0].size)

    def _to_owners(self, spans: Sequence[Span], source: Region, total: Operand, divisor: int) -> list[Instruction]:
        me, cell_bytes = self.me, self._cell * self._itemsize
        moves = [
            Move((~me, to * cell_bytes, False), (source.at(spans[to].lo),), spans[to].size) for to in self._others()
        ]
        terms = self._terms(source.at(spans[me].lo), me * cell_bytes)
        return [*moves, BARRIER, Move(total, terms, spans[me].size, divisor)]

    def _terms(self, mine: Operand, offset: int) -> tuple[Operand, ...]:
        terms = [(~rank, offset, False) for rank in range(self.size)]
        terms[self.me] = mine
        return tuple(terms)

    def _others(self) -> list[int]:
        """The next rank first, so that no rank is everybody's first."""
        return [*range(self.me + 1, self.size), *range(self.me)]

    def _routine(self, instructions: Sequence[Instruction], chunk: int, longest: int) -> Routine:
        return Routine(instructions, self._dtype, self._op, chunk, -(-longest // chunk) or 1)
