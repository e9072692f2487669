"""Symbolic values, and buffers that hold them. A buffer stores ranges of bytes, so long arrays cost no more."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple


class ProofError(ValueError):
    """Compiled code is wrong. The message names the call, the rank and the line."""


@dataclass(frozen=True, eq=False)
class Expression:
    """How a value was computed from the ranks' inputs. An `Algebra` makes each once, so they compare by identity."""

    ranks: int
    """The ranks whose inputs it contains, as a set of bits."""
    text: str
    """Such as "((0+1)+2)/3"; shortened in the middle if it is long."""
    is_rounded: bool = False
    """Whether 16 bits hold it exactly."""


class Algebra:
    """Makes the expressions of one proof. Two sums are equal only if their terms have the same order and brackets."""

    def __init__(self) -> None:
        self._cache: dict[tuple[Any, ...], Expression] = {}

    def input(self, rank: int) -> Expression:
        """Return the symbol that stands for an element of a rank's input."""
        return self._cache.get((rank,)) or self._make((rank,), 1 << rank, str(rank), is_rounded=True)

    def add(self, left: Expression, right: Expression) -> Expression:
        """Return the sum. Raise ProofError if it would count a rank twice."""
        if duplicates := left.ranks & right.ranks:
            raise ProofError(f"it counts the ranks {members(duplicates)} twice, by adding {left.text} and {right.text}")
        key = left, "+", right
        return self._cache.get(key) or self._make(key, left.ranks | right.ranks, f"({left.text}+{right.text})")

    def in_order(self, ranks: Iterable[int]) -> Expression:
        """Return the sum of these ranks' inputs, from left to right."""
        total, *other_terms = map(self.input, ranks)
        for other in other_terms:
            total = self.add(total, other)
        return total

    def divide(self, value: Expression, divisor: int) -> Expression:
        """Return the quotient; by 1 that is the value itself."""
        key = value, "/", divisor
        if divisor == 1:
            return value
        return self._cache.get(key) or self._make(key, value.ranks, f"{value.text}/{divisor}")

    def round(self, value: Expression) -> Expression:
        """Return the symbolic expression for `value` rounded to a 16-bit float; `value` itself if that is exact."""
        if value.is_rounded:
            return value
        return self._cache.get((value,)) or self._make((value,), value.ranks, f"round({value.text})", is_rounded=True)

    def _make(self, key: tuple[Any, ...], ranks: int, text: str, *, is_rounded: bool = False) -> Expression:
        """Create and cache a symbolic expression over the inputs of `ranks`, a bit mask. A long `text` is shortened."""
        self._cache[key] = expression = Expression(
            ranks, text if len(text) < 99 else f"{text[:45]}...{text[-45:]}", is_rounded
        )
        return expression


def members(ranks: int) -> list[int]:
    """Return the ranks in a set of bits."""
    return [rank for rank in range(ranks.bit_length()) if ranks >> rank & 1]


class Extent(NamedTuple):
    """The bytes `lo` to `hi` of a buffer. With an `Expression`, each element is that of one element of the inputs."""

    lo: int
    hi: int
    value: Any = None
    """An `Expression`, something that is no number such as a header, or None for bytes that nobody has written."""
    origin: int = 0
    """The byte at which the value for the inputs' element 0 is, or would be."""
    itemsize: int = 1
    time: int = 0
    """When it was written, by the clock of the proof."""


class Buffer:
    """The symbolic contents of an array, of scratch, or of a slot in shared memory."""

    def __init__(self, name: str, nbytes: int) -> None:
        self.name, self.nbytes = name, nbytes
        self._starts, self._extents = [0], [Extent(0, nbytes)]

    def read(self, lo: int, hi: int) -> list[Extent]:
        """Return the extents that hold the bytes `lo` to `hi`. Raise ProofError unless those are inside the buffer."""
        if not 0 <= lo < hi <= self.nbytes:
            raise ProofError(f"it uses the bytes {lo} to {hi} of {self.name}, which has {self.nbytes}")
        extents = self._extents[bisect_right(self._starts, lo) - 1 : bisect_left(self._starts, hi)]
        if extents[0].lo < lo:
            extents[0] = Extent(lo, *extents[0][1:])
        if extents[-1].hi > hi:
            extents[-1] = Extent(extents[-1].lo, hi, *extents[-1][2:])
        return extents

    def write(self, extents: list[Extent]) -> None:
        """Store consecutive extents, trimming the stored ones that they overlap."""
        lo, hi = extents[0].lo, extents[-1].hi
        first = bisect_right(self._starts, lo) - 1
        end = bisect_left(self._starts, hi)
        first_extent, last_extent = self._extents[first], self._extents[end - 1]
        head = [Extent(first_extent.lo, lo, *first_extent[2:])] if first_extent.lo < lo else []
        tail = [Extent(hi, *last_extent[1:])] if last_extent.hi > hi else []
        self._extents[first:end] = replacement = [*head, *extents, *tail]
        self._starts[first:end] = [extent.lo for extent in replacement]


def shifted(extents: Iterable[Extent], by: int, time: int) -> list[Extent]:
    """Return the extents as they are after a copy, at `time`, to offsets `by` bytes higher."""
    return [Extent(lo + by, hi + by, value, origin + by, size, time) for lo, hi, value, origin, size, _ in extents]
