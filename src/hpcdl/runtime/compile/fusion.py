"""Remove the copies out of and into CUDA IPC's slots: moves read and write the slots themselves.

The buffers from FIRST_EXTRA_BUFFER on are slots. Only plain copies touch them before.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import batched, pairwise

from hpcdl.kernel.instructions import Operand
from hpcdl.runtime.compile import launches
from hpcdl.runtime.compile.launches import GpuMove, bytes_of
from hpcdl.runtime.compile.ranges import Ranges
from hpcdl.runtime.compile.script import FIRST_EXTRA_BUFFER, NOT_WIDENED, OUT, X

BEYOND_ANY = 1 << 62

type _Place = tuple[int, int]
"""A buffer, and by how many bytes an offset in it is larger than that of the same data elsewhere."""


def reading_in_place(moves: Iterable[GpuMove], copies: Iterable[GpuMove], itemsize: int) -> list[GpuMove]:
    """Return the moves, with each source that one of the `copies` has written replaced by that copy's source."""
    originals = Ranges[_Place]()
    for ((buffer, lo, _),), ((slot, slot_lo, _),), length, _ in copies:
        originals.set(buffer, lo, lo + length * itemsize, (slot, slot_lo - lo))
    rewritten = []
    for move in moves:
        for part in _split(move, move.sources, originals, itemsize):
            sources = [_relocated(originals.get(*source[:2]), source) for source in part.sources]
            rewritten.append(part._replace(sources=tuple(sources)))
        originals.set(*bytes_of(move.targets[0], move.length, itemsize), None)
    return rewritten


class LaterReads:
    """The places from which each byte is read later on. It goes through a call backwards, from its results."""

    def __init__(self, itemsize: int) -> None:
        self._itemsize = itemsize
        self._places = Ranges[tuple[_Place, ...]]()
        for array in (X, OUT):
            self.add_bytes(array, 0, BEYOND_ANY)

    def add_bytes(self, buffer: int, lo: int, hi: int, place: _Place | None = None) -> None:
        """Note that these bytes are read from a place; by default from their own."""
        place = place or (buffer, 0)
        for part_lo, part_hi, places in self._places.parts(buffer, lo, hi):
            if place not in (places or ()):
                self._places.set(buffer, part_lo, part_hi, (*(places or ()), place))

    def add(self, move: GpuMove) -> None:
        """Note that a move reads its sources."""
        for source in move.sources:
            if source[0] < FIRST_EXTRA_BUFFER:
                self.add_bytes(*bytes_of(source, move.length, self._itemsize))

    def fused(self, moves: Sequence[GpuMove]) -> list[GpuMove]:
        """Return a step's moves, each writing to exactly the places from which its result is read.

        A copy into a slot is dropped, and the move that has computed its source writes there as well.
        """
        backwards = []
        sent = []
        for move in reversed(moves):
            buffer, offset, _ = move.targets[0]
            if buffer >= FIRST_EXTRA_BUFFER:
                sent.append(bytes_of(move.sources[0], move.length, self._itemsize))
                self.add_bytes(*sent[-1], (buffer, offset - move.sources[0][1]))
                continue
            parts = [
                written
                for part in _split(move, move.targets, self._places, self._itemsize)
                for written in _written_to(self._places.get(*part.targets[0][:2]) or (), part)
            ]
            self._places.set(*bytes_of(move.targets[0], move.length, self._itemsize), None)
            for part in reversed(parts):
                self.add(part)
                backwards.append(part)
        copies = [copy for span in reversed(sent) for copy in self._remaining_copies(*span)]
        return [*copies, *reversed(backwards)]

    def _remaining_copies(self, buffer: int, sent_lo: int, sent_hi: int) -> Iterator[GpuMove]:
        """Yield the copies into slots of the bytes that no move of the step has computed."""
        for lo, hi, places in self._places.parts(buffer, sent_lo, sent_hi):
            slots = [place for place in places or () if place[0] >= FIRST_EXTRA_BUFFER]
            if slots:
                source = (buffer, lo, NOT_WIDENED)
                yield from _written_to(slots, GpuMove((source,), (source,), (hi - lo) // self._itemsize))
                self._places.set(buffer, lo, hi, ((buffer, 0),))


def _written_to(places: Sequence[_Place], move: GpuMove) -> list[GpuMove]:
    """Return a move with its target replaced by these places; several, if the kernel cannot take as many."""
    (target,) = move.targets
    # The move's own target comes last, as it may be a source.
    targets = sorted((_relocated(place, target) for place in places), reverse=True)
    return [move._replace(targets=some) for some in batched(targets, launches.MAX_TARGETS)]  # noqa: B911


def _relocated(place: _Place | None, operand: Operand) -> Operand:
    """Return the operand for the same data at another place, if there is one."""
    _, offset, wide = operand
    return operand if place is None else (place[0], offset + place[1], wide)


def _split[Value](
    move: GpuMove, operands: Iterable[Operand], ranges: Ranges[Value], itemsize: int
) -> Iterator[GpuMove]:
    """Cut a move wherever one of these operands crosses the edge of a range."""
    edges = {0}
    for operand in operands:
        _, start, wide = operand
        parts = ranges.parts(*bytes_of(operand, move.length, itemsize))
        edges.update((hi - start) // (4 if wide else itemsize) for _, hi, _ in parts)
    for lo, hi in pairwise(sorted(edges)):
        targets, sources = (
            tuple((buffer, offset + lo * (4 if wide else itemsize), wide) for buffer, offset, wide in whole)
            for whole in (move.targets, move.sources)
        )
        yield GpuMove(targets, sources, hi - lo, move.divisor)
