"""A rank's symbolic memory: every read and write passes through here, and is checked against messages in flight."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import count, pairwise
from typing import NamedTuple

from hpcdl.runtime.proof.symbols import Algebra, Buffer, Expression, Extent, ProofError, shifted


class Arriving(NamedTuple):
    """What bytes hold from the start of a receive until its wait."""

    message: int


class Location(NamedTuple):
    """Where some elements begin in a buffer, and the bytes of each."""

    buffer: Buffer
    lo: int
    itemsize: int


class Access(NamedTuple):
    """One use of an array that several ranks of a node can reach."""

    lo: int
    hi: int
    rank: int
    writes: bool


class JobMemory:
    """What all ranks of one proof have in common: the expressions, a clock, and the record of accesses to arrays.

    With `rounds`, values are computed in float32 and rounded wherever they are stored in 2 bytes.
    """

    def __init__(self, algebra: Algebra, *, rounds: bool) -> None:
        self.algebra = algebra
        self.rounds = rounds
        self.clock = count(1)
        self.arrays: set[Buffer] = set()
        """The callers' arrays."""
        self.is_shared = False
        """Whether ranks can reach each other's arrays."""
        self._accesses = defaultdict[tuple[Buffer, int], list[Access]](list)

    def record_access(self, buffer: Buffer, barriers: int, access: Access) -> None:
        """Record an access to a shared array for the race check, by a rank that has passed this many barriers."""
        if self.is_shared and buffer in self.arrays:
            self._accesses[buffer, barriers].append(access)

    def check_races(self) -> None:
        """Raise ProofError if one rank writes bytes that another uses, and no barrier lies between the two."""
        for (buffer, barriers), accesses in self._accesses.items():
            earlier: list[Access] = []
            for access in sorted(set(accesses)):
                earlier = [other for other in earlier if other.hi > access.lo]
                for other in earlier:
                    if other.rank != access.rank and (other.writes or access.writes):
                        raise ProofError(
                            f"after {barriers} barriers, ranks {other.rank} and {access.rank} both use byte "
                            f"{access.lo} of {buffer.name} and one writes it, with no barrier between them"
                        )
                earlier.append(access)


class RankMemory:
    """One rank's reads, writes and arithmetic."""

    barriers = 0
    """How many barriers of its node the rank has passed."""
    may_write_arrays = True
    """False until the check has ended."""

    def __init__(self, memory: JobMemory, rank: int) -> None:
        self._memory, self._rank = memory, rank

    def read(self, buffer: Buffer, lo: int, hi: int) -> list[Extent]:
        """Return the symbolic contents of the bytes `lo` to `hi`. Raise ProofError if a message is arriving there."""
        return self._access(buffer, lo, hi, writes=False)

    def write(self, buffer: Buffer, extents: Iterable[Extent], shift: int = 0) -> None:
        """Store consecutive extents in a buffer, at their offsets plus `shift` bytes.

        Raise ProofError if a message is arriving there, or if a caller's array would change before the check has ended.
        """
        moved = shifted(extents, shift, next(self._memory.clock))
        if buffer in self._memory.arrays and not self.may_write_arrays:
            raise ProofError(f"it changes {buffer.name} before the ranks have compared their calls")
        self._access(buffer, moved[0].lo, moved[-1].hi, writes=True)
        buffer.write(moved)

    def move(self, target: Location, sources: Sequence[Location], length: int, divisor: int = 1) -> None:
        """Symbolically copy `length` elements to the target, or add several sources and divide by `divisor`."""
        end = target.lo + length * target.itemsize
        for buffer, lo, itemsize in sources:
            overlaps = buffer is target.buffer and lo < end and target.lo < lo + length * itemsize
            if overlaps and (lo, itemsize) != target[1:]:
                raise ProofError(f"its target overlaps a source in {buffer.name}, but not element for element")
        read = [self.read(buffer, lo, lo + length * itemsize) for buffer, lo, itemsize in sources]
        if len(sources) == 1 == divisor and sources[0].itemsize == target.itemsize:
            self.write(target.buffer, read[0], target.lo - sources[0].lo)
        else:
            terms = [_element_runs(source, extents) for source, extents in zip(sources, read, strict=True)]
            self.write(target.buffer, self._reduced(target, terms, length, divisor))

    def _reduced(
        self, target: Location, terms: list[dict[int, tuple[Expression, int]]], length: int, divisor: int
    ) -> Iterator[Extent]:
        """Add the operands symbolically from left to right, divide and round, and yield the target's byte ranges.

        Each of `terms` is one operand, as {start of a run of elements: (their expression, offset)}: element i of the
        run was computed from element i + offset of the ranks' inputs. Raises ProofError if added runs differ in offset.
        """
        algebra = self._memory.algebra
        current = [term[0] for term in terms]
        for lo, hi in pairwise([*sorted({edge for term in terms for edge in term}), length]):
            current = [term.get(lo, previous) for term, previous in zip(terms, current, strict=True)]
            (total, first), *other_terms = current
            for value, other_first in other_terms:
                if other_first != first:
                    raise ProofError(
                        f"it adds element {other_first + lo} of {value.text} to {first + lo} of {total.text}"
                    )
                total = algebra.add(total, value)
            total = algebra.divide(total, divisor)
            size = target.itemsize
            total = algebra.round(total) if self._memory.rounds and size == 2 else total
            yield Extent(target.lo + lo * size, target.lo + hi * size, total, target.lo - first * size, size)

    def _access(self, buffer: Buffer, lo: int, hi: int, *, writes: bool) -> list[Extent]:
        """Record an access and return the bytes' contents. Raise ProofError if a message is arriving in them."""
        extents = buffer.read(lo, hi)
        for extent in extents:
            if isinstance(extent.value, Arriving):
                raise ProofError(
                    f"it {'writes' if writes else 'reads'} byte {extent.lo} of {buffer.name} while message "
                    f"{extent.value.message} is arriving there"
                )
        self._memory.record_access(buffer, self.barriers, Access(lo, hi, self._rank, writes))
        return extents


def _element_runs(source: Location, extents: list[Extent]) -> dict[int, tuple[Expression, int]]:
    """Convert an operand's symbolic byte ranges to {index of the range's first element: (expression, offset)}.

    The operand's element i was computed from element i + offset of the ranks' inputs. Raises ProofError unless the
    bytes hold complete elements of the operand's type.
    """
    buffer, start, size = source
    for lo, _, value, origin, itemsize, _ in extents:
        if not isinstance(value, Expression):
            raise ProofError(f"it computes with byte {lo} of {buffer.name}, which holds no number")
        if itemsize != size or (lo - start) % size or (start - origin) % size:
            raise ProofError(f"it reads byte {lo} of {buffer.name} as another type, or from the middle of an element")
    return {(extent.lo - start) // size: (extent.value, (start - extent.origin) // size) for extent in extents}
